"""Manages the run-time state of one load balancer's pools and rules through HAProxy's Runtime API.

Invariant: an operator's drain, rule override or cache purge is stored on each node that receives it, and
survives a restart of HAProxy, the agent or the host. Nodes that missed it merge it later (`EXPORT`, `MERGE`).
"""

import asyncio
import json
import time
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import msgspec

from agent.config.schema.balancer_pools import Pool
from agent.core.admin.routing import PLACED
from agent.decoding import decode_json
from agent.plan.pools.drain import EXPORT, MERGE
from recovery_kits.contract import Finding
from recovery_kits.haproxy.cache_purges import CachePurges
from recovery_kits.haproxy.configuration import ProxyInstance
from recovery_kits.haproxy.discovery import DiscoveredBackend
from recovery_kits.haproxy.members import BackendStats
from recovery_kits.haproxy.overrides import ENDED, Override, OverrideStore
from recovery_kits.haproxy.proxy import Proxy
from recovery_kits.haproxy.proxy_detection import find_untrusted_proxy
from recovery_kits.haproxy.scale_in import LifecycleHook
from recovery_kits.haproxy.watch import Drain, Forward, Placement, PoolMonitor
from recovery_kits.sdk.tools import Tools

VERBS = ("drain", "end-drain", "rule", "purge", PLACED, EXPORT, MERGE)


class RuleOverride(Override, frozen=True, kw_only=True):
    """An operator's override that enables or disables a rule, regardless of the configuration."""

    on: bool


class _Replicated(msgspec.Struct):
    """The overrides that the load balancers on different nodes exchange."""

    drains: dict[str, Drain] = {}
    rules: dict[str, RuleOverride] = {}
    # The key is omitted without purges, so that the digest equals that of a release without a cache.
    purges: dict[str, Override] | msgspec.UnsetType = msgspec.UNSET


class ServedPools:
    """The pools and rules that one load balancer serves on this node.

    Methods raise OSError if HAProxy is unreachable or a state file cannot be accessed.
    """

    def __init__(
        self,
        pool: Pool,
        instance: ProxyInstance,
        proxy: Proxy,
        tools: Tools,
        *,
        forward: Forward | None = None,
    ) -> None:
        self._pool, self._instance, self._proxy, self._tools = pool, instance, proxy, tools
        directory, name = tools.site.state_dir / "haproxy", f"{tools.tag}.json"
        # One store serves all pools, because a backend is drained in every pool that contains it.
        self._drains = OverrideStore(directory / "drains" / name, Drain)
        self._rule_overrides = OverrideStore(directory / "rules" / name, RuleOverride)
        self._purges = CachePurges(pool, proxy, rules_map=instance.rules, file=directory / "purges" / name)
        placements = OverrideStore(directory / "placed" / name, Placement)
        self._monitors = {
            served.name: PoolMonitor(
                served, proxy, tools, drains=self._drains, placements=placements, forward=forward
            )
            for served in pool.with_others
        }
        self._rules: Mapping[str, bool] = {}
        self._untrusted_proxy: str | None = None

    @property
    def monitors(self) -> Mapping[str, PoolMonitor]:
        """Return the monitor of each pool, by the pool's name."""
        return self._monitors

    def rule_states(self) -> Mapping[str, bool]:
        """Return whether each rule is enabled now, including operator overrides. May block on disk I/O."""
        overrides = self._rule_overrides.active()
        now = datetime.now(UTC)
        configured = {rule.name: rule.settings.holds(now) for rule in self._pool.rules}
        return configured | {name: override.on for name, override in overrides.items() if name in configured}

    async def discover_backends(self) -> None:
        """Refresh the backends of each pool that uses AWS discovery, if its refresh interval has elapsed."""
        for monitor in self._monitors.values():
            await monitor.discovery.refresh()

    async def discovery_findings(self) -> list[Finding]:
        """Report the instances that discovery excludes from each pool because of their VPC."""
        return [
            finding for monitor in self._monitors.values() for finding in await monitor.discovery.findings()
        ]

    async def resolved_pool(self) -> Pool:
        """Return the load balancer's main pool and its other pools, with the last discovered backends."""
        first, *others = [await monitor.discovery.resolved_pool() for monitor in self._monitors.values()]
        return replace(first, others=tuple(others))

    async def poll(self, *, emit_events: bool) -> None:
        """Poll every pool, and apply drains, weights, concurrency limits and rule states to HAProxy.

        If `emit_events` is true, also emit events for health changes. Only the active load balancer does so.
        """
        await self._purges.apply()
        for monitor in self._monitors.values():
            await monitor.poll(emit_events=emit_events)
        await self._apply_rule_states()
        if emit_events and self._pool.settings.protocol == "http":
            self._untrusted_proxy = await find_untrusted_proxy(self._proxy, self._instance.frontend)

    def backend_states(self) -> Mapping[str, Mapping[str, str]]:
        """Return the state of each pool's backends as of the last poll."""
        return {
            name: {backend.name: backend.state for backend in monitor.backends}
            for name, monitor in self._monitors.items()
        }

    def hooks(self, name: str | None) -> Mapping[str, LifecycleHook]:
        """Create a handler for the lifecycle hook `name` in each Auto Scaling group, keyed by group name.

        Several pools may share a group. Return {} if `name` is None.
        """
        pools = [pool.settings for pool in self._pool.with_others if pool.settings.group]
        return {
            settings.group: LifecycleHook(name, settings.group, self._tools, limits=settings.drain_limits)
            for settings in sorted(pools, key=lambda settings: settings.drain_limits.total_s)  # Longest wins.
            if name
        }

    async def complete_hooks(self, hooks: Mapping[str, LifecycleHook]) -> None:
        """Complete the lifecycle hooks of terminating instances whose backends have been drained."""
        for group, hook in hooks.items():
            backends = list[tuple[DiscoveredBackend, BackendStats]]()
            for pool in self._pool.with_others:
                if pool.settings.group == group:
                    monitor = self._monitors[pool.name]
                    discovered = await asyncio.to_thread(monitor.discovery.stored_backends)
                    backends += [
                        (discovered[stats.name], stats)
                        for stats in monitor.backends
                        if stats.name in discovered
                    ]
            await hook.poll(backends)

    async def reach(self) -> Mapping[str, bool] | None:
        """Return whether each backend passed its last health check from this node in any of its pools.

        Return None if HAProxy has not checked every backend yet.
        """
        reachable = dict[str, bool]()
        for monitor in self._monitors.values():
            if (results := await monitor.reach()) is None:
                return None
            reachable |= {name: passed or reachable.get(name, False) for name, passed in results.items()}
        return reachable

    def details(self) -> Mapping[str, Any]:
        """Return the statistics of all pools and the states of the rules, as of the last poll."""
        pools = {name: monitor.details() for name, monitor in self._monitors.items()}
        usable = {
            name
            for name, pool in pools.items()
            if any(backend["state"] == "up" for backend in pool["members"])
        }
        chains = [{pool.name for pool in chain} for chain in self._pool.fallback_chains()]
        failing = {name for chain in chains if not chain & usable for name in chain}
        first, *others = (
            pool if name in usable or name in failing else {**pool, "is_covered": True}
            for name, pool in pools.items()
        )
        return {**first, "rules": self._rules, "others": others, "untrusted_proxy": self._untrusted_proxy}

    async def control(self, verb: str, arguments: Mapping[str, str]) -> str:
        """Execute one of the control commands in `VERBS`, and return a confirmation for the operator.

        `arguments["name"]` is the backend, rule or pool, and `arguments["version"]` the time of the command.
        `PLACED`, `EXPORT` and `MERGE` come from the agent's services, and their results are JSON or empty.
        """
        if verb == EXPORT:
            return await asyncio.to_thread(self._export)
        if verb == MERGE:
            await asyncio.to_thread(self._merge, arguments["overrides"])
            await self._apply_overrides()
            return ""
        name, for_s = arguments["name"], arguments.get("for_s")
        until = None if for_s is None else time.time() + float(for_s)
        if verb == PLACED:
            return await self._place(arguments, until)
        version = int(arguments.get("version") or time.time() * 1_000)
        if verb == "rule":
            switch = RuleOverride(on=arguments["on"] == "yes", until=until, version=version)
            await asyncio.to_thread(self._rule_overrides.store, name, switch)
            confirmation = f"rule {name} is now {'on' if switch.on else 'off'}"
        elif verb == "purge":
            await self._purges.record(name, version)
            confirmation = f"the cache of {name} is purged"
        elif verb == "drain":
            drain = Drain(now=arguments.get("now") == "yes", until=until, version=version)
            await asyncio.to_thread(self._drains.store, name, drain)
            confirmation = f"backend {name} is set to drain and receives no new clients"
        else:
            await asyncio.to_thread(self._drains.store, name, Drain(until=ENDED, version=version))
            confirmation = f"backend {name} is no longer drained, and receives requests once it is healthy"
        await self._apply_overrides()
        return confirmation

    async def _place(self, arguments: Mapping[str, str], until: float | None) -> str:
        """Apply the coordinator's placement of a managed pool, and return the pool's statistics as JSON."""
        pool = arguments.get("pool", self._pool.name)
        if pool not in self._monitors:
            raise OSError(f"the load balancer on {self._tools.node} does not serve the pool {pool}")
        members, unknown, diverted = (
            tuple(arguments.get(key, "").split()) for key in ("name", "unknown", "diverted")
        )
        await self._monitors[pool].apply_placement(
            Placement(members=members, unknown=unknown, diverted=diverted, until=until)
        )
        return json.dumps(self._monitors[pool].details())

    def _export(self) -> str:
        overrides = _Replicated(self._drains.replicated(), self._rule_overrides.replicated())
        overrides.purges = self._purges.overrides.replicated() or msgspec.UNSET
        return msgspec.json.encode(overrides).decode()

    def _merge(self, exported: str) -> None:
        try:
            overrides = decode_json(exported, type=_Replicated)
        except msgspec.DecodeError as error:
            raise OSError(f"another node sent overrides that this version cannot read: {error}") from error
        self._drains.merge(overrides.drains)
        self._rule_overrides.merge(overrides.rules)
        self._purges.overrides.merge(overrides.purges or {})

    async def _apply_overrides(self) -> None:
        """Apply the stored purges, drains and rule overrides to HAProxy, if it is running."""
        if await self._proxy.running_fingerprint() is not None:
            await self._purges.apply()
            for monitor in self._monitors.values():
                await monitor.apply_drains()
            await self._apply_rule_states()

    async def _apply_rule_states(self) -> None:
        """Enable or disable rules in HAProxy's rule map according to `rule_states`, without a reload."""
        if not self._pool.rules:
            return
        desired = await asyncio.to_thread(self.rule_states)
        lines = (await self._proxy.execute(f"show map {self._instance.rules}")).splitlines()
        current = dict(line.split()[1:3] for line in lines if line)  # A line is "0x55d0c3a1 closed off".
        for name, on in desired.items():
            if current.get(name) != (value := "on" if on else "off"):
                await self._proxy.execute(f"set map {self._instance.rules} {name} {value}")
        self._rules = desired
