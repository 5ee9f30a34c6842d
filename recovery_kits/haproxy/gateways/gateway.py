"""One node's part in a self-balancing load balancer, as the owner or as a standby.

The kit's actions set the role, and `agent.services.gateways` calls `reconcile`. The role is stored in the
runtime directory, because open ports do not tell a restarted agent whether the resource is in service.

Invariants:
- A standby serves only the packets that an owner sends through the tunnel.
- A change of role closes no connection.
- A tunnel that does not work is no failure of the resource. The owner then serves the clients alone.
"""

import asyncio
import errno
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import cached_property, partial
from typing import Any

import msgspec

from agent.plan.pools.drain import Traffic
from agent.plan.pools.gateways import DOWN, DRAINING, EXCLUDED, ClusterFacts, GatewayStatus, GatewayView
from recovery_kits.contract import CommandFailed, Finding, KitError, Tools
from recovery_kits.haproxy.forwarding.forwarder import release_timeout
from recovery_kits.haproxy.gateways.data_path import DataPath, delete_data_path
from recovery_kits.haproxy.gateways.probe import probe_gateways
from recovery_kits.haproxy.gateways.reports import PeerReports, summarize_pool
from recovery_kits.haproxy.gateways.roster import (
    Evidence,
    build_roster,
    busy_gateways,
    inherit_roster,
    share_of,
)
from recovery_kits.haproxy.gateways.tunnel import ReplyPath
from recovery_kits.haproxy.locks import shared_lock
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.proxy import Proxy
from recovery_kits.haproxy.watch import PoolMonitor
from recovery_kits.linux.connections import ProgressMonitor
from recovery_kits.linux.surviving_endpoints import record_surviving
from recovery_kits.sdk.flows import MAX_FLOWS

OWNER, STANDBY = "owner", "standby"
RESPONSE_TIMEOUT_S = 2.0
STALE_POLL_S = 15.0  # A gateway that has not polled its HAProxy for this long may have missed a drain.
WARN_AFTER_S = 15.0  # A shorter exclusion is normal while an agent or HAProxy starts.
_CONNECTIONS = re.compile(r"^CurrConns: (\d+)$", re.MULTILINE)
# A probe that fails with one of these errors proves that this node's end of the tunnel is unusable.
_NO_TUNNEL = frozenset({errno.EADDRNOTAVAIL, errno.ENETDOWN, errno.ENODEV, errno.ENXIO})


class Gateway:
    """The gateway of one load balancer. If self-balancing is off, it only removes what an earlier one left.

    The methods that are named after the kit's actions raise KitError.
    """

    def __init__(
        self, parameters: HaproxyParameters, proxy: Proxy, monitors: Mapping[str, PoolMonitor], tools: Tools
    ) -> None:
        self._parameters, self._proxy, self._monitors, self._tools = parameters, proxy, monitors, tools
        self.is_enabled = parameters.self_balancing
        self.peers = [node for node in tools.site.nodes if node != tools.node]
        self.facts, self.reports = ClusterFacts(), PeerReports()
        self._role_file = tools.site.runtime_dir / "haproxy" / tools.tag / "gateway-role"
        # The owner's decision, of which a standby has a copy.
        self._roster = dict.fromkeys(tools.site.nodes, GatewayView(state=EXCLUDED, why="not probed yet"))
        self._replies: ReplyPath | None = None
        self._silent_since_s, self._excluded_since_s = dict[str, float](), dict[str, float]()
        self._probed_s: float | None = None  # The start of the last probe, or None on a standby.
        self._proxy_error, self._path_error = "it is starting", ""
        self._connections = self._old_connections = 0
        self._progress = ProgressMonitor(parameters.listen)
        self._has_dismissed_clients = False
        for name, monitor in monitors.items() if self.is_enabled else ():
            monitor.add_gateway_traffic = partial(self._add_traffic, name)

    @cached_property
    def _path(self) -> DataPath:
        return DataPath(self._parameters.listen, self._tools)

    @property
    def role(self) -> str:
        """Return `OWNER`, `STANDBY`, or "" if this node is no gateway."""
        # A symbolic link can be read even if the agent has run out of file descriptors.
        return str(self._role_file.readlink()) if self._role_file.is_symlink() else ""

    async def restore(self) -> None:
        """Start to spread the clients, and continue the connections that the previous owner had spread."""
        if not self.is_enabled:
            await self.withdraw()
            return
        async with self._changing("restore"):
            if not (previous := self.role):
                await self._path.guard(is_owner=True)
            self._store_role(OWNER)
            if previous != OWNER:
                self._roster = inherit_roster(self._roster, self._tools.node, self.facts)
                self._silent_since_s, self._excluded_since_s, self._replies = {}, {}, None
                with suppress(CommandFailed, OSError):  # `reconcile` tries again, and reports the error.
                    await self._path.connect(None)
                    if not previous:
                        await self._path.adopt_connections()
                    await self._path.spread(self._roster)
            await self._path.guard(is_owner=True)

    async def stand_by(self) -> None:
        """Stop spreading the clients, and pass the list of their connections to the next owner."""
        async with self._changing("stand-by"):
            self._store_role(STANDBY)
            await self._path.guard(is_owner=False)
            await self._path.forwarder.hand_over()

    async def remove(self) -> bool:
        """Become a standby, and return whether HAProxy may keep its ports and connections."""
        if not self.is_enabled:
            return False
        self.step_down()
        try:
            async with release_timeout(self._tools):
                await self.stand_by()
        except (KitError, TimeoutError) as error:
            reason = error.reason if isinstance(error, KitError) else error
            self._tools.log(f"{reason}; closing HAProxy's ports instead")
            return False
        return True

    def step_down(self) -> None:
        """Give up the owner's role without waiting for a command. `stand_by` changes the rules later."""
        if self.is_enabled and self.role:
            with suppress(OSError):  # `stand_by` tries again, and reports the error.
                self._store_role(STANDBY)

    async def withdraw(self) -> None:
        """Remove this node's rules, routes and device, if it has been a gateway."""
        async with self._changing("withdraw"):
            if self.role:
                record_surviving(self._tools, ())
                await delete_data_path(self._tools)
                self._role_file.unlink()

    async def dismiss_clients(self, reload: Callable[[], Awaitable[None]]) -> None:
        """Reload HAProxy once in a drain, because only a replaced worker closes keep-alive connections."""
        is_draining = self.is_enabled and self._roster[self._tools.node].state == DRAINING
        is_http = self._parameters.pool.settings.protocol == "http"
        if is_draining and is_http and not self._has_dismissed_clients:
            await reload()
        self._has_dismissed_clients = is_draining

    async def findings(self) -> list[Finding]:
        """Return the reasons why this node could not be a gateway."""
        return await self._path.findings() if self.is_enabled else []

    async def reconcile(self) -> None:
        """Bring the kernel and HAProxy in line with the role and `facts`. `status` reports any error."""
        problem = ""
        for step in (self._repair_path, self._poll_proxy, self._probe_peers, self._update_roster):
            try:
                await step()
            except (CommandFailed, OSError) as error:  # The later steps take clients off a broken tunnel.
                problem = problem or f"it cannot set up its tunnel or its rules: {error}"
        if problem and problem != self._path_error:
            self._tools.log(f"this node does not work as a gateway, because {problem}")
        self._path_error = problem
        # Reading every socket is costly, and only an excluded gateway needs to prove that it has traffic.
        limit = MAX_FLOWS if self._roster[self._tools.node].state == EXCLUDED else 0
        with suppress(OSError):  # Without that proof, the owner's probes decide.
            await asyncio.to_thread(self._progress.poll, limit)
        if self.facts.owner == self._tools.node:
            self._warn()

    async def release(self) -> None:
        """Release what only `reconcile` maintains."""
        await self._path.forwarder.hold.release()

    def status(self) -> GatewayStatus:
        """Return this gateway's report, from memory."""
        age_s = time.monotonic() - min(monitor.polled_s for monitor in self._monitors.values())
        stale = "its HAProxy is not up to date" if age_s > STALE_POLL_S else ""
        return GatewayStatus(
            error=self._path_error or self._proxy_error or stale,
            age_s=age_s,
            connections=self._connections + self._old_connections,
            idle_s=self._progress.idle_s(),
            pools={name: summarize_pool(monitor) for name, monitor in self._monitors.items()},
            roster=self._roster if self.facts.owner == self._tools.node else {},
        )

    def extend_details(self, details: Mapping[str, Any]) -> Mapping[str, Any]:
        """Add the roster and the peers' counters to each pool on the owner, or mark a standby's details."""
        if not self.is_enabled:
            return details
        if self.facts.owner != self._tools.node:
            return {**details, "is_standby_gateway": True}
        roster = {"gateways": msgspec.to_builtins(self._roster)}
        first, *others = (self.reports.add_counters(pool) | roster for pool in (details, *details["others"]))
        return first | {"others": others}

    @asynccontextmanager
    async def _changing(self, action: str) -> AsyncIterator[None]:
        try:
            async with shared_lock(self._role_file):
                yield
        except (CommandFailed, OSError) as error:
            raise KitError(self._tools.tag, action, f"cannot change the gateway's rules: {error}") from error

    def _store_role(self, role: str) -> None:
        if self.role != role:
            self._role_file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            (link := self._role_file.with_suffix(".new")).unlink(missing_ok=True)
            link.symlink_to(role)
            link.replace(self._role_file)
        record_surviving(self._tools, self._parameters.listen)

    async def _repair_path(self) -> None:
        async with shared_lock(self._role_file):
            if not (role := self.role):
                return
            is_suspect = bool(self._silent_since_s.keys() - self.facts.lost)
            if role == STANDBY:
                self._follow_owner()
                is_suspect = self._roster[self._tools.node].state in {EXCLUDED, DOWN}
            await self._path.guard(is_owner=role == OWNER)
            await self._path.connect(self._replies, is_suspect=is_suspect and not self.facts.is_stopped)
            if role == STANDBY and self.facts.is_stopped and self._connections + self._old_connections:
                await self._proxy.drop_clients()

    def _follow_owner(self) -> None:
        """Adopt the owner's roster and reply path. Between two owners, the previous ones remain in use."""
        if (owner := self.facts.owner) in self.peers:
            self._replies = ReplyPath(self._path.addresses[owner], self.facts.is_one_segment)
            roster = self.reports.recent().get(owner, GatewayStatus()).roster
            self._roster = {node: roster.get(node, view) for node, view in self._roster.items()}

    async def _poll_proxy(self) -> None:
        """Count HAProxy's connections, and give it this gateway's share of each concurrency limit."""
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                self._connections = _count_connections(await self._proxy.execute("show info"))
                await self._proxy.execute_all(self._limit_commands())
        except OSError:
            self._proxy_error = "its HAProxy does not respond"
            return
        self._proxy_error = ""
        if (old := await self._proxy.execute_on_old_workers("show info")) is not None:
            self._old_connections = sum(map(_count_connections, old))

    def _limit_commands(self) -> list[str]:
        commands = list[str]()
        for pool in self._parameters.pool.with_others:
            if isinstance(limit := pool.settings.requests_at_once, int):
                share = share_of(limit, self._tools.node, self._roster)
                commands += [
                    f"set maxconn server {pool.name}/{backend.name} {share}"
                    for backend in self._monitors[pool.name].backends
                    if backend.at_once != share
                ]
        return commands

    async def _probe_peers(self) -> None:
        """Record since when each peer has been silent. A probe that cannot be sent counts as unanswered."""
        self._probed_s = None
        if self.role != OWNER:
            return
        addresses, started_s, answered = self._path.addresses, time.monotonic(), set[str]()
        own, targets = addresses[self._tools.node], [addresses[peer] for peer in self.peers]
        try:
            answered = await asyncio.to_thread(
                probe_gateways, self._path.tunnel.device, own, targets, self._parameters.listen
            )
        except OSError as error:
            if error.errno not in _NO_TUNNEL:  # The tunnel may work, so the peers keep their connections.
                self._silent_since_s = {}
            raise
        finally:
            silent = (peer for peer in self.peers if addresses[peer] not in answered)
            self._silent_since_s = {peer: self._silent_since_s.get(peer, started_s) for peer in silent}
            self._probed_s = started_s

    async def _update_roster(self) -> None:
        async with shared_lock(self._role_file):
            if self.role != OWNER or (probed_s := self._probed_s) is None:
                return
            evidence = Evidence(
                facts=self.facts,
                statuses={**self.reports.recent(), self._tools.node: self.status()},
                silent_s={peer: probed_s - since_s for peer, since_s in self._silent_since_s.items()},
                idle_s=self.reports.idle_s(),
                main_pool=self._parameters.pool.name,
            )
            roster = build_roster(self._path.addresses, self._tools.node, evidence)
            await self._path.spread(roster)
            self._roster = roster
            await self._path.forwarder.poll()

    def _warn(self) -> None:
        """Set a condition for each lasting exclusion, unless its node is lost or in maintenance."""
        now_s, conditions = time.monotonic(), self._tools.conditions
        for node, view in self._roster.items():
            why = (self._path_error if node == self._tools.node else "") or view.why
            if not why or node in self.facts.lost | self.facts.in_maintenance:
                self._excluded_since_s.pop(node, None)
                conditions.clear("gateway-excluded", node)
            elif now_s - self._excluded_since_s.setdefault(node, now_s) >= WARN_AFTER_S:
                text = f"{self._tools.tag} cannot use {node} as a gateway: {why}."
                conditions.set("gateway-excluded", node, text)

    def _add_traffic(self, pool: str, backend: str, own: Traffic) -> Traffic | None:
        others = (node for node in busy_gateways(self._roster) if node != self._tools.node)
        return self.reports.add_traffic(own, others, pool=pool, backend=backend)


def _count_connections(info: str) -> int:
    return sum(map(int, _CONNECTIONS.findall(info)))
