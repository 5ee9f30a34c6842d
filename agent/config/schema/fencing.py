"""The [fencing] table, which defines how a node powers off a lost peer (STONITH).

Fencing methods are organized in levels, which are tried in order of priority. Each level has a fencing target
for each node.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, Any, Literal

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.tables import Name
from agent.config.toml.overrides import read_for_nodes, read_overrides
from agent.config.toml.positions import KeyPath
from agent.config.toml.reader import Table, parameters_of, read_known, reject_unknown, subtable, subtables
from agent.config.toml.values import Problems, convert, show
from agent.core.enums import Fencing, Quorum
from agent.core.ids import NodeId

_KEY = re.compile(r"[a-z][a-z0-9_-]*\Z")
_SECRET_KEY = re.compile(r"(passw(or)?d|passphrase|secret([_-]key)?|token|api[_-]?key|community)\Z")


@dataclass(frozen=True, kw_only=True)
class FencingTable:
    """The keys of the [fencing] table, excluding its levels."""

    required: Annotated[
        bool | None,
        Meta(
            description="Whether a takeover waits until fencing of the lost node is confirmed. Defaults to "
            'true with `quorum = "none"`. Defaults to false with `quorum = "majority"`, where lease expiry '
            "already makes a takeover safe; the lost node is still fenced, but in parallel."
        ),
    ] = None


@dataclass(frozen=True, kw_only=True)
class LevelTable:
    """The keys of a [fencing.level.NAME] table that are common to all kinds of fencing."""

    priority: Annotated[
        int,
        Meta(
            description="The order in which the levels are tried, starting with 1. The next level is tried "
            "if a level cannot confirm that the node is fenced.",
            ge=1,
            le=1_000,
        ),
    ]
    kind: Annotated[
        Literal["ec2", "agent"],
        Meta(
            description="The fencing method. `ec2` stops the node's EC2 instance; `agent` runs a "
            "ClusterLabs fence agent."
        ),
    ]
    tries: Annotated[
        int,
        Meta(
            description="The maximum number of attempts if the fencing device or API does not respond. A "
            "definite failure is not retried.",
            ge=1,
            le=10,
        ),
    ] = 2


@dataclass(frozen=True, kw_only=True)
class Ec2Target:
    """The parameters of a fencing level with `kind = "ec2"` for one node: its EC2 instance and the action."""

    instance: Annotated[
        str,
        Meta(
            description="The ID of the node's EC2 instance.",
            title="an EC2 instance ID",
            pattern=r"^i-([0-9a-f]{8}|[0-9a-f]{17})\Z",
            examples=["i-0123456789abcdef0"],
            extra={"safe": True},
        ),
    ]
    action: Annotated[
        Literal["stop", "reboot"],
        Meta(
            description="`stop` leaves the fenced instance stopped. `reboot` starts it again once it is "
            "confirmed to be stopped; it may then run on another physical host, and the data on its "
            "instance store volumes is lost."
        ),
    ] = "stop"
    limit_ms: Annotated[
        int,
        Meta(
            description="How long to wait for the instance to stop.",
            ge=5_000,
            le=900_000,
            extra={"alias": "timeout"},
        ),
    ] = 60_000

    @property
    def victim(self) -> object:
        """Return a value that identifies the fenced host, for detecting two nodes with the same target."""
        return self.instance


@dataclass(frozen=True, kw_only=True)
class ClusterLabsTarget:
    """The parameters of a fencing level with `kind = "agent"` for one node: a fence agent and its options."""

    agent: Annotated[
        str,
        Meta(
            description="The name of the fence agent, or the absolute path of its executable.",
            title="the name or absolute path of a fence agent",
            pattern=r"^(fence_[a-z0-9_]+|/\S+)\Z",
            examples=["fence_ipmilan"],
            extra={"safe": True},
        ),
    ]
    options: Annotated[
        tuple[str, ...],
        Meta(
            description="The options of the fence agent, each as `key=value`. Run `fence_… -o metadata` to "
            "list the keys."
        ),
    ] = ()
    secrets: Annotated[
        tuple[str, ...],
        Meta(
            description="Secret options of the fence agent, each as `key=/path/to/file`. The first line of "
            "the file is the value."
        ),
    ] = ()
    action: Annotated[
        Literal["off", "reboot"],
        Meta(
            description="`off` leaves the fenced node powered off. `reboot` powers it on again once it is "
            "confirmed to be off."
        ),
    ] = "off"
    has_status: Annotated[
        bool,
        Meta(
            description="Set this to false for a fence agent that has no `status` action, such as "
            "fence_kdump. A successful `off` action is then trusted without verification."
        ),
    ] = True
    limit_ms: Annotated[
        int,
        Meta(
            description="Timeout for one fencing attempt, including the verification.",
            ge=1_000,
            le=900_000,
            extra={"alias": "timeout"},
        ),
    ] = 60_000

    @property
    def victim(self) -> object:
        """Return a value that identifies the fenced host, for detecting two nodes with the same target."""
        return self.agent, frozenset(self.options)

    def __post_init__(self) -> None:
        for name in ("options", "secrets"):
            for option in getattr(self, name):
                _check_option(name, option)
        for option in self.options:
            if _SECRET_KEY.search(key := option.partition("=")[0]):
                raise BadParameter(
                    "options",
                    f"{key} is a secret and must not be in the configuration file. Store the value in a "
                    f'file with mode 0400, and set secrets = ["{key}=/etc/kagemusha/{key}"].',
                )


@dataclass(frozen=True, kw_only=True)
class _Level:
    name: str  # The NAME in [fencing.level.NAME].
    priority: int  # Unique among the levels; 1 is tried first.
    tries: int


@dataclass(frozen=True, kw_only=True)
class Ec2Level(_Level):
    """A fencing level that fences a node by stopping its EC2 instance."""

    targets: Mapping[NodeId, Ec2Target]


@dataclass(frozen=True, kw_only=True)
class AgentLevel(_Level):
    """A fencing level that powers a node off through a ClusterLabs fence agent."""

    targets: Mapping[NodeId, ClusterLabsTarget]


FencingLevel = Ec2Level | AgentLevel
_KINDS: Mapping[str, tuple[type[Any], type[FencingLevel]]] = {
    "ec2": (Ec2Target, Ec2Level),
    "agent": (ClusterLabsTarget, AgentLevel),
}


@dataclass(frozen=True)
class FencingDraft:
    """The partially validated [fencing] table, with the levels that could be read."""

    required: bool | None = None
    levels: tuple[FencingLevel, ...] = ()  # Sorted by priority.

    def mode(self, quorum: Quorum) -> Fencing:
        """Return whether a lost owner is fenced, and whether a takeover waits for the fencing.

        Call this only if validation found no errors.
        """
        if not self.levels:
            return Fencing.NONE
        required = self.required if self.required is not None else quorum is Quorum.NONE
        return Fencing.REQUIRED if required else Fencing.BESIDE


def read_fencing(
    document: Table, nodes: Collection[NodeId], runners: Collection[NodeId], problems: Problems
) -> FencingDraft:
    """Read the [fencing] table and its levels.

    `nodes` are the voting nodes. `runners` are the nodes that may run a hierarchy; each of them must have a
    fencing target in every level.
    """
    table = subtable(document, "fencing", (), problems=problems)
    if "fencing" not in document or table is None:
        return FencingDraft()
    where: KeyPath = ("fencing",)
    reject_unknown(table, [*parameters_of(FencingTable), "level"], where, problems)
    settings = read_known(FencingTable, table, lambda key: (*where, key), problems)
    tables = subtables(table, "level", "NAME", where=where, problems=problems)
    if "level" not in table:
        problems.add(
            where, "no fencing level is defined. Add a [fencing.level.NAME] table for each fencing method."
        )
    parsed = [
        _read_level(name, level, (*where, "level", name), nodes=nodes, runners=runners, problems=problems)
        for name, level in tables.items()
    ]
    levels = sorted(
        (level_or_none for level_or_none in parsed if level_or_none is not None),
        key=lambda level: level.priority,
    )
    _check_priorities(levels, problems)
    return FencingDraft(settings.required if settings else None, tuple(levels))


def _read_level(
    name: str,
    table: Table,
    where: KeyPath,
    *,
    nodes: Collection[NodeId],
    runners: Collection[NodeId],
    problems: Problems,
) -> FencingLevel | None:
    convert(Name, name, where, problems)
    settings = read_known(LevelTable, table, lambda key: (*where, key), problems)
    if settings is None:
        return None
    target, level = _KINDS[settings.kind]
    common = [*parameters_of(LevelTable), "node"]
    reject_unknown(table, [*common, *parameters_of(target)], where, problems)
    overrides = read_overrides(table, where, nodes, scope="this cluster", problems=problems)
    target_nodes = [node for node in nodes if node in runners or node in overrides]
    per_node_keys = ("instance",) if settings.kind == "ec2" else ()
    targets = read_for_nodes(
        target,
        table,
        overrides,
        where=where,
        nodes=target_nodes,
        problems=problems,
        common=common,
        per_node=per_node_keys,
    )
    _check_unique_targets(targets, where, problems)
    return level(name=name, priority=settings.priority, tries=settings.tries, targets=targets)


def _check_unique_targets(targets: Mapping[NodeId, Any], where: KeyPath, problems: Problems) -> None:
    """Report nodes that share a fencing target, with which fencing could power off the wrong node."""
    taken: dict[object, NodeId] = {}
    for node, target in targets.items():
        other = taken.setdefault(target.victim, node)
        if other != node:
            problems.add(
                (*where, "node", node),
                f"{show(node)} has the same fencing target as {show(other)}. Give each node its own target "
                "in a node.NODE subtable.",
            )


def _check_priorities(levels: list[FencingLevel], problems: Problems) -> None:
    for previous, current in pairwise(levels):
        if previous.priority == current.priority:
            problems.add(
                ("fencing", "level", current.name, "priority"),
                f"fencing level {show(previous.name)} also has priority {previous.priority}. Give each "
                "level a unique priority.",
            )


def _check_option(name: str, option: str) -> None:
    """Raise BadParameter unless `option` is a single `key=value` line that does not set the action.

    `name` is the TOML key, "options" or "secrets". The value of a secret must be an absolute path.
    """
    key, equals, value = option.partition("=")
    if not equals or not _KEY.match(key) or "\n" in value or "\r" in value:
        shown = (
            "another form (the value is not shown because it may be a secret)"
            if name == "secrets"
            else repr(option)
        )
        raise BadParameter(name, f"expected key=value on a single line, but got {shown}")
    if key in ("action", "option"):
        raise BadParameter(name, f"the fence agent option {key} is set by Kagemusha. Remove it.")
    if name == "secrets" and not value.startswith("/"):
        raise BadParameter(
            name,
            f"expected {key}=/path/to/file. Entries of {name} give the absolute path of a file that "
            "contains the secret, not the secret itself.",
        )
