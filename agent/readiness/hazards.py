"""Collects the known hazards of a hierarchy: faults of its setup that could lose data in or after a move.

Invariants:
- A hazard whose path the hierarchy's `may_differ` covers is accepted, and is not reported.
- A search that fails makes the readiness unknown. Like a hazard itself, that prevents no return.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

from agent.core.ids import HierarchyId
from agent.executor.checks.check_runner import run_check
from agent.readiness.comparison.scope import Scope
from agent.readiness.findings import HAZARD_SEARCH
from recovery_kits.contract import Finding

SEARCH_TIMEOUT_S = 15.0

Hazard = tuple[str, Finding]  # the subject, and a finding whose `path` is the entry that accepts it
Search = Callable[[HierarchyId], Awaitable[list[Hazard]]]


@dataclass
class HazardSearches:
    """The searches for hazards, by the role of the node that runs them."""

    on_owner: list[Search] = field(default_factory=list)  # Every standby reports their results.
    on_standby: list[Search] = field(default_factory=list)


async def find_hazards(searches: Sequence[Search], name: HierarchyId, scope: Scope) -> list[Hazard]:
    """Run searches on this host, and return the hazards that the operator has not accepted."""
    found = await asyncio.gather(*(_run(search, name) for search in searches))
    # Of a subject's findings with the same path, only the first would be reported.
    return [
        (about, replace(finding, path=""))
        for about, finding in chain(*found)
        if not (finding.path and scope.accepts(finding.path))
    ]


async def _run(search: Search, name: HierarchyId) -> list[Hazard]:
    hazards = list[Hazard]()

    async def collect() -> list[Finding]:
        hazards.extend(await search(name))
        return []

    failures = await run_check(collect, SEARCH_TIMEOUT_S)
    return [*hazards, *((HAZARD_SEARCH, failure) for failure in failures)]
