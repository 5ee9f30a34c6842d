"""Detects comm paths that carry heartbeats but drop large packets or TCP, and raises an alarm for each fault.

Invariants:
- A failed probe counts only if heartbeats still arrive on the path after it. A path that is down has an event
  of its own.
- An alarm needs `CONFIRMATIONS` consecutive failures, and ends only with a successful probe or when the
  probed port is no longer configured.
- No failover decision depends on a probe.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

from agent.comm.comm import Comm
from agent.config.model import Config
from agent.core.effects import Kind
from agent.core.ids import NodeId, PathId
from agent.core.text.phrases import Phrase, message
from agent.notify.conditions import Conditions

INITIAL_DELAY_S = 10.0
INTERVAL_S = 60.0
RECHECK_S = 5.0  # The interval while any probe fails, and the shortest one.
PROBE_TIMEOUT_S = 2.5  # Long enough for one retransmitted SYN.
CONFIRMATIONS = 3


class _Target(NamedTuple):
    """The subject of one probe: a TCP port of a peer on a comm path, or large packets if `port` is None."""

    peer: NodeId
    path: PathId
    port: int | None
    mirror: str = ""  # The tag of the mirror that uses the port.

    @property
    def subject(self) -> str:
        return f"{self.peer}/{self.path}/{self.port or 'mtu'}"


class PathMonitor:
    """Probes every comm path to every peer periodically, and after a message could not be sent over TCP."""

    def __init__(self, comm: Comm, get_config: Callable[[], Config], conditions: Conditions) -> None:
        self._comm, self._get_config, self._conditions = comm, get_config, conditions
        self._failures = dict[_Target, int]()

    async def run(self) -> None:
        """Probe the comm paths until cancelled."""
        await asyncio.sleep(INITIAL_DELAY_S)
        while True:
            self._comm.tcp_failed.clear()
            await self.check()
            await asyncio.sleep(RECHECK_S)
            if not self._failures:
                with suppress(TimeoutError):
                    async with asyncio.timeout(INTERVAL_S - RECHECK_S):
                        await self._comm.tcp_failed.wait()

    async def check(self) -> None:
        """Probe all targets once, and raise or end their alarms."""
        targets = list(self._targets())
        self._conditions.retain(Kind.PATH_IMPAIRED, {target.subject for target in targets})
        previous, self._failures = self._failures, {}
        async with asyncio.TaskGroup() as group:
            for target in targets:
                if self._comm.last_heartbeat_at(target.peer, target.path) is not None:
                    group.create_task(self._check_target(target, previous.get(target, 0)))

    def _targets(self) -> Iterator[_Target]:
        config, me = self._get_config(), self._comm.me
        mirrors = config.mirror_ports()
        for path in config.paths:
            for peer in path.addresses if me in path.addresses else ():
                if peer == me:
                    continue
                yield _Target(peer, path.name, None)
                yield _Target(peer, path.name, path.port)
                for tag, (port, nodes) in mirrors.items():
                    if {me, peer} <= nodes:
                        yield _Target(peer, path.name, port, tag)

    async def _check_target(self, target: _Target, failures: int) -> None:
        works, fault = await self._probe(target)
        if works is None:
            return
        if works:
            self._conditions.clear(Kind.PATH_IMPAIRED, target.subject, _describe_recovery(target))
            return
        before = self._comm.last_heartbeat_at(target.peer, target.path)
        await asyncio.sleep(2 * self._get_config().cluster.heartbeat.interval_ms / 1_000)
        if self._comm.last_heartbeat_at(target.peer, target.path) in {None, before}:
            return
        self._failures[target] = failures + 1
        if failures + 1 >= CONFIRMATIONS:
            self._conditions.set(Kind.PATH_IMPAIRED, target.subject, fault)

    async def _probe(self, target: _Target) -> tuple[bool | None, Phrase]:
        """Probe one target. Return whether it works (None if unknown), and the alarm text for a failure."""
        peer, path, port, mirror = target
        if port is None:
            size = await self._comm.find_dropped_size(peer, path, PROBE_TIMEOUT_S)
            text = message("path-drops-large", path=path, peer=peer, size=size or 0)
            return None if size is None else not size, text
        works = await self._comm.probe_tcp(peer, path, port, PROBE_TIMEOUT_S)
        if mirror:
            return works, message("path-drops-mirror", path=path, peer=peer, port=port, tag=mirror)
        return works, message("path-drops-tcp", path=path, peer=peer, port=port)


def _describe_recovery(target: _Target) -> Phrase:
    if target.port is None:
        return message("path-carries-large", path=target.path, peer=target.peer)
    return message("path-carries-tcp", path=target.path, peer=target.peer, port=target.port)
