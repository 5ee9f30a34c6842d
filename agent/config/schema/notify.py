"""The [notify.NAME] tables, which define notification destinations. docs/reference/notifications.md
describes each kind.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Any, Literal
from urllib.parse import SplitResult, urlsplit

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.tables import MailAddress, Name, Port, Region
from agent.config.toml.positions import KeyPath
from agent.config.toml.reader import Table, parameters_of, read_known, reject_unknown, subtables
from agent.config.toml.values import Problems, convert, did_you_mean, join_or, show
from agent.core.effects import Kind, Severity

MAX_URL_LENGTH = 2_048  # In characters.
_SMTP_PORTS = {"starttls": 587, "tls": 465, "none": 25}
_SLACK_HOSTS = ("hooks.slack.com", "hooks.slack-gov.com")

DestinationKind = Literal["sns", "ses", "smtp", "webhook", "script", "cloudwatch"]
WebhookFormat = Literal["json", "slack", "teams", "pagerduty"]
TopicArn = Annotated[
    str,
    Meta(
        title="an SNS topic ARN",
        pattern=r"^arn:aws[a-z-]*:sns:[a-z]{2,4}(-[a-z]+)+-[0-9]{1,2}:[0-9]{12}:[A-Za-z0-9_-]{1,256}(\.fifo)?\Z",
        examples=["arn:aws:sns:ap-northeast-1:123456789012:ops"],
    ),
]
Recipients = Annotated[
    tuple[MailAddress, ...],
    Meta(
        description="The email addresses of the recipients.",
        min_length=1,
        max_length=50,
        extra={"safe": True},
    ),
]
CaFile = Annotated[
    Path | None,
    Meta(
        description="A PEM file with the CA certificates to trust instead of the system's trust store. Use "
        "this for a private CA."
    ),
]
DeliveryTimeout = Annotated[
    int, Meta(description="Timeout for one delivery attempt.", ge=100, le=300_000, extra={"alias": "timeout"})
]


@dataclass(frozen=True, kw_only=True)
class NotifyTable:
    """The keys of a [notify.NAME] table that are common to all kinds of notification destination."""

    kind: Annotated[DestinationKind, Meta(description="The kind of notification destination.")]
    severity: Annotated[Severity, Meta(description="The minimum severity of the notices to send.")] = (
        Severity.WARNING
    )
    hierarchies: Annotated[
        tuple[str, ...],
        Meta(
            description="If set, notices about a hierarchy are sent only for these hierarchies. Notices "
            "that are not about a hierarchy are not affected.",
            extra={"safe": True},
        ),
    ] = ()
    notices: Annotated[
        tuple[Kind, ...],
        Meta(
            description="If set, only notices of these kinds are sent. `kage events` shows the kind of each "
            'notice. Use `["incident"]` for a pager. Incidents are sent only if they are listed here.'
        ),
    ] = ()
    language: Annotated[Literal["en", "ja"], Meta(description="The language of the notifications.")] = "en"
    include_output: Annotated[
        bool,
        Meta(
            description="Whether the notifications quote what applications, scripts and checks have printed. "
            "That output may contain any secret, so set this only for a destination that you trust with it.",
        ),
    ] = False


@dataclass(frozen=True, kw_only=True)
class SnsParameters:
    """The parameters of a notification destination that publishes to an SNS topic."""

    topic: Annotated[
        TopicArn,
        Meta(
            description="The ARN of the SNS topic, which may be in a different region than the cluster.",
            extra={"safe": True},
        ),
    ]

    @property
    def region(self) -> str:
        """Return the AWS region in the ARN of the SNS topic."""
        return self.topic.split(":")[3]


@dataclass(frozen=True, kw_only=True)
class SesParameters:
    """The parameters of a notification destination that sends email through Amazon SES."""

    sender: Annotated[
        MailAddress,
        Meta(
            description="The sender's email address, which must be a verified identity in SES.",
            extra={"safe": True},
        ),
    ]
    to: Recipients
    region: Annotated[
        Region | None, Meta(description="The SES region. Defaults to `aws.region`.", extra={"safe": True})
    ] = None


@dataclass(frozen=True, kw_only=True)
class SmtpParameters:
    """The parameters of a notification destination that sends email through an SMTP server."""

    host: Annotated[
        str,
        Meta(
            description="The host name or IP address of the SMTP server.",
            title="a host name or IP address",
            pattern=r"^[A-Za-z0-9:.-]{1,253}\Z",
            examples=["mail.example.com"],
            extra={"safe": True},
        ),
    ]
    sender: Annotated[MailAddress, Meta(description="The sender's email address.", extra={"safe": True})]
    to: Recipients
    tls: Annotated[
        Literal["starttls", "tls", "none"],
        Meta(
            description="How the SMTP connection is encrypted. `starttls` upgrades it before sending "
            "anything, and fails if the server cannot; `tls` encrypts it from the start; `none` does not "
            "encrypt it."
        ),
    ] = "starttls"
    port: Annotated[
        Port | None,
        Meta(
            description="The port of the SMTP server. Defaults to 587 for `starttls`, 465 for `tls` and 25 "
            "for `none`."
        ),
    ] = None
    user: Annotated[
        str | None,
        Meta(
            description="The user name for SMTP authentication. If this is not set, the agent does not log "
            "in.",
            min_length=1,
        ),
    ] = None
    password_file: Annotated[
        Path | None,
        Meta(description="A file whose first line is the SMTP password. It must have mode 0400."),
    ] = None
    ca_file: CaFile = None
    limit_ms: DeliveryTimeout = 20_000

    @property
    def port_used(self) -> int:
        """Return the configured SMTP port, or the standard port for the `tls` setting."""
        return self.port or _SMTP_PORTS[self.tls]

    def __post_init__(self) -> None:
        if (self.user is None) != (self.password_file is None):
            raise BadParameter("user", "user and password_file must be set together. Set both, or neither.")
        if self.user is not None and self.tls == "none" and not _is_loopback(self.host):
            raise BadParameter(
                "tls",
                'the SMTP password cannot be sent to a remote server unencrypted. Set tls to "starttls" or '
                '"tls".',
            )


@dataclass(frozen=True, kw_only=True)
class WebhookParameters:
    """The parameters of a notification destination that sends each notice in an HTTP POST request."""

    url: Annotated[  # The URL may contain a token, so it must never be logged.
        str,
        Meta(
            description="The URL to which notices are posted. It must use https, unless the host is "
            "localhost or a loopback address."
        ),
    ] = field(repr=False)
    format: Annotated[
        WebhookFormat | None,
        Meta(
            description="The format of the requests. Defaults to `slack` for the URL of a Slack incoming "
            "webhook, and otherwise to `json`.",
        ),
    ] = None
    secret_file: Annotated[
        Path | None,
        Meta(
            description="A file whose first line is the key for signing each request with HMAC-SHA256, or "
            "the integration key for the format `pagerduty`. It must have mode 0400."
        ),
    ] = None
    ca_file: CaFile = None
    limit_ms: DeliveryTimeout = 10_000

    @property
    def parts(self) -> SplitResult:
        """Return the webhook URL, split into its components."""
        return urlsplit(self.url)

    @property
    def format_used(self) -> WebhookFormat:
        """Return the configured format, or the default for the URL.

        An incoming webhook of Slack would interpret the `text` of the JSON format as markup. Slack's
        workflows have other paths on the same hosts, and read the keys that their author has chosen.
        """
        is_slack = self.parts.hostname in _SLACK_HOSTS and self.parts.path.startswith("/services/")
        return self.format or ("slack" if is_slack else "json")

    def __post_init__(self) -> None:
        if reason := _url_error(self.url):
            raise BadParameter("url", reason)
        if self.format == "pagerduty" and self.secret_file is None:
            raise BadParameter(
                "format",
                "PagerDuty needs an integration key. Set secret_file to a file that contains the key.",
            )


@dataclass(frozen=True, kw_only=True)
class ScriptParameters:
    """The parameters of a notification destination that runs a user-supplied program for each notice."""

    command: Annotated[
        tuple[str, ...],
        Meta(
            description="The absolute path of the program, followed by its arguments; no shell is used. The "
            "program receives the notice as JSON on standard input, and must exit with 0 on success.",
            min_length=1,
        ),
    ]
    limit_ms: DeliveryTimeout = 30_000

    def __post_init__(self) -> None:
        if not self.command[0].startswith("/"):
            example = "/usr/local/bin/notify"
            raise BadParameter(
                "command",
                f"the program must be an absolute path such as {show(example)}, but got "
                f"{show(self.command[0])}",
            )


@dataclass(frozen=True, kw_only=True)
class CloudWatchParameters:
    """The parameters of a notification destination that publishes CloudWatch metrics and manages alarms."""

    namespace: Annotated[
        str,
        Meta(
            description="The CloudWatch namespace of the metrics.",
            title='a namespace of at most 255 letters, digits, ".", "_", "/", "#", ":" or "-" that does not '
            'start with "AWS/",',
            pattern=r"^(?!AWS/)[A-Za-z0-9._/#:-]{1,255}\Z",
            examples=["Kagemusha"],
            extra={"safe": True},
        ),
    ] = "Kagemusha"
    interval_ms: Annotated[
        int, Meta(description="The interval at which metrics are published.", ge=10_000, le=3_600_000)
    ] = 60_000
    alarm_topics: Annotated[
        tuple[TopicArn, ...],
        Meta(
            description="SNS topics, in the same region, that CloudWatch notifies when metrics are missing "
            "or show that a hierarchy is out of service. The agent creates and maintains the CloudWatch "
            "alarms for this. If the list is empty, it creates no alarms.",
            max_length=5,
            extra={"safe": True},
        ),
    ] = ()
    region: Annotated[
        Region | None,
        Meta(description="The CloudWatch region. Defaults to `aws.region`.", extra={"safe": True}),
    ] = None


DestinationParameters = (
    SnsParameters
    | SesParameters
    | SmtpParameters
    | WebhookParameters
    | ScriptParameters
    | CloudWatchParameters
)
KINDS: Mapping[DestinationKind, type[DestinationParameters]] = {
    "sns": SnsParameters,
    "ses": SesParameters,
    "smtp": SmtpParameters,
    "webhook": WebhookParameters,
    "script": ScriptParameters,
    "cloudwatch": CloudWatchParameters,
}


@dataclass(frozen=True, kw_only=True)
class NotifySetup:
    """A validated notification destination, with its filters (`table`) and kind-specific parameters."""

    name: str
    table: NotifyTable
    parameters: DestinationParameters


def read_notify(document: Table, hierarchies: Collection[str], problems: Problems) -> tuple[NotifySetup, ...]:
    """Read every [notify.NAME] table and return the valid notification destinations.

    `hierarchies` lists the hierarchy names that a destination may use as a filter.
    """
    tables = subtables(document, "notify", "NAME", where=(), problems=problems)
    destinations = [_read_destination(name, table, hierarchies, problems) for name, table in tables.items()]
    return tuple(destination for destination in destinations if destination is not None)


def _read_destination(
    name: str, table: Table, hierarchies: Collection[str], problems: Problems
) -> NotifySetup | None:
    where: KeyPath = ("notify", name)
    convert(Name, name, where, problems)
    settings = read_known(NotifyTable, table, lambda key: (*where, key), problems)
    if settings is None:
        return None
    for hierarchy in settings.hierarchies:
        if hierarchy not in hierarchies:
            hint = did_you_mean(hierarchy, hierarchies) or f"; expected {join_or(map(show, hierarchies))}"
            problems.add((*where, "hierarchies"), f"unknown hierarchy {show(hierarchy)}{hint}")
    cls: type[Any] = KINDS[settings.kind]
    reject_unknown(table, [*parameters_of(NotifyTable), *parameters_of(cls)], where, problems)
    parameters = read_known(cls, table, lambda key: (*where, key), problems)
    if (
        isinstance(parameters, WebhookParameters)
        and parameters.format == "pagerduty"
        and set(settings.notices) != {Kind.INCIDENT}
    ):
        problems.add(
            (*where, "notices" if "notices" in table else "format"),
            "PagerDuty can receive only incidents, because nothing would resolve the alert for another "
            'event. Set notices = ["incident"].',
        )
    return None if parameters is None else NotifySetup(name=name, table=settings, parameters=parameters)


def _url_error(url: str) -> str:
    """Return the reason why a webhook URL is invalid, or "" if it is valid.

    The message never quotes the URL, because the URL may contain a secret.
    """
    if len(url) > MAX_URL_LENGTH or not url.isascii() or any(not "!" <= char <= "~" for char in url):
        return f"the URL must consist of at most {MAX_URL_LENGTH} printable ASCII characters, without spaces"
    try:
        parts = urlsplit(url)
        host, _port = parts.hostname, parts.port
    except ValueError:
        return 'expected a URL such as "https://hooks.example.com/kage"'
    if parts.scheme not in ("http", "https") or not host:
        return 'expected a URL such as "https://hooks.example.com/kage"'
    if parts.username is not None or parts.password is not None:
        return "the URL must not contain a user name or password. Sign the requests with secret_file instead."
    if parts.fragment:
        return "the URL ends in a fragment (#…), which is never sent to the server. Remove the fragment."
    if parts.scheme == "http" and not _is_loopback(host):
        return (
            "the URL must use https, because unencrypted http is allowed only for localhost and loopback "
            "addresses"
        )
    return ""


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
