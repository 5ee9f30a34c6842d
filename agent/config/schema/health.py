"""Health policies: [health.NAME]."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.tables import DAY_MS, Name
from agent.config.toml.reader import Table, read, read_one, subtables
from agent.config.toml.time_window import Hours, parse_hours
from agent.config.toml.values import Problems, convert, did_you_mean, show
from agent.core.ids import HierarchyId
from agent.pools.health import Policy, PolicyMode, Reaction


@dataclass(frozen=True, kw_only=True)
class HealthTable:
    """[health.NAME]"""

    of: Annotated[
        tuple[str, ...], Meta(description="The pools and hierarchies that it applies to.", min_length=1)
    ]
    older_than_ms: Annotated[
        int | None, Meta(description="It has run for longer than this.", ge=60_000, le=365 * DAY_MS)
    ] = None
    requests_above: Annotated[
        int | None,
        Meta(
            description="It has received more requests than this since it started; "
            "for pools that a load balancer "
            "serves.",
            ge=1,
        ),
    ] = None
    memory_above: Annotated[
        int | None,
        Meta(
            description="Its processes have more than so many percent of their control group's memory limit, "
            "or of the machine's memory where that has none, `lasting` so long.",
            ge=1,
            le=99,
        ),
    ] = None
    slower_than_ms: Annotated[
        int | None,
        Meta(
            description="It takes longer than this until it answers, `lasting` so long: HTTP requests, on "
            "average of the last thousand; its `quick_check` where no load balancer serves it.",
            ge=1,
            le=3_600_000,
        ),
    ] = None
    lasting_ms: Annotated[
        int,
        Meta(description="How long memory or answer time must stay above the limit.", ge=10_000, le=DAY_MS),
    ] = 300_000
    mode: Annotated[
        PolicyMode,
        Meta(
            description="`monitor` reports it; `supervised` asks whether to restart it; `automatic` acts: "
            "an instance is restarted, a hierarchy as `reaction` says."
        ),
    ] = PolicyMode.MONITOR
    reaction: Annotated[
        Reaction,
        Meta(
            description="How a hierarchy is restarted: `switch-over` to another node, which is usually the "
            "shorter outage, or `restart` where it is."
        ),
    ] = Reaction.SWITCH_OVER
    not_between: Annotated[
        tuple[str, ...],
        Meta(description="Hours in which nothing is restarted; it is done afterwards if still needed."),
    ] = ()
    restarts_most: Annotated[
        int,
        Meta(
            description="After this many restarts in a row that didn't help: an alarm, "
            "and no restart until it has been healthy for `restart_every`.",
            ge=1,
            le=5,
        ),
    ] = 3
    restart_every_ms: Annotated[
        int,
        Meta(
            description=(
                "The least time between two restarts; a hierarchy stays on its node at least this long."
            ),
            ge=60_000,
            le=365 * DAY_MS,
        ),
    ] = 3_600_000

    def __post_init__(self) -> None:
        if {self.older_than_ms, self.requests_above, self.memory_above, self.slower_than_ms} == {None}:
            others = "requests_above, memory_above or slower_than"
            raise BadParameter("older_than", f"write this, or {others}: otherwise the policy never applies")
        for each in self.not_between:
            try:
                parse_hours(each)
            except BadParameter as bad:
                raise BadParameter("not_between", bad.message) from bad


@dataclass(frozen=True)
class HealthSetup:
    """A policy, and the hours that it spares."""

    policy: Policy
    spared: tuple[Hours, ...]


def read_health(
    document: Table, known: Collection[HierarchyId], balanced: Collection[HierarchyId], problems: Problems
) -> tuple[HealthSetup, ...]:
    """Every [health.NAME]; `known`: pools and hierarchies; `balanced`: those that a balancer can serve."""
    tables = subtables(document, "health", "NAME", where=(), problems=problems)
    found = list[HealthSetup]()
    for name, table in tables.items():
        where = ("health", name)
        convert(Name, name, where, problems)
        given = read(HealthTable, table, where, problems)
        of = read_one(HealthTable, "of", table, where=where, problems=problems) or ()
        for position, each in enumerate(of):
            if each not in known:
                hint = did_you_mean(each, known) or f"; there is {', '.join(known) or 'none'}"
                problems.add((*where, "of", position), f"no pool or hierarchy is called {show(each)}{hint}")
            elif "requests_above" in table and each not in balanced:
                what = f"nobody counts the requests of {show(each)}: that is for pools with a `port`"
                problems.add((*where, "requests_above"), what)
        if given is not None:
            found.append(_setup(name, given))
    return tuple(found)


def _setup(name: str, given: HealthTable) -> HealthSetup:
    policy = Policy(
        name=name,
        of=tuple(map(HierarchyId, given.of)),
        older_than_ms=given.older_than_ms,
        requests_above=given.requests_above,
        memory_above=given.memory_above,
        slower_than_ms=given.slower_than_ms,
        lasting_ms=given.lasting_ms,
        mode=given.mode,
        reaction=given.reaction,
        restarts_most=given.restarts_most,
        restart_every_ms=given.restart_every_ms,
    )
    return HealthSetup(policy, tuple(map(parse_hours, given.not_between)))
