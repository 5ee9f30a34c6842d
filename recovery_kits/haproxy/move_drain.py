"""Lets a load balancer's requests finish before a planned move takes its address away.

Closing the ports would turn one slow download into an outage for all new clients. The drain therefore has two
stages. In the first, HAProxy serves as usual until no slow request is in flight. In the second, which is
short, the kernel drops connection attempts, whose retransmissions reach the next owner, and the remaining
requests finish.

Invariants:
- A drain refuses no connection.
- The kernel ends the pause by itself, so an agent that dies during a drain leaves the ports usable.
"""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple

from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.contract import Finding, Tools
from recovery_kits.haproxy.forwarding import nftables
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.proxy import Proxy
from recovery_kits.linux.sockets import send_queues

SLOW_REQUEST_S = 0.5  # A request is slow if it is in flight at both ends of such an interval.
QUIET_S = 0.2  # The time that an open connection gets to send its request, for example after a TLS handshake.
MARGIN_S = 5.0  # The time by which a stage may outlast its timeout, for the reload and the address removal.
RESPONSE_TIMEOUT_S = 4.0
_POLL_INTERVAL_S = 0.05
# HAProxy reuses a stream's address, but each `show sess` starts a new epoch for the streams that follow it.
_STREAM = re.compile(r"^(0x\w+): .*? fe=(\S+) .*? epoch=(\w+)", re.MULTILINE)


class _Stream(NamedTuple):
    address: str
    epoch: str


class MoveDrain:
    """The drain of one load balancer. Methods raise OSError or CommandFailed."""

    def __init__(self, parameters: HaproxyParameters, proxy: Proxy, tools: Tools) -> None:
        self._parameters, self._proxy, self._tools = parameters, proxy, tools
        self._table = nftables.Table("pause", tools, with_ipv6=True)
        self._lasting = set[object]()  # The work that outlasted the first stage.
        self._unfinished = set[object]()  # The work for which the last stage stopped waiting.
        self._may_be_paused = False
        self._old_streams = list[str]()  # The last listings of the worker processes that reloads replaced.

    @property
    def drain_timeout_s(self) -> float:
        """Return the longest duration of `drain`, or 0 if that stage is disabled."""
        return self._stage_timeout_s(self._parameters.move_drain_timeout_ms)

    @property
    def pause_timeout_s(self) -> float:
        """Return the longest duration of `pause`, or 0 if that stage is disabled."""
        return self._stage_timeout_s(self._parameters.move_pause_timeout_ms)

    def findings(self) -> list[Finding]:
        """Return a note if this node lacks the program that the pause needs."""
        if not self.pause_timeout_s or find_program(nftables.PROGRAM) is not None:
            return []
        problem = "nft is not installed, so a planned move cannot pause new connections and may cut some"
        return [Finding(problem, f'{install_hint("nft")}, or set move_pause_timeout = "0s"', note=True)]

    async def drain(self) -> None:
        """Run the first stage."""
        self._lasting, self._unfinished = await self._wait_for_slow_requests()

    async def pause(self, duration_s: float, reload: Callable[[], Awaitable[None]]) -> None:
        """Run the second stage, whose pause expires after `duration_s`. `reload` replaces the worker."""
        is_paused = await self._pause(duration_s)
        if not await asyncio.to_thread(send_queues, self._parameters.listen):
            self._unfinished = set()
            return
        if is_paused and self._parameters.pool.settings.protocol == "http":
            # Only a replaced worker asks keep-alive and HTTP/2 clients to reconnect.
            await reload()
        deadline_s = time.monotonic() + self._parameters.move_pause_timeout_ms / 1_000
        self._unfinished = await self._wait_until_quiet(deadline_s, QUIET_S if is_paused else 0.0)

    def report_unfinished(self) -> None:
        """Warn once if the stop cuts requests that the drain has given up on."""
        unfinished, self._unfinished = self._unfinished, set()
        if not unfinished:
            return
        # One request can appear both as a stream and as a socket with undelivered data.
        streams = sum(isinstance(work, _Stream) for work in unfinished)
        count = max(streams, len(unfinished) - streams)
        keys = {
            "move_drain_timeout"
            if work in self._lasting or not self.pause_timeout_s
            else "move_pause_timeout"
            for work in unfinished
        }
        noun = "request or connection" if count == 1 else "requests or connections"
        self._tools.report_forced_stop(
            f"The stop cut {count} {noun} that outlasted {' or '.join(sorted(keys))}"
        )

    async def end(self) -> None:
        """Accept new connections again."""
        self._lasting, self._unfinished, self._old_streams = set(), set(), []
        if self._may_be_paused:
            await self._table.delete()
            self._may_be_paused = False

    async def withdraw(self) -> None:
        """Delete the table that a killed agent left behind. Its pause has expired, so an error is ignored."""
        with suppress(OSError):
            if (
                await asyncio.to_thread(find_program, nftables.PROGRAM) is not None
                and await self._table.fingerprint()
            ):
                await self._table.delete()

    def _stage_timeout_s(self, timeout_ms: int) -> float:
        survives_move = self._parameters.self_balancing or self._parameters.pool.settings.forward != "proxy"
        return timeout_ms / 1_000 + MARGIN_S if timeout_ms and not survives_move else 0.0

    async def _wait_for_slow_requests(self) -> tuple[set[object], set[object]]:
        """Return the work that outlasted the whole first stage, such as WebSockets, and all slow work."""
        timeout_s = self._parameters.move_drain_timeout_ms / 1_000
        deadline_s = time.monotonic() + timeout_s
        lasting = slow = previous = (await self._in_flight())[0] if timeout_s else set()
        if slow:
            self._tools.log(f"serving for up to {timeout_s:g} s more, so that requests in flight can finish")
        while slow and (left_s := deadline_s - time.monotonic()) > 0:
            await asyncio.sleep(min(SLOW_REQUEST_S, left_s))
            current, _ = await self._in_flight()
            lasting, slow, previous = lasting & current, previous & current, current
        return lasting, slow

    async def _wait_until_quiet(self, deadline_s: float, quiet_s: float) -> set[object]:
        """Return the work in flight at the deadline, or once only lasting work has remained for `quiet_s`."""
        busy_at_s = time.monotonic()
        while True:
            current, is_known = await self._in_flight()
            if time.monotonic() >= deadline_s:
                return current
            if current - self._lasting or not is_known:
                busy_at_s = time.monotonic()
            elif time.monotonic() - busy_at_s >= quiet_s:
                return current
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _in_flight(self) -> tuple[set[object], bool]:
        """Identify HAProxy's streams and the responses that the kernel has not delivered yet.

        Also return whether the result is up to date. Just after a reload, old workers cannot be queried.
        """
        if not await asyncio.to_thread(send_queues, self._parameters.listen):
            return set(), True
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            listing = await self._proxy.execute("show sess")
        if (old := await self._proxy.execute_on_old_workers("show sess")) is not None:
            self._old_streams = old
        return await asyncio.to_thread(self._identify, [listing, *self._old_streams]), old is not None

    def _identify(self, listings: list[str]) -> set[object]:
        streams = (match.groups() for listing in listings for match in _STREAM.finditer(listing))
        return {
            *(_Stream(address, epoch) for address, frontend, epoch in streams if frontend == self._tools.tag),
            *(socket_id for socket_id, unsent in send_queues(self._parameters.listen).items() if unsent),
        }

    async def _pause(self, duration_s: float) -> bool:
        """Drop connection attempts for `duration_s`, and return whether that is possible on this node."""
        endpoints, rules = self._parameters.listen, list[str]()
        ports = nftables.render_set(endpoint.port for endpoint in endpoints)
        body = (
            f"set ports {{ type inet_service; timeout {round(duration_s * 1_000)}ms; elements = {ports}; }}\n"
        )
        for endpoint in endpoints:
            host = ip_address(endpoint.host)
            exact = f"{'ip' if host.version == 4 else 'ip6'} daddr {host}"
            target = f"meta nfproto ipv{host.version}" if host.is_unspecified else exact
            rules.append(
                f"{target} tcp dport {endpoint.port} tcp dport @ports tcp flags & (syn | ack) == syn drop"
            )
        self._may_be_paused = True
        try:
            await self._table.replace(
                body + nftables.render_chain("input", rules, "filter hook input priority 0")
            )
        except OSError as error:
            self._may_be_paused = False
            self._tools.log(f"cannot pause new connections with nftables, so the stop may cut some: {error}")
        return self._may_be_paused
