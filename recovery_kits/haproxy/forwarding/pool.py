"""Connects packet forwarding to a pool: HAProxy's health checks and drains select the targets."""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace

from agent.config.schema.balancer_pools import PoolTable
from recovery_kits.contract import Check, Finding, KitError, Tools
from recovery_kits.haproxy.forwarding import conntrack
from recovery_kits.haproxy.forwarding.buckets import Target, Targets
from recovery_kits.haproxy.forwarding.direct import DirectRouting
from recovery_kits.haproxy.forwarding.forwarder import (
    POLL_INTERVAL_S,
    Forwarder,
    delete_table,
    release_timeout,
)
from recovery_kits.haproxy.forwarding.handshakes import Handshakes, read_handshakes
from recovery_kits.haproxy.forwarding.host_checks import host_findings, listener_findings
from recovery_kits.haproxy.forwarding.nat import AddressTranslation
from recovery_kits.haproxy.forwarding.nftables import Table
from recovery_kits.haproxy.members import AWAITING_CHECK, BackendStats, PoolStats, parse_stats
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.proxy import Proxy

_TABLE = "forward"
STALE_TARGETS_S = 2.0  # If the kit has not polled HAProxy for this long, `track` does.
HANDSHAKE_INTERVAL_S = 5.0
_WARN_USAGE, _CLEAR_USAGE = 0.8, 0.7  # Fractions of the connection tracking table.
_REPAIR_GRACE_S = 3 * POLL_INTERVAL_S  # How long a quick check waits for the poll to install the rules.


class PoolForwarding:
    """The packet forwarding of one load balancer. Its actions raise KitError on failure.

    With `forward = "proxy"`, the actions only delete the table that an earlier configuration has left.
    """

    def __init__(self, parameters: HaproxyParameters, proxy: Proxy, tools: Tools) -> None:
        self._parameters, self._proxy, self._tools = parameters, proxy, tools
        self._settings = settings = parameters.pool.settings
        self._forwarder: Forwarder | None = None
        self.is_enabled = settings.forward != "proxy"
        if self.is_enabled:
            mode = AddressTranslation if settings.forward == "nat" else DirectRouting
            mask = (
                (settings.affinity_mask or 32) if "client" in {settings.affinity, settings.balance} else None
            )
            self._forwarder = Forwarder(mode(parameters.listen, settings.protocol, mask), tools, _TABLE)
        self._lock = asyncio.Lock()  # An operator's drain must not reopen the table during `remove`.
        self._is_serving, self._selected_s = False, 0.0
        self._listed_at_s: dict[Target, float] | None = None  # When each live target was last in the pool.
        self._handshakes: Handshakes = "none"

    async def prepare(self) -> None:
        """Begin a start, before HAProxy opens its ports."""
        if self._forwarder is not None:
            with self._as_kit_error("restore"):
                await self._forwarder.prepare()

    async def restore(self) -> None:
        """Start to forward, and continue the previous owner's flows. HAProxy must be running."""
        with self._as_kit_error("restore"):
            if self._forwarder is None:
                await delete_table(self._tools, _TABLE)
                return
            async with self._lock:
                await self._forwarder.open(await self._select(self._forwarder, await self._read_backends()))
                self._is_serving = True

    async def remove(self) -> None:
        """Hand the flows over to the standbys, and stop forwarding.

        A failure is only logged, and `stand_by` tries again. Rules that remain attract no traffic, so they
        are no reason for the node to self-fence.
        """
        self.step_down()
        try:
            async with release_timeout(self._tools), self._lock:
                await (self._forwarder.hand_over() if self._forwarder else delete_table(self._tools, _TABLE))
        except OSError as error:
            self._tools.log(f"cannot remove the packet forwarding rules: {error}")

    def step_down(self) -> None:
        """Stop updating the targets without waiting for a command. `stand_by` removes the rules later."""
        self._is_serving, self._listed_at_s, self._handshakes = False, None, "none"

    async def stand_by(self) -> None:
        """Stop any forwarding that an interrupted action or an earlier agent has left."""
        async with self._lock:
            self.step_down()
            with self._as_kit_error("stand-by"):
                await (self._forwarder.close() if self._forwarder else delete_table(self._tools, _TABLE))

    async def withdraw(self) -> None:
        """Delete the table."""
        with self._as_kit_error("withdraw"):
            await delete_table(self._tools, _TABLE)

    async def resume(self) -> None:
        """Take charge of a resource that is in service, and that an earlier kit may have restored."""
        if self._forwarder is None:
            await self.remove()
        elif not self._is_serving:
            self._is_serving, self._selected_s = True, time.monotonic()

    async def track(self) -> None:
        """Track the flows and the backends' health whenever this node forwards, until cancelled."""
        if (forwarder := self._forwarder) is None:
            return
        async with asyncio.TaskGroup() as group:
            group.create_task(forwarder.track())
            if self._settings.protocol == "tcp":
                group.create_task(self._watch_handshakes())
            while True:
                await asyncio.sleep(POLL_INTERVAL_S)
                if self._is_serving and self._settings.forward == "nat":
                    self._check_table_usage()
                if self._is_serving and time.monotonic() - self._selected_s >= STALE_TARGETS_S:
                    with suppress(OSError):  # The kit's own poll and its quick check report these errors.
                        await self._refresh_targets(forwarder)

    async def _watch_handshakes(self) -> None:
        """Keep a condition while clients or probes have tried to connect, and none has ever been answered."""
        tools, table = self._tools, Table(_TABLE, self._tools)
        while True:
            await asyncio.sleep(HANDSHAKE_INTERVAL_S)
            found: Handshakes | None = None
            if self._is_serving and self._handshakes != "answered":
                with suppress(OSError):  # The quick check reports a missing table.
                    found = await asyncio.to_thread(read_handshakes, table)
            if found is None or not self._is_serving:
                continue
            if found == "answered":
                text = f"{tools.tag}: a connection that {tools.node} has forwarded has been answered."
                tools.conditions.clear("forwarding-unanswered", _TABLE, text)
            elif found == self._handshakes == "unanswered":  # The first reading may precede an answer.
                text = (
                    f"{tools.tag}: no connection that {tools.node} has forwarded has been answered. Check "
                    "its firewall, and the backends' route to the virtual address."
                )
                tools.conditions.set("forwarding-unanswered", _TABLE, text)
            self._handshakes = found

    def _check_table_usage(self) -> None:
        with suppress(OSError):  # An unknown usage neither raises nor ends the warning.
            if (usage := conntrack.read_usage()) >= _WARN_USAGE:
                text = f"The connection tracking table of {self._tools.node} has reached {_WARN_USAGE:.0%}."
                self._tools.conditions.set("conntrack-filling", _TABLE, text)
            elif usage < _CLEAR_USAGE:
                self._tools.conditions.clear("conntrack-filling", _TABLE)

    async def _refresh_targets(self, forwarder: Forwarder) -> None:
        read_at_s, backends = time.monotonic(), await self._read_backends()
        async with self._lock:
            if backends and self._is_serving and self._selected_s < read_at_s:
                await forwarder.open(await self._select(forwarder, backends))

    async def _read_backends(self) -> Sequence[BackendStats]:
        output = await self._proxy.execute("show stat")
        return (await asyncio.to_thread(parse_stats, self._parameters.pool.name, output, {})).members

    async def quick_check(self) -> Check:
        """Check that the forwarding rules are in place, or that those of the previous mode still serve.

        A new configuration is checked before it is activated, and its rules follow the activation.
        """
        try:
            if (forwarder := self._forwarder) is None:
                return Check.ok()
            if await forwarder.is_other_mode_active() or await forwarder.is_intact():
                return Check.ok()
            if self._is_serving:
                await asyncio.sleep(_REPAIR_GRACE_S)
                if await forwarder.is_intact():
                    return Check.ok()
        except OSError as error:
            return Check.unknown(f"cannot read the packet forwarding rules: {error}")
        return Check.failed("the packet forwarding rules are missing or were changed")

    async def findings(self) -> list[Finding]:
        """Report what prevents this node from forwarding, or clients from reaching the proxy."""
        listen = self._parameters.listen
        if self._forwarder is None:
            return [] if self._parameters.self_balancing else await listener_findings(self._tools, listen)
        return await self._forwarder.findings() or await host_findings(
            self._parameters.pool, self._tools, listen
        )

    async def apply(self, stats: PoolStats) -> PoolStats:
        """Update the targets from HAProxy's statistics, and return those with the forwarded flows added."""
        async with self._lock:
            if (forwarder := self._forwarder) is None or not self._is_serving:
                return stats
            with self._as_kit_error("attend"):
                await forwarder.open(await self._select(forwarder, stats.members))
        members = []
        for backend in stats.members:
            target = _target(backend, self._settings)
            count, total = forwarder.open_counts.get(target, 0), forwarder.totals.get(target, 0)
            members.append(replace(backend, under_way=backend.under_way + count, total=backend.total + total))
        return replace(
            stats, members=tuple(members), requests=stats.requests + sum(forwarder.totals.values())
        )

    async def _select(self, forwarder: Forwarder, backends: Sequence[BackendStats]) -> Targets:
        """Return the targets. A backend that has left the pool keeps its flows for `reload_grace`."""
        now_s, targets = time.monotonic(), select_targets(backends, self._settings)
        if self._listed_at_s is None:
            # The list may be from self-balancing, whose targets are no backends and have stopped serving.
            gateways = {Target(addresses[0]) for addresses in self._tools.site.nodes.values()}
            self._listed_at_s = dict.fromkeys(await forwarder.targets_in_use() - gateways, now_s)
        listed = {_target(backend, self._settings) for backend in backends}
        departed = {
            target: listed_at_s
            for target, listed_at_s in self._listed_at_s.items()
            if target not in listed and now_s - listed_at_s < self._parameters.reload_grace_ms / 1_000
        }
        self._listed_at_s, self._selected_s = departed | dict.fromkeys(targets, now_s), now_s
        return dict.fromkeys(departed, 0) | targets

    @contextmanager
    def _as_kit_error(self, action: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise KitError(self._tools.tag, action, f"cannot configure packet forwarding: {error}") from error


def select_targets(backends: Sequence[BackendStats], settings: PoolTable) -> dict[Target, int]:
    """Return the weight of each backend that keeps its flows."""
    targets, is_chosen = dict[Target, int](), False
    for backend in backends:
        target = _target(backend, settings)
        is_gone = backend.state in {"down", "drained"} and backend.why != AWAITING_CHECK
        if ":" in target.address or (is_gone and settings.cuts_sessions):  # A DNS name can yield IPv6.
            continue
        targets[target] = backend.user_weight if backend.state == "up" and not is_chosen else 0
        is_chosen |= backend.state == "up" and settings.balance == "first-alive"
    return targets


def _target(backend: BackendStats, settings: PoolTable) -> Target:
    address, _, port = backend.name.rpartition(":")
    return Target(address, int(port) if settings.forward == "nat" else 0)
