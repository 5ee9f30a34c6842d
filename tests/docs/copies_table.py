"""Generates docs/reference/copies.md: what the core's replica rules allow in each state of a pair."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations_with_replacement

from agent.core.enums import Holds
from agent.core.policy.replica_rules import Copies, Copy

HEAD = """# The copies of a mirror, and what can be done with them

Written from the code by `make reference`; a test compares the two.

What each `kage mirror` verb is allowed on in a pair, and what is lost by it (`-`: it is refused).
[The mirror](../mirror.md#which-copy-can-be-used) has the verbs.

| a copy | means |
|---|---|
| counts | in sync, as far as voters know |
| whole, older | it can be used, and goes back to the date that `kage mirror status` shows |
| useless | partly filled, blank, or something else than a copy of this mirror |
| away | its node doesn't answer, or its disk can't be read |

Only where voters know of no copy in sync may `create` lose one that may be whole, with an option that says
so. `pause`, `resync` and `full-resync` are refused for the only copy in sync, and for any while the hierarchy
is being moved.

"""
NODES = ("db-01", "db-02")
SEEN = {  # of a blank disk and one that holds something else as much is allowed as of a partly filled one
    "counts": (True, Holds.WHOLE, True),
    "counts; away": (True, Holds.UNKNOWN, False),
    "counts; useless": (True, Holds.PARTIAL, True),
    "whole, older": (False, Holds.WHOLE, True),
    "away": (False, Holds.UNKNOWN, False),
    "useless": (False, Holds.PARTIAL, True),
}


def page() -> str:
    """The page as the code has it now."""
    return HEAD + "".join(_lines())


def _lines() -> Iterator[str]:
    yield "| db-01's copy | db-02's copy | way back | `force` | `wipe` | `create` |\n"
    yield f"{'|---' * 6}|\n"
    for seen in combinations_with_replacement(SEEN, 2):
        each = tuple(
            Copy(node=node, counts=counts, holds=holds, present=present)
            for node, (counts, holds, present) in zip(NODES, (SEEN[name] for name in seen), strict=True)
        )
        copies = Copies(hierarchy="groupware", tag="mirror-dir1", owner=None, each=each)
        cells = (*seen, _way(copies), *(_allowed(copies, verb) for verb in ("force", "wipe", "create")))
        yield f"| {' | '.join(cells)} |\n"


def _way(copies: Copies) -> str:
    way = copies.way_back()
    if way is None:
        return "needs none"
    start = [f"start {' or '.join(way.mend)}"] if way.mend else []
    command = way.command.replace("kage mirror ", "").replace(" mirror-dir1", "").partition(" --")[0]
    return "; else ".join([*start, *([f"`{command}`"] if command else [])])


def _allowed(copies: Copies, verb: str) -> str:
    """On whose copy, and what it costs."""
    here = [copy.node for copy in copies.each if copy.present]
    allowed = [node for node in here if not copies.why_not(verb, node, lose=NODES)]
    return "; ".join(f"{node}: {copies.costs(verb, node) or 'nothing'}" for node in allowed) or "-"
