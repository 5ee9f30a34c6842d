"""Tracks the TCP connections whose target has died, and tickles their clients so that they notice."""

from collections.abc import Collection, Iterable
from contextlib import suppress
from ipaddress import IPv4Address
from itertools import islice

from recovery_kits.linux.connections import Connection
from recovery_kits.linux.tickle import send_tickles
from recovery_kits.sdk.flows import MAX_FLOWS, Flow

# Tickles are repeated, because after a takeover the address and its route arrive later than the flows.
PERIOD_S, _FAST_PERIOD_S = 60.0, 10.0
_FAST_INTERVAL_S, _SLOW_INTERVAL_S = 0.9, 5.0
_ENDPOINTS = slice(1, 5)  # The fields of a `Flow` that form a `Connection`.


class StrandedFlows:
    """The connections that lost their target within the last `PERIOD_S`. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._since_s = dict[Flow, float]()
        self._due_s = 0.0

    def update(self, dead: Collection[Flow], live: Iterable[Flow], now_s: float) -> list[Flow]:
        """Add the `dead` flows, forget those whose ports a `live` flow uses again, and return the rest."""
        if not (dead or self._since_s):
            return []
        if any(flow not in self._since_s for flow in dead):
            self._due_s = now_s
        # A flow that the kernel still lists keeps its time, so that its period does not start again.
        since_s = {flow: self._since_s.get(flow, now_s) for flow in (*dead, *self._recent(now_s))}
        reused = {flow[_ENDPOINTS] for flow in live}
        remaining = (flow for flow in since_s if flow[_ENDPOINTS] not in reused)
        self._since_s = {flow: since_s[flow] for flow in islice(remaining, MAX_FLOWS)}
        return self._recent(now_s)

    def tickle(self, now_s: float) -> None:
        """Send a tickle to each client if the interval has elapsed. Blocks."""
        if now_s < self._due_s or not (flows := self._recent(now_s)):
            return
        is_fast = now_s - max(self._since_s.values()) < _FAST_PERIOD_S
        self._due_s = now_s + (_FAST_INTERVAL_S if is_fast else _SLOW_INTERVAL_S)
        for local in {flow.local for flow in flows}:
            connections = (
                Connection(local, flow.local_port, flow.remote, flow.remote_port)
                for flow in flows
                if flow.local == local
            )
            with suppress(OSError):  # The address may not be on this node yet.
                send_tickles(IPv4Address(local), connections)

    def _recent(self, now_s: float) -> list[Flow]:
        return [flow for flow, since_s in self._since_s.items() if now_s - since_s < PERIOD_S]
