"""What is configured and what can be, and whether it can work."""

from __future__ import annotations

from typing import Literal

import msgspec

APPLIED_WITHIN_S = 65.0  # a configuration, by every node; what takes longer goes on


class ConfigReport(msgspec.Struct, frozen=True, kw_only=True):
    """`kage config show`."""

    source: str
    digest: str
    loaded_time: float
    text: str
    notes: list[str]
    text_digest: str = ""  # of the text as it stands there: a request to replace it names it


class VersionView(msgspec.Struct, frozen=True, kw_only=True):
    """A configuration that was in force on the answering node, or is."""

    number: int
    digest: str
    text: str
    time: float
    node: str  # where it was made
    applied: bool  # to all nodes; False: that node's own file was changed


class ConfigText(msgspec.Struct, frozen=True, kw_only=True):
    """What a node has in force."""

    node: str
    text: str


class ConsoleUser(msgspec.Struct, frozen=True, kw_only=True):
    """Who may sign in by a password."""

    name: str
    role: Literal["guest", "operator", "administrator"]
    password: str  # as the configuration has it


class ConsoleWeb(msgspec.Struct, frozen=True, kw_only=True):
    """How browsers reach consoles over the network."""

    certificate: str
    certificate_key: str
    domain: str
    port: int
    users: list[ConsoleUser]


class ConsoleReport(msgspec.Struct, frozen=True, kw_only=True):
    """What the console must know to let people in. Whoever has the secrets can let in anybody."""

    cluster: str
    node: str
    nodes: list[str]  # each has a console, on a port of its own
    secrets: list[str]  # in hex; the first signs, each is accepted; the same on every node
    web: ConsoleWeb | None = None  # None: on 127.0.0.1 alone
    rights: list[str] = []  # in hex, what administrators' rights are signed with; root alone is told


class ProblemView(msgspec.Struct, frozen=True, kw_only=True):
    """One thing wrong with a configuration file."""

    line: int  # 1 is the first; 0: the whole file
    key: str
    message: str


class FindingView(msgspec.Struct, frozen=True, kw_only=True):
    """Something on this node that would make an action fail, and what fixes it."""

    tag: str  # of the resource, or the key of the file that it is about
    problem: str
    remedy: str
    certain: bool = True  # False: nobody could tell


class CheckReport(msgspec.Struct, frozen=True, kw_only=True):
    """`kage check`."""

    source: str
    valid: bool
    digest: str = ""
    node: str | None = None  # whose side was looked at; None: the file alone
    problems: list[ProblemView] = msgspec.field(default_factory=list)
    notes: list[str] = msgspec.field(default_factory=list)
    findings: list[FindingView] = msgspec.field(default_factory=list)


class KitView(msgspec.Struct, frozen=True, kw_only=True):
    """One kit, or one OCF agent, that this node has."""

    name: str  # "ip"; of an agent "heartbeat:nginx"
    summary: str = ""  # "" for agents: each would have to be asked


class ParameterView(msgspec.Struct, frozen=True, kw_only=True):
    """What can be set of a resource."""

    key: str
    write: str  # "a whole number from 1 to 9"; of an agent's parameter ""
    required: bool
    default: str
    text: str


class KitReport(msgspec.Struct, frozen=True, kw_only=True):
    """`kage kit show`."""

    name: str
    summary: str
    parameters: list[ParameterView]
    example: str  # TOML


class DoctorView(msgspec.Struct, frozen=True, kw_only=True):
    """What one check of `kage doctor` says of one thing."""

    group: str  # "configuration" | "host" | "time limits" | "account"
    check: str  # its name in docs/cli.md
    outcome: str  # "ok" | "problem" | "unknown"
    text: str
    remedy: str = ""


class DoctorReport(msgspec.Struct, frozen=True, kw_only=True):
    """`kage doctor`."""

    source: str
    digest: str
    node: str  # where it was looked from
    notes: list[str] = msgspec.field(default_factory=list)
    rows: list[DoctorView] = msgspec.field(default_factory=list)
