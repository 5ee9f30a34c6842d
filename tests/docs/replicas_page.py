"""Generator of docs/reference/copies.md: the commands allowed in each state of a two-node mirror."""

from collections.abc import Iterator
from itertools import combinations_with_replacement

from agent.core.enums import Holds
from agent.core.policy.replicas.replica_rules import Replica, ReplicaSet

INTRODUCTION = """# Mirror replica states and allowed commands

This page is generated from the code by `make reference`. A test checks that it is up to date.

For each state of a two-node mirror, the second table shows how to recover, and on which node
`kage mirror force`, `wipe` and `create` are allowed. Each one discards the contents of that node's disk,
unless the table names another loss. `-` means that the subcommand is rejected on both nodes.
[Operate a mirror](../how-to/operate-a-mirror.md#recover-when-no-replica-is-in-sync) describes the
subcommands.

| replica state | meaning |
|---|---|
| in sync | The voters list the replica as in sync. It may nevertheless be unavailable or unusable. |
| stale | The replica is usable, but its data is as of the time that `kage mirror status` shows. |
| unusable | The disk is partially synchronized or blank, or does not hold a replica of this mirror. |
| unavailable | The node does not respond, or its disk cannot be read. |

`create` can discard a replica that is known to be complete only if the voters know of no in-sync replica. If
another node's replica is or may be complete, `create` requires that node's name in `--lose-writes-of`.

`pause`, `resync` and `full-resync` are rejected for the only in-sync replica, and for every replica while the
hierarchy is moving to another node.

"""
NODES = ("db-01", "db-02")
OWN_DISK = "the contents of its disk"
# For each replica state: whether the replica is in the in-sync set, what its disk holds, and whether its node
# responds. A partially synchronized disk represents all unusable disks, including blank and foreign ones.
REPLICA_STATES = {
    "in sync": (True, Holds.WHOLE, True),
    "in sync, unavailable": (True, Holds.UNKNOWN, False),
    "in sync, unusable": (True, Holds.PARTIAL, True),
    "stale": (False, Holds.WHOLE, True),
    "unavailable": (False, Holds.UNKNOWN, False),
    "unusable": (False, Holds.PARTIAL, True),
}


def page() -> str:
    """Return the Markdown page, with one row for each combination of two replica states."""
    return INTRODUCTION + "".join(_table_lines())


def _table_lines() -> Iterator[str]:
    yield "| replica on db-01 | replica on db-02 | recovery | `force` | `wipe` | `create` |\n"
    yield f"{'|---' * 6}|\n"
    for states in combinations_with_replacement(REPLICA_STATES, 2):
        replicas = tuple(
            Replica(node=node, in_sync=counts, holds=holds, reachable=present)
            for node, (counts, holds, present) in zip(
                NODES, (REPLICA_STATES[name] for name in states), strict=True
            )
        )
        replica_set = ReplicaSet(hierarchy="groupware", tag="mirror-dir1", owner=None, replicas=replicas)
        cells = (
            *states,
            _recovery_cell(replica_set),
            *(_subcommand_cell(replica_set, verb) for verb in ("force", "wipe", "create")),
        )
        yield f"| {' | '.join(cells)} |\n"


def _recovery_cell(copies: ReplicaSet) -> str:
    """Return the table cell that lists the recovery steps for a state of the mirror."""
    plan = copies.recovery_plan()
    if plan is None:
        return "not needed"
    start = [f"start {' or '.join(plan.repair_first)}"] if plan.repair_first else []
    command = plan.command.replace("kage mirror ", "").replace(" mirror-dir1", "").partition(" --")[0]
    return "; otherwise ".join([*start, *([f"`{command}`"] if command else [])])


def _subcommand_cell(copies: ReplicaSet, verb: str) -> str:
    """Return the table cell that shows where a subcommand is allowed and which data it discards."""
    reachable = [replica.node for replica in copies.replicas if replica.reachable]
    allowed = [node for node in reachable if not copies.rejection(verb, node, lose=NODES)]
    losses = {node: copies.describe_loss(verb, node) or "nothing" for node in allowed}
    cells = [
        f"on {node}" + ("" if loss == OWN_DISK else f": discards {loss}") for node, loss in losses.items()
    ]
    return "; ".join(cells) or "-"
