"""A harness that runs real `Comm` instances on the loopback addresses 127.<10 + path>.0.<node>, all on one
free port.
"""

import asyncio
import contextlib
import functools
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from dataclasses import replace
from ipaddress import IPv4Address

from agent.comm.comm import Comm
from agent.comm.keys import KEY_BYTES, Keyring
from agent.comm.wire import KIND_OFFSET, FrameKind
from agent.config.model import PathAddresses
from agent.core.enums import Phase, ResourceState
from agent.core.events import Event, HeartbeatHeard
from agent.core.ids import HierarchyId, Instant, NodeId, PathId, RequestId, Tag, later
from agent.core.messages import Forward, HierarchyReport, Register, Report, ResourceReport, TakeOutOfService
from agent.core.model import Heartbeat
from tests.support.ports import free_port

A, B, C = NodeId("db-01"), NodeId("db-02"), NodeId("db-03")
ENI_0, ENI_1 = PathId("eni-0"), PathId("eni-1")
KEYRING = Keyring([bytes(range(KEY_BYTES))])
OTHER_KEYRING = Keyring([bytes(reversed(range(KEY_BYTES)))])
HEARTBEAT = Heartbeat(interval_ms=50, dead_after_ms=10_000)  # A busy host may stall a test for seconds.
# Peers reply immediately to a new incarnation. After that, the only traffic is what the test sends.
QUIET = Heartbeat(interval_ms=3_600_000, dead_after_ms=36_000_000)
MEDIUM_DEAD_AFTER = Heartbeat(
    interval_ms=50, dead_after_ms=4_000
)  # A message is retried after half of `dead_after`.
SHORT_DEAD_AFTER = Heartbeat(
    interval_ms=50, dead_after_ms=1_000
)  # For tests that wait for `dead_after` to expire.
FORWARD = Forward(request=RequestId("r1"), command=TakeOutOfService(hierarchy=HierarchyId("garoon")))


def clock_ms() -> Instant:
    return Instant(time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000)


class StallFreeClock:
    """A clock that advances by at most one heartbeat interval per reading.

    A stall of the test process therefore does not look like a silent peer.
    """

    def __init__(self) -> None:
        self._at = self._read_at = clock_ms()

    def __call__(self) -> Instant:
        before, self._read_at = self._read_at, clock_ms()
        self._at = later(self._at, min(self._read_at - before, SHORT_DEAD_AFTER.interval_ms))
        return self._at


def on_loop(test: Callable[[], Coroutine[None, None, None]]) -> Callable[[], None]:
    """Decorate a coroutine test so that it runs in a new event loop with a timeout of 30 seconds."""

    @functools.wraps(test)
    def run() -> None:
        asyncio.run(asyncio.wait_for(test(), 30))

    del run.__dict__["__wrapped__"]  # Otherwise, pytest would detect the wrapped coroutine.
    return run


def report(revision: int, resources: int = 5) -> Report:
    """Return a node report with `resources` resources, each of which takes about 90 bytes when encoded."""
    return Report(
        revision=revision,
        hierarchies=(
            HierarchyReport(
                register=Register(hierarchy=HierarchyId("garoon"), term=3, owner=A),
                phase=Phase.RUNNING,
                probed=True,
                eligible=True,
                resources=tuple(
                    ResourceReport(tag=Tag(f"resource-{i}"), state=ResourceState.ISP, why="x" * 40)
                    for i in range(resources)
                ),
            ),
        ),
    )


def address(node: NodeId, path: PathId) -> str:
    return f"127.{int(path[-1]) + 10}.0.{int(node[-1])}"


def two_paths(port: int, nodes: Iterable[NodeId] = (A, B)) -> list[PathAddresses]:
    return [
        PathAddresses(
            name=path,
            priority=priority,
            port=port,
            addresses={node: IPv4Address(address(node, path)) for node in nodes},
        )
        for priority, path in enumerate((ENI_0, ENI_1), start=1)
    ]


class Agent:
    """A real `Comm` and a list of the events that it has emitted."""

    def __init__(
        self,
        me: NodeId,
        paths: list[PathAddresses],
        keyring: Keyring = KEYRING,
        heartbeat: Heartbeat = HEARTBEAT,
        *,
        clock: Callable[[], Instant] = clock_ms,
    ) -> None:
        self.paths, self.events = paths, list[Event]()
        self.comm = Comm(
            me,
            paths,
            keyring,
            heartbeat=heartbeat,
            config_digest="digest",
            version="0.1.0",
            build=7,
            clock_ms=clock,
            on_event=self.events.append,
        )

    def received[E](self, kind: type[E]) -> list[E]:
        """Return the emitted events of type `kind`, omitting heartbeats that do not prove that the peer is
        alive.
        """
        return [
            event
            for event in self.events
            if isinstance(event, kind) and getattr(event, "answers", True) is not None
        ]

    def unaccepted_heartbeats(self) -> list[HeartbeatHeard]:
        """Return the heartbeats that did not prove that the peer is alive, but whose challenges this agent
        may echo.
        """
        return [event for event in self.events if isinstance(event, HeartbeatHeard) and event.answers is None]

    def dropped(self, reason: str) -> int:
        return self.comm.counters().dropped.get(reason, 0)


@contextlib.asynccontextmanager
async def running(*agents: Agent) -> AsyncIterator[None]:
    """Run the agents' `Comm` tasks for the duration of the `async with` block. A crash of any task fails the
    test.
    """
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(agent.comm.run()) for agent in agents]
        yield
        for task in tasks:
            task.cancel()


def redirected(paths: list[PathAddresses], path: PathId, node: NodeId, to: str) -> list[PathAddresses]:
    """Return a copy of `paths` in which `node` has the address `to` on `path`."""
    return [
        replace(entry, addresses={**entry.addresses, node: IPv4Address(to)}) if entry.name == path else entry
        for entry in paths
    ]


class Relay(asyncio.DatagramProtocol):
    """A UDP relay on a comm path that records every datagram and forwards it unless `cut` is set."""

    def __init__(self, to: tuple[str, int]) -> None:
        self.cut = False
        self.kinds = set(FrameKind)  # The kinds of frames that are forwarded.
        self.captured: list[bytes] = []
        self._to = to

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.DatagramTransport)
        self._transport = transport

    def datagram_received(self, data: bytes, _address: object) -> None:
        self.captured.append(data)
        if not self.cut and data[KIND_OFFSET] in self.kinds:
            self._transport.sendto(data, self._to)


@contextlib.asynccontextmanager
async def relaying(at: str, to: str, port: int) -> AsyncIterator[Relay]:
    """Run a UDP relay that listens on the address `at` and forwards to the address `to`."""
    loop = asyncio.get_running_loop()
    transport, relay = await loop.create_datagram_endpoint(lambda: Relay((to, port)), local_addr=(at, port))
    try:
        yield relay
    finally:
        transport.close()


def pair(heartbeat: Heartbeat = HEARTBEAT) -> tuple[Agent, Agent]:
    paths = two_paths(free_port())
    return Agent(A, paths, heartbeat=heartbeat), Agent(B, paths, heartbeat=heartbeat)


def live_paths(agent: Agent) -> set[PathId]:
    return {event.path for event in agent.received(HeartbeatHeard)}
