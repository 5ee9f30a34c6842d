"""Report types for the configuration, the available recovery kits, and configuration and host checks."""

from typing import Literal

import msgspec

from agent.api.reports.commands import AnswerReport
from agent.api.reports.plans import InterruptionView, TakenAddressView

# Request timeout for a cluster-wide change. A slower change continues in the background.
APPLIED_WITHIN_S = 65.0


class ConfigReport(msgspec.Struct, frozen=True, kw_only=True):
    """A node's active configuration, which `kage config show` displays."""

    source: str
    digest: str
    loaded_time: float
    text: str
    notes: list[str]
    # Digest of the exact text. An apply request passes it as `instead_of` to detect concurrent changes.
    text_digest: str = ""


class RefusalView(msgspec.Struct, frozen=True, kw_only=True):
    """One reason for which a node has rejected a configuration."""

    node: str
    text: str
    tag: str = ""  # The resource, if the reason is a finding of its kit.
    code: str = ""  # The kind of that finding, such as "starts-at-boot". Most findings have none.


class ChangeReport(AnswerReport, frozen=True, kw_only=True):
    """The result of a configuration change. `accepted` is true unless the change was rejected."""

    # None for a dry run that was accepted.
    outcome: Literal["applied", "rejected", "pending"] | None = None
    change: str = ""  # The id for `GET /v1/config/changes/ID`. Empty if the change never started.
    # Each node's state: idle, prepared, committing, awaiting-restart, active, rejected, cancelled or unknown.
    nodes: dict[str, str] = msgspec.field(default_factory=dict)
    # The time that a pending change may take in total. It is 0 if the change waits for an operator.
    timeout_ms: int = 0
    # The lines of `text` that still apply when the change has ended.
    notes: list[str] | None = None
    # The reasons of the nodes whose validation has failed.
    refusals: list[RefusalView] | None = None
    # The effects on clients. None except in an accepted dry run.
    interruptions: list[InterruptionView] | None = None
    # The addresses in use that the change adds. They reject a change, but not its dry run.
    taken_addresses: list[TakenAddressView] | None = None


class VersionView(msgspec.Struct, frozen=True, kw_only=True):
    """One current or past version in the reporting node's configuration history."""

    number: int
    digest: str
    text: str
    time: float
    node: str  # The node on which the change was made.
    applied: bool  # True if the version was applied cluster-wide; False if that node's own file was edited.


class VersionChanges(msgspec.Struct, frozen=True, kw_only=True):
    """The differences that concern one version of the history, each as the lines of a unified diff."""

    previous: int | None  # The number of the version before it, or None if the history has none.
    changes: list[str]  # From that version to this one.
    rollback: list[str]  # From the active configuration to this version.
    active_digest: str  # The `text_digest` of that configuration.
    is_masked: bool  # The diffs lack comments, or values that may be secret.


class MergedText(msgspec.Struct, frozen=True, kw_only=True):
    """An edited text into which the later changes of the active configuration have been merged."""

    text: str
    has_conflict: bool  # The text has both versions of some lines, between conflict markers.
    base: ConfigReport  # The active configuration.


class ConfigText(msgspec.Struct, frozen=True, kw_only=True):
    """The text of one node's active configuration."""

    node: str
    text: str


class ConsoleUser(msgspec.Struct, frozen=True, kw_only=True):
    """A user who can sign in to the web console with a password."""

    name: str
    role: Literal["guest", "operator", "administrator"]
    password: str  # The password hash from the configuration.


class ConsoleWeb(msgspec.Struct, frozen=True, kw_only=True):
    """The settings for serving the web console over the network: TLS certificate, domain, port and users."""

    certificate: str
    certificate_key: str
    domain: str
    port: int
    users: list[ConsoleUser]


class ConsoleReport(msgspec.Struct, frozen=True, kw_only=True):
    """The settings and signing secrets that the web console needs to authenticate users.

    This report is sensitive: the secrets are sufficient to create a session for any user.
    """

    cluster: str
    node: str
    nodes: list[str]  # Each node has a console on its own port.
    secrets: list[str]  # Hex-encoded and identical on all nodes. The first signs tokens; all are accepted.
    web: ConsoleWeb | None = None  # None if the console listens only on 127.0.0.1.
    rights: list[str] = []  # Hex-encoded secrets that sign admin tokens. They are sent only to root.
    signed_out: list[str] = []  # The IDs of the unexpired tokens that were revoked by signing out.


class ProblemView(msgspec.Struct, frozen=True, kw_only=True):
    """One validation error in a configuration file."""

    line: int  # 1-based line number, or 0 if the error concerns the whole file.
    key: str
    message: str


class FindingView(msgspec.Struct, frozen=True, kw_only=True):
    """A problem on the checked node that would make a resource action fail, with a suggested fix."""

    tag: str  # The resource tag or configuration key that the finding concerns.
    problem: str
    remedy: str
    certain: bool = True  # False if the check was inconclusive.


class CheckReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `kage check`: errors in a configuration file and problems found on the node."""

    source: str
    valid: bool
    digest: str = ""
    node: str | None = None  # The node that was checked. None if only the file was validated.
    problems: list[ProblemView] = msgspec.field(default_factory=list)
    notes: list[str] = msgspec.field(default_factory=list)
    findings: list[FindingView] = msgspec.field(default_factory=list)
    # For each hierarchy, the tags of its resources in the stages in which they start.
    start_order: dict[str, list[list[str]]] = msgspec.field(default_factory=dict)


class KitView(msgspec.Struct, frozen=True, kw_only=True):
    """A recovery kit or an OCF resource agent that is installed on the node."""

    name: str  # For example "ip", or "heartbeat:nginx" for an OCF agent.
    summary: str = ""  # Empty for OCF agents, because each would have to be run to get its summary.


class ParameterView(msgspec.Struct, frozen=True, kw_only=True):
    """The description of one configuration parameter of a recovery kit or an OCF resource agent."""

    key: str
    write: str  # The accepted values, such as "a whole number from 1 to 9". Empty for an OCF agent.
    required: bool
    default: str
    text: str


class KitReport(msgspec.Struct, frozen=True, kw_only=True):
    """The description, parameters and example configuration of a recovery kit, for `kage kit show`."""

    name: str
    summary: str
    parameters: list[ParameterView]
    example: str  # In TOML.


class DoctorView(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one `kage doctor` check for one checked item."""

    group: str  # "configuration" | "host" | "time limits" | "account"
    check: str  # The name of the check in docs/reference/cli.md.
    outcome: str  # "ok" | "problem" | "unknown" | "warning"
    text: str
    remedy: str = ""


class DoctorReport(msgspec.Struct, frozen=True, kw_only=True):
    """The results of `kage doctor`, which diagnoses the configuration, the host and the AWS account."""

    source: str
    digest: str
    node: str  # The node on which the checks ran.
    notes: list[str] = msgspec.field(default_factory=list)
    rows: list[DoctorView] = msgspec.field(default_factory=list)
