"""The pools of one balancer, and the rules that choose among them: what HAProxy is told while it runs.

Keeps: what an operator has asked for holds on every node, through restarts of HAProxy, agent and machine.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from agent.config.schema.balancer_pools import Pool
from agent.core.admin.routing import PLACED
from recovery_kits.haproxy.configuration import ProxyPlace
from recovery_kits.haproxy.discovery import Found
from recovery_kits.haproxy.members import SeenMember
from recovery_kits.haproxy.overrides import Wish, Wishes
from recovery_kits.haproxy.proxy import Proxy
from recovery_kits.haproxy.scale_in import Hook
from recovery_kits.haproxy.watch import Drain, Placed, PoolWatch
from recovery_kits.sdk.tools import Tools

VERBS = ("drain", "end-drain", "rule", PLACED)


class Switch(Wish, frozen=True, kw_only=True):
    """A rule holds or doesn't, whatever the file says."""

    on: bool


class ServedPools:
    """On this node. Everything raises OSError where HAProxy or the disk doesn't answer."""

    def __init__(self, pool: Pool, place: ProxyPlace, proxy: Proxy, tools: Tools) -> None:
        self._pool, self._place, self._proxy, self._tools = pool, place, proxy, tools
        folder, name = tools.site.state_dir / "haproxy", f"{tools.tag}.json"
        self._drains = Wishes(folder / "drains" / name, Drain)  # a member is drained in each of its pools
        self._switches = Wishes(folder / "rules" / name, Switch)
        placed = Wishes(folder / "placed" / name, Placed)
        self._watches = {
            each.name: PoolWatch(each, proxy, tools, drains=self._drains, placed=placed)
            for each in pool.with_others
        }
        self._rules: Mapping[str, bool] = {}

    def rules(self) -> Mapping[str, bool]:
        """Which hold now; blocks."""
        switches = self._switches.all()
        now = datetime.now(UTC)
        given = {rule.name: rule.settings.holds(now) for rule in self._pool.rules}
        return given | {name: each.on for name, each in switches.items() if name in given}

    async def find(self) -> None:
        """Ask AWS for members, where it knows them and it is time."""
        for each in self._watches.values():
            await each.finder.look()

    async def listed(self) -> Pool:
        """The balancer's pool and the others, with their members as they were found last."""
        first, *others = [await each.finder.pool() for each in self._watches.values()]
        return replace(first, others=tuple(others))

    async def look(self, *, tell: bool) -> None:
        """See what the members are like. `tell`: clients come here, so people hear what has changed."""
        for each in self._watches.values():
            await each.look(tell=tell)
        if self._pool.rules:
            await self._switch(await asyncio.to_thread(self.rules))

    def hooks(self, name: str | None) -> Mapping[str, Hook]:
        """The lifecycle hook of that name in each Auto Scaling group; several pools may share a group."""
        pools = [each.settings for each in self._pool.with_others if each.settings.group]
        with_affinity = {each.group for each in pools if each.affinity}
        return {
            each.group: Hook(name, each.group, self._tools, has_affinity=each.group in with_affinity)
            for each in pools
            if name
        }

    async def let_go(self, hooks: Mapping[str, Hook]) -> None:
        """Complete them for instances whose members are drained."""
        for group, hook in hooks.items():
            members = list[tuple[Found, SeenMember]]()
            for pool in self._pool.with_others:
                if pool.settings.group == group:
                    watch = self._watches[pool.name]
                    found = await asyncio.to_thread(watch.finder.found)
                    members += [(found[each.name], each) for each in watch.members if each.name in found]
            await hook.look(members)

    async def reach(self) -> Mapping[str, bool] | None:
        """Which members answer this node's checks, in any of their pools; None: it isn't known yet."""
        answering = dict[str, bool]()
        for each in self._watches.values():
            if (members := await each.reach()) is None:
                return None
            answering |= {name: answers or answering.get(name, False) for name, answers in members.items()}
        return answering

    def details(self) -> Mapping[str, Any]:
        """As they were seen last."""
        first, *others = (each.details() for each in self._watches.values())
        return {**first, "rules": self._rules, "others": others}

    async def control(self, verb: str, arguments: Mapping[str, str]) -> str:
        """Do one of VERBS for `name`; says what was done, or what the members are like."""
        name, for_s = arguments["name"], arguments.get("for_s")
        until = None if for_s is None else time.time() + float(for_s)
        if verb == PLACED:
            pool = arguments.get("pool", self._pool.name)
            if pool not in self._watches:
                raise OSError(f"this node's configuration sends no request to the pool {pool}")
            unknown = tuple(arguments.get("unknown", "").split())
            await self._watches[pool].place(Placed(members=tuple(name.split()), unknown=unknown, until=until))
            return json.dumps(self._watches[pool].details())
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

    async def _switch(self, wanted: Mapping[str, bool]) -> None:
        shown = (await self._proxy.order(f"show map {self._place.rules}")).splitlines()
        holds = dict(line.split()[1:3] for line in shown if line)  # "0x55d0c3a1 closed off"
        for name, on in wanted.items():
            if holds.get(name) != (word := "on" if on else "off"):
                await self._proxy.order(f"set map {self._place.rules} {name} {word}")
        self._rules = wanted
