"""The [rule.NAME] tables, which make a load balancer answer requests itself or route them to another pool."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from ipaddress import IPv4Network, IPv6Network
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.tables import Name
from agent.config.toml.reader import Table, read_named
from agent.config.toml.time_window import parse_hours
from agent.config.toml.values import Problems

REJECTED_METHODS = ("TRACE", "CONNECT")  # A load balancer rejects these before it evaluates the rules.
_RESPONSE = re.compile(r"sorry|status [45][0-9]{2}|redirect https?://[!-~]+|pool [!-~]+")
RequestPath = Annotated[str, Meta(title="a URL path", pattern=r"^/[!-)+-~]*\*?\Z", examples=["/admin/*"])]
HostName = Annotated[
    str, Meta(title="a host name", pattern=r"^[A-Za-z0-9.-]+\Z", examples=["shop.example.com"])
]
_HostPattern = Annotated[
    str,
    Meta(
        title="a host name",
        pattern=r"^(\*\.(?=[A-Za-z0-9]))?[A-Za-z0-9.-]+\Z",
        examples=["shop.example.com", "*.example.com"],
    ),
]
_Cookie = Annotated[
    str,
    Meta(
        title="a cookie name with an optional value,",
        pattern=r"^[A-Za-z0-9_.-]+(=[!#-+\--:<-\[\]-~]+)?\Z",
        examples=["channel=beta"],
    ),
]
_Method = Annotated[str, Meta(title="an HTTP method", pattern=r"^[A-Z]+\Z", examples=["POST"])]


@dataclass(frozen=True, kw_only=True)
class RuleTable:
    """A [rule.NAME] table: the conditions that a request or connection must all meet, and the response."""

    answer: Annotated[
        str,
        Meta(
            description="The response to a matching request. `sorry` serves the pool's sorry page, `status "
            "CODE` returns a 4xx or 5xx status, `redirect URL` redirects the client, and `pool NAME` sends "
            "the request to another pool. With TCP, `sorry` and `status` close the connection.",
            examples=["sorry", "status 403", "redirect https://example.com/", "pool images"],
            extra={"alias": "response", "safe": True},
        ),
    ]
    paths: Annotated[
        tuple[RequestPath, ...],
        Meta(
            description="Match only requests for one of these paths. A path that ends with `*` matches as a "
            "prefix. The request's path is normalized first.",
            extra={"safe": True},
        ),
    ] = ()
    hosts: Annotated[
        tuple[_HostPattern, ...],
        Meta(
            description="Match only requests for one of these host names. `*.example.com` matches all "
            "subdomains of example.com, at any depth.",
            extra={"safe": True},
        ),
    ] = ()
    cookies: Annotated[
        tuple[_Cookie, ...],
        Meta(
            description="Match only requests with one of these cookies, given as `NAME` or `NAME=VALUE`.",
        ),
    ] = ()
    methods: Annotated[
        tuple[_Method, ...],
        Meta(description="Match only requests that use one of these HTTP methods.", extra={"safe": True}),
    ] = ()
    clients: Annotated[
        tuple[IPv4Network | IPv6Network, ...],
        Meta(description="Match only requests from clients in one of these networks."),
    ] = ()
    busy_above: Annotated[
        int | None,
        Meta(
            description="Match only while the pool has more than this number of active and queued requests.",
            ge=0,
        ),
    ] = None
    hours: Annotated[
        str | None,
        Meta(
            description="Match only during this daily time window, which may span midnight. The times are "
            "in UTC unless a time zone follows them.",
            examples=["22:00-06:00", "22:00-06:00 Asia/Tokyo"],
            extra={"safe": True},
        ),
    ] = None
    balancers: Annotated[
        tuple[Name, ...],
        Meta(
            description="The tags of the load balancers that use the rule. By default, all HTTP load "
            "balancers use it. A TCP load balancer must be listed.",
            extra={"safe": True},
        ),
    ] = ()
    on: Annotated[
        bool, Meta(description="Whether the rule is enabled. `kage rule` can override this at run time.")
    ] = True

    def __post_init__(self) -> None:
        if not _RESPONSE.fullmatch(self.answer):
            choices = '"sorry", "status 403", "redirect https://example.com/" or "pool NAME"'
            raise BadParameter("answer", f'expected {choices}, but got "{self.answer[:60]}"')
        if self.hours is not None:
            parse_hours(self.hours)

    @property
    def pool(self) -> str:
        """Return the pool to which the rule sends requests, or "" if the load balancer responds itself."""
        action, _, name = self.answer.partition(" ")
        return name if action == "pool" else ""

    @property
    def http_feature(self) -> str:
        """Describe a part of the rule that cannot apply to a TCP connection, or return ""."""
        for key in ("paths", "hosts", "cookies", "methods"):
            if getattr(self, key):
                return f"the condition `{key}`"
        return "a redirect" if self.answer.startswith("redirect") else ""

    @property
    def rejects_everything(self) -> bool:
        """Return whether the rule matches every request, and responds with an error."""
        conditions = (
            self.paths and "/*" not in self.paths,
            self.hosts,
            self.cookies,
            self.methods,
            self.clients,
        )
        return not any(conditions) and self.busy_above is None and self.answer.startswith(("sorry", "status"))

    def holds(self, now: datetime) -> bool:
        """Return whether the rule is enabled and in its time window at `now`, ignoring `kage rule`."""
        return self.on and (self.hours is None or parse_hours(self.hours).include(now))


@dataclass(frozen=True)
class Rule:
    """A named load balancer rule, as passed to a load balancer kit."""

    name: str
    settings: RuleTable


def read_rules(document: Table, problems: Problems) -> Mapping[str, Rule | None]:
    """Read every [rule.NAME] table, in file order. An invalid table maps to None."""
    tables = read_named(RuleTable, document, "rule", problems)
    return {name: Rule(name, table) if table else None for name, table in tables.items()}
