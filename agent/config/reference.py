"""The TOML reference (docs/reference/toml.md), made from the same types that read the file."""

from __future__ import annotations

from typing import Any

from agent.config.load import MOST_HIERARCHIES, MOST_RESOURCES, MOST_VOTING
from agent.config.model import AwsSetup, SelfFenceTable
from agent.config.resolve.managed_pools import InstancesTable
from agent.config.schema.arbiter import ArbiterTable, DynamoDbParameters, S3Parameters
from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.console import ConsoleTable, ConsoleUserTable
from agent.config.schema.fencing import ClusterLabsTarget, Ec2Target, FencingTable, LevelTable
from agent.config.schema.health import HealthTable
from agent.config.schema.notify import KINDS as DESTINATIONS
from agent.config.schema.notify import NotifyTable
from agent.config.schema.request_classes import ClassTable
from agent.config.schema.rules import RuleTable
from agent.config.schema.watchdog import WatchdogSetup
from agent.config.tables import (
    PRESETS,
    ClusterTable,
    ConfirmTable,
    HierarchyTable,
    LimitsTable,
    PathTable,
    ResourceTable,
)
from agent.config.toml.durations import format_duration
from agent.config.toml.reader import Parameter, inner_table, parameters_of
from agent.config.toml.values import Duration, expected, show, unwrap

_INTRODUCTION = f"""\
# cluster.toml

Written from the code by `make reference`; a test compares the two.

One file describes the cluster; it is the same on every node. `kage check FILE` names everything that is
wrong with it, each with line and key. Durations are strings of a whole number and a unit: `ms`, `s`,
`min` or `h`. Names have at most 63 letters, digits, `-`, `_` and `.`. Paths are absolute.
A cluster has at most {MOST_VOTING} nodes that vote, {MOST_HIERARCHIES} hierarchies and \
{MOST_RESOURCES:,} resources.
"""

_PATH_NOTE = """\
Besides these keys it holds the address of each node: `db-01 = "10.0.3.4"`. The cluster's nodes are those
named here, and every comm path names every node. Use at least two, over networks that fail independently.
"""

_RESOURCE_NOTE = """\
The parameters of its kit ([kits.md](kits.md)) stand in the same table. Where they differ between nodes,
`[hierarchy.NAME.resource.TAG.node.NODE]` overrides them for one node.
"""

_POOL_NOTE = """\
Members that answer the same requests. The kit [`haproxy`](kits.md#haproxy) names it: `pool = "shop"`.
"""

_INSTANCES_NOTE = """\
With `nodes` the cluster runs the members itself, on [workers](../pools.md). Their resources stand in
`[pool.NAME.resource.TAG]`, as a hierarchy's do. All keys above but `members` can be there for a balancer.
"""

_HEALTH_NOTE = """\
When something that passes its checks should be restarted: [how it works](../pools.md#health-policies).
"""

_RULE_NOTE = """\
Requests that load balancers answer themselves. The first rule in the file that matches and is on applies.
"""

_CLASS_NOTE = """\
The order of requests that wait for a pool with `requests_at_once`. The first class that matches applies.
"""

_LEVEL_NOTE = """\
The parameters of its kind stand in the same table. Where they differ between nodes,
`[fencing.level.NAME.node.NODE]` overrides them for one node, as in `node.db-01.instance = "i-…"`. Every node
that may run a hierarchy needs a target of its own.
"""

_FORMER_NOTE = """\
The arbiter before this one, with the same keys. `kage config apply` of another arbiter writes it, and removes
it once all nodes have the new one. Until then both have to give their vote.
"""

_NOTIFY_NOTE = """\
Any number of them; the parameters of its kind stand in the same table. What each does:
[notices.md](../notices.md).
"""

_CONSOLE_NOTE = """\
Without it the consoles listen on 127.0.0.1 alone. [How to set it up](../console.md#over-the-network).
"""


def reference() -> str:
    """The whole page, as Markdown; what the kits add is on a page of its own."""
    sections = [
        _INTRODUCTION,
        _section("[cluster]", ClusterTable),
        _presets(),
        _section("[comm_path.NAME]", PathTable, _PATH_NOTE),
        _section("[hierarchy.NAME]", HierarchyTable),
        _section("[hierarchy.NAME.confirm_failover]", ConfirmTable),
        _section("[hierarchy.NAME.resource.TAG]", ResourceTable, _RESOURCE_NOTE),
        _section("[hierarchy.NAME.resource.TAG.limits]", LimitsTable),
        _section("[pool.NAME]", PoolTable, _POOL_NOTE),
        _section("[pool.NAME], run by the cluster", InstancesTable, _INSTANCES_NOTE),
        _section("[health.NAME]", HealthTable, _HEALTH_NOTE),
        _section("[rule.NAME]", RuleTable, _RULE_NOTE),
        _section("[class.NAME]", ClassTable, _CLASS_NOTE),
        _section("[aws]", AwsSetup),
        _section("[arbiter]", ArbiterTable),
        _section('kind = "dynamodb"', DynamoDbParameters, level="###"),
        _section('kind = "s3"', S3Parameters, level="###"),
        _section("[arbiter.former]", ArbiterTable, _FORMER_NOTE),
        _section("[fencing]", FencingTable),
        _section("[fencing.level.NAME]", LevelTable, _LEVEL_NOTE),
        _section('kind = "ec2"', Ec2Target, level="###"),
        _section('kind = "agent"', ClusterLabsTarget, level="###"),
        _section("[watchdog]", WatchdogSetup),
        _section("[self_fence]", SelfFenceTable),
        _section("[notify.NAME]", NotifyTable, _NOTIFY_NOTE),
        *(_section(f'kind = "{kind}"', cls, level="###") for kind, cls in DESTINATIONS.items()),
        _section("[console]", ConsoleTable, _CONSOLE_NOTE),
        _section("[console.user.NAME]", ConsoleUserTable),
    ]
    return "\n".join(sections)


def table_of(cls: type[Any]) -> str:
    """The table of all keys that a dataclass reads, as Markdown."""
    rows = [_row(parameter) for parameter in parameters_of(cls).values()]
    return "\n".join(["| key | write | default | |", "|---|---|---|---|", *rows])


def _section(title: str, cls: type[Any], note: str = "", level: str = "##") -> str:
    return "\n".join([f"{level} `{title}`\n", *([note] if note else []), table_of(cls), ""])


def _row(parameter: Parameter) -> str:
    cells = (f"`{parameter.key}`", written(parameter), _default(parameter), parameter.description)
    return f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |"


def written(parameter: Parameter) -> str:
    """What to write for it, in words."""
    if (inner := inner_table(parameter.hint)) is not None:
        return "the NAME of a `[pool.NAME]`" if inner is Pool else "a table"
    words = expected(parameter.hint)
    return words.partition(" such as ")[0] if unwrap(parameter.hint)[0] == (Duration,) else words


def default_of(parameter: Parameter) -> str:
    """Its default as TOML has it; "" where there is none, or nothing to write."""
    default = parameter.default
    if default is None or default == {} or inner_table(parameter.hint) is not None:
        return ""
    if unwrap(parameter.hint)[0] == (Duration,):
        return show(format_duration(default))
    return show(list(default) if isinstance(default, tuple) else default)


def _default(parameter: Parameter) -> str:
    if parameter.required:
        return "**required**"
    default = default_of(parameter)
    return f"`{default}`" if default else ""


def _presets() -> str:
    rows = [
        f"| `{name}` | {format_duration(beat.interval_ms)} | {format_duration(beat.dead_after_ms)} |"
        for name, beat in PRESETS.items()
    ]
    return "\n".join(["| preset | heartbeat_interval | dead_after |", "|---|---|---|", *rows, ""])
