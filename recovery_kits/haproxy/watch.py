"""Looks at a pool through HAProxy, and has it drain the members, and follow the rules, that operators want.

Keeps: what an operator has asked for holds on every node, through restarts of HAProxy, agent and machine.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from datetime import UTC, datetime
from typing import Any

from agent.config.pools import Pool
from agent.core.command_routing import PLACED
from recovery_kits.haproxy.classes import Fared, SeenClass
from recovery_kits.haproxy.classes import read as read_counts
from recovery_kits.haproxy.configuration import ProxyPlace
from recovery_kits.haproxy.finding import Finder
from recovery_kits.haproxy.leaving import to_drain
from recovery_kits.haproxy.limits import Limits
from recovery_kits.haproxy.members import (
    MemberState,
    SeenMember,
    SeenPool,
    as_known,
    news,
    orders,
    reached,
    read,
)
from recovery_kits.haproxy.proxy import Proxy
from recovery_kits.haproxy.requests import counts_of
from recovery_kits.haproxy.weights import Weights
from recovery_kits.haproxy.wishes import Wish, Wishes
from recovery_kits.tools import Tools

VERBS = ("drain", "end-drain", "rule", PLACED)


class Drain(Wish, frozen=True, kw_only=True):
    """A member gets no new clients."""

    now: bool = False  # those that it has go elsewhere at once


class Placed(Wish, frozen=True, kw_only=True):
    """The cluster runs instances on these members, and on no others."""

    members: tuple[str, ...]
    unknown: tuple[str, ...] = ()  # of these: their workers were never heard


class Switch(Wish, frozen=True, kw_only=True):
    """A rule holds or doesn't, whatever the file says."""

    on: bool


class PoolWatch:
    """One pool on this node. Everything raises OSError where HAProxy or the disk doesn't answer."""

    def __init__(self, pool: Pool, place: ProxyPlace, proxy: Proxy, tools: Tools, *, finder: Finder) -> None:
        self._finder = finder
        self._pool, self._place, self._proxy, self._tools = pool, place, proxy, tools
        folder, name = tools.site.state_dir / "haproxy", f"{tools.tag}.json"
        self._drains = Wishes(folder / "drains" / name, Drain)
        self._placed = Wishes(folder / "placed" / name, Placed)
        self._switches = Wishes(folder / "rules" / name, Switch)
        self._seen = SeenPool()
        self._known = SeenPool()  # as people know it
        self._answered = set[str]()  # members that did at some time
        self._fared = Fared()
        self._classes: Sequence[SeenClass] = ()
        self._rules: Mapping[str, bool] = {}
        self._weights = Weights(pool) if pool.settings.weights == "dynamic" else None
        self._limits = Limits(pool) if pool.settings.requests_at_once == "auto" else None

    def rules(self) -> Mapping[str, bool]:
        """Which hold now; blocks."""
        switches = self._switches.all()
        now = datetime.now(UTC)
        given = {rule.name: rule.settings.holds(now) for rule in self._pool.rules}
        return given | {name: each.on for name, each in switches.items() if name in given}

    async def look(self, *, tell: bool) -> None:
        """See what the members are like. `tell`: clients come here, so people hear what has changed."""
        if not await self._drain():
            return  # the pool has another name since, and HAProxy hasn't taken that up yet
        await self._adapt(time.monotonic())
        name, before, self._known = self._pool.name, self._known, as_known(self._known, self._seen)
        if self._pool.rules:
            await self._switch(await asyncio.to_thread(self.rules))
        told = list(news(name, before, self._known))
        if self._pool.classes:
            counted = await self._proxy.order(f"show table {counts_of(self._place.frontend)}")
            now = time.monotonic()
            self._classes = self._fared.see(self._pool, read_counts(counted), now)
            told += self._fared.news(self._classes, now)
        for event, text in told if tell else ():
            self._tools.tell_pool(event, text)

    async def _drain(self) -> bool:
        """Have HAProxy drain whom it should, and see what the members are like then; False: it has none."""
        name, told = self._pool.name, await self._proxy.order("show stat")
        drains = await asyncio.to_thread(self._drained, read(name, told, {}).members)
        seen = read(name, told, drains)
        if ordered := orders(name, seen, drains):
            for order in ordered:
                await self._proxy.order(order)
            seen = read(name, await self._proxy.order("show stat"), drains)  # whom it sent there meanwhile
        if seen.members:
            self._seen = seen
        return bool(seen.members)

    async def _adapt(self, now_s: float) -> None:
        """Have members get as much as they can do."""
        told = list[str]()
        if self._weights is not None:
            told += self._weights.orders(self._seen.members, now_s)
        if self._limits is not None:
            told += self._limits.orders(self._seen, now_s)
        for order in told:
            await self._proxy.order(order)

    async def reach(self) -> Mapping[str, bool] | None:
        """Which members answer this node's checks; None: it isn't known yet."""
        return reached(self._pool.name, await self._proxy.order("show stat"))

    @property
    def members(self) -> Sequence[SeenMember]:
        """As they were seen last."""
        return self._seen.members

    def details(self) -> Mapping[str, Any]:
        """As it was seen last."""
        classes = [asdict(each) for each in self._classes]
        seen = self._seen
        if self._weights is not None:
            seen = replace(seen, members=tuple(map(self._weights.shown, seen.members)))
        return {"pool": self._pool.name, "rules": self._rules, "classes": classes, **asdict(seen)}

    async def control(self, verb: str, arguments: Mapping[str, str]) -> str:
        """Do one of VERBS for `name`; says what was done, or what the members are like."""
        name, for_s = arguments["name"], arguments.get("for_s")
        until = None if for_s is None else time.time() + float(for_s)
        if verb == PLACED:
            unknown = tuple(arguments.get("unknown", "").split())
            placed = Placed(members=tuple(name.split()), unknown=unknown, until=until)
            await asyncio.to_thread(self._write_down, placed)
            if await self._proxy.mark() is not None:
                await self._drain()
            return json.dumps(self.details())
        if verb == "rule":
            on = arguments["on"] == "yes"
            await asyncio.to_thread(self._switches.keep, name, Switch(on=on, until=until))
            done = f"the rule {name} is {'on' if on else 'off'}"
        else:
            drain = Drain(now=arguments.get("now") == "yes", until=until) if verb == "drain" else None
            await asyncio.to_thread(self._drains.keep, name, drain)
            done = f"{name} gets {'no new clients' if drain else 'requests again'}"
        if await self._proxy.mark() is not None:
            await self.look(tell=False)
        return done

    def _write_down(self, placed: Placed) -> None:
        """Write it down, unless the same is there, and holds long enough."""
        known = self._placed.all().get(self._pool.name)
        assert placed.until is not None, placed
        soon = (placed.until + time.time()) / 2
        is_same = known is not None and (known.members, known.unknown) == (placed.members, placed.unknown)
        if known is None or not is_same or (known.until or 0) < soon:
            self._placed.keep(self._pool.name, placed)

    def _drained(self, members: Sequence[SeenMember]) -> Mapping[str, MemberState]:
        elsewhere = self._without_instance(members)
        asked = self._drains.all().items()
        resting = self._pool.settings.drained_at(datetime.now(UTC))
        drains: dict[str, MemberState] = dict.fromkeys([*elsewhere, *resting], "draining")
        drains |= {name: "drained" if each.now else "draining" for name, each in asked}
        leaving: dict[str, MemberState] = dict.fromkeys(
            to_drain(members, self._finder.found(), drains), "draining"
        )
        return leaving | drains

    def _without_instance(self, members: Sequence[SeenMember]) -> list[str]:
        """As whoever plans says. Where that isn't known: those that have never answered."""
        placed = self._placed.all().get(self._pool.name)
        self._answered |= {each.name for each in members if each.answers}
        silent = [each.name for each in members if each.state == "down" and each.name not in self._answered]
        if placed is None:
            return silent if self._pool.is_placed else []
        others = [each.name for each in self._pool.settings.each_member() if each.name not in placed.members]
        return [*others, *(name for name in silent if name in placed.unknown)]

    async def _switch(self, wanted: Mapping[str, bool]) -> None:
        shown = (await self._proxy.order(f"show map {self._place.rules}")).splitlines()
        holds = dict(line.split()[1:3] for line in shown if line)  # "0x55d0c3a1 closed off"
        for name, on in wanted.items():
            if holds.get(name) != (word := "on" if on else "off"):
                await self._proxy.order(f"set map {self._place.rules} {name} {word}")
        self._rules = wanted
