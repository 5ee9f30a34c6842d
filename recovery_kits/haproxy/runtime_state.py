"""Manages the run-time state of one load balancer's pools and rules through HAProxy's Runtime API.

Invariant: an operator's drain or rule override is stored on each node that receives it, and survives a
restart of HAProxy, the agent or the host.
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
from recovery_kits.contract import Finding
from recovery_kits.haproxy.configuration import ProxyInstance
from recovery_kits.haproxy.discovery import DiscoveredBackend
from recovery_kits.haproxy.members import BackendStats
from recovery_kits.haproxy.overrides import Override, OverrideStore
from recovery_kits.haproxy.proxy import Proxy
from recovery_kits.haproxy.scale_in import LifecycleHook
from recovery_kits.haproxy.watch import Drain, Placement, PoolMonitor
from recovery_kits.sdk.tools import Tools

VERBS = ("drain", "end-drain", "rule", PLACED)


class RuleOverride(Override, frozen=True, kw_only=True):
    """An operator's override that enables or disables a rule, regardless of the configuration."""

    on: bool


class ServedPools:
    """The pools and rules that one load balancer serves on this node.

    Methods raise OSError if HAProxy is unreachable or a state file cannot be accessed.
    """

    def __init__(self, pool: Pool, instance: ProxyInstance, proxy: Proxy, tools: Tools) -> None:
        self._pool, self._instance, self._proxy, self._tools = pool, instance, proxy, tools
        directory, name = tools.site.state_dir / "haproxy", f"{tools.tag}.json"
        # One store serves all pools, because a backend is drained in every pool that contains it.
        self._drains = OverrideStore(directory / "drains" / name, Drain)
        self._rule_overrides = OverrideStore(directory / "rules" / name, RuleOverride)
        placements = OverrideStore(directory / "placed" / name, Placement)
        self._monitors = {
            served.name: PoolMonitor(served, proxy, tools, drains=self._drains, placements=placements)
            for served in pool.with_others
        }
        self._rules: Mapping[str, bool] = {}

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
        for monitor in self._monitors.values():
            await monitor.poll(emit_events=emit_events)
        if self._pool.rules:
            await self._apply_rule_states(await asyncio.to_thread(self.rule_states))

    def hooks(self, name: str | None) -> Mapping[str, LifecycleHook]:
        """Create a handler for the lifecycle hook `name` in each Auto Scaling group, keyed by group name.

        Several pools may share a group. Return {} if `name` is None.
        """
        pools = [pool.settings for pool in self._pool.with_others if pool.settings.group]
        with_affinity = {settings.group for settings in pools if settings.affinity}
        return {
            settings.group: LifecycleHook(
                name, settings.group, self._tools, has_affinity=settings.group in with_affinity
            )
            for settings in pools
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
        first, *others = (monitor.details() for monitor in self._monitors.values())
        return {**first, "rules": self._rules, "others": others}

    async def control(self, verb: str, arguments: Mapping[str, str]) -> str:
        """Execute one of the control commands in `VERBS`, and return a confirmation for the operator.

        `arguments["name"]` is the backend or rule. For `PLACED`, which the coordinator of managed pools
        sends, it lists the backends that have an instance, and the result is the pool's statistics as JSON.
        """
        name, for_s = arguments["name"], arguments.get("for_s")
        until = None if for_s is None else time.time() + float(for_s)
        if verb == PLACED:
            pool = arguments.get("pool", self._pool.name)
            if pool not in self._monitors:
                raise OSError(f"the load balancer on {self._tools.node} does not serve the pool {pool}")
            unknown = tuple(arguments.get("unknown", "").split())
            await self._monitors[pool].apply_placement(
                Placement(members=tuple(name.split()), unknown=unknown, until=until)
            )
            return json.dumps(self._monitors[pool].details())
        if verb == "rule":
            on = arguments["on"] == "yes"
            await asyncio.to_thread(self._rule_overrides.store, name, RuleOverride(on=on, until=until))
            confirmation = f"rule {name} is now {'on' if on else 'off'}"
        else:
            drain = Drain(now=arguments.get("now") == "yes", until=until) if verb == "drain" else None
            await asyncio.to_thread(self._drains.store, name, drain)
            confirmation = (
                f"backend {name} is set to drain and receives no new clients"
                if drain
                else f"backend {name} is no longer drained and receives requests again"
            )
        if await self._proxy.running_fingerprint() is not None:
            await self.poll(emit_events=False)
        return confirmation

    async def _apply_rule_states(self, desired: Mapping[str, bool]) -> None:
        """Enable or disable rules in HAProxy's rule map so that it matches `desired`, without a reload."""
        lines = (await self._proxy.execute(f"show map {self._instance.rules}")).splitlines()
        current = dict(line.split()[1:3] for line in lines if line)  # A line is "0x55d0c3a1 closed off".
        for name, on in desired.items():
            if current.get(name) != (value := "on" if on else "off"):
                await self._proxy.execute(f"set map {self._instance.rules} {name} {value}")
        self._rules = desired
