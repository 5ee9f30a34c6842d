"""Tests the core's external requests (arbiter, fencing, isolation check), each of which yields one event."""

import asyncio
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from agent.arbiters.contract import Record, Version
from agent.arbiters.documents import encode
from agent.aws.resolver import Resolver
from agent.config.schema.arbiter import DynamoDbParameters
from agent.config.toml.host_port import HostPort
from agent.core.effects import AskArbiter
from agent.core.enums import ArbiterOutcome
from agent.core.events import ArbiterAnswered, Event, FencingEnded, OutsideProbed
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import ArbiterRecord, Register
from agent.fencing.contract import FenceFailedError
from agent.fencing.levels import Level, Levels
from agent.runtime import external as module
from agent.runtime.external import ExternalRequests
from agent.runtime.platform import Platform
from agent.system.clock import boottime_ms
from tests.arbiters.fake import ScriptedArbiter, ScriptedStore, StoreFault
from tests.aws.test_resolver import HOST, FakeDns, wait_until
from tests.support.in_process_agent import read_config, write_config
from tests.support.waiting import on_loop

ME, OTHER, NAME = NodeId("a"), NodeId("b"), HierarchyId("app")
VOTE = ArbiterRecord(register=Register(hierarchy=NAME, term=3, owner=ME), term=3, candidate=ME)


class RecordingArbiter(ScriptedArbiter):
    """A scripted arbiter that records, for each write, the lease duration that it was opened with."""

    def __init__(self, store: ScriptedStore, lease_ms: int, writes: list[int]) -> None:
        super().__init__(store)
        self._lease_ms, self._writes = lease_ms, writes

    async def write(self, hierarchy: HierarchyId, record: Record, expected: Version | None) -> Version:
        self._writes.append(self._lease_ms)
        return await super().write(hierarchy, record, expected)


class ExternalHarness:
    """An `ExternalRequests` with scripted arbiters and a fake fence device, and a queue of its events."""

    def __init__(self, home: Path, monkeypatch: pytest.MonkeyPatch, arbiters: int = 1) -> None:
        self.stores = tuple(ScriptedStore() for _ in range(arbiters))
        self.store, self.events = self.stores[0], asyncio.Queue[Event](10)
        self.fence_fails = False
        self.config = read_config(write_config(home))
        # For each write, the lease duration of the arbiter client that was used.
        self.write_lease_ms = list[int]()
        monkeypatch.setattr(
            module,
            "_open_arbiters",
            lambda _platform, _config, ms: tuple(
                RecordingArbiter(store, ms, self.write_lease_ms) for store in self.stores
            ),
        )
        levels = Levels([Level(name="power", fence=self, tries=1)])
        monkeypatch.setattr(module, "open_levels", lambda *_: levels)
        self.external = ExternalRequests(ME, self.config, boottime_ms, self.events.put_nowait)

    async def fence(self, node: NodeId) -> str:
        if self.fence_fails:
            raise FenceFailedError("not permitted", "give the right")
        return f"{node} is stopped"

    async def next_event(self) -> Event:
        return await asyncio.wait_for(self.events.get(), 10)

    async def call_arbiter(
        self, write: ArbiterRecord | None, expected: str | None, request: int
    ) -> ArbiterAnswered:
        self.external.call_arbiter(AskArbiter(request, NAME, write, expected))
        answer = await self.next_event()
        assert isinstance(answer, ArbiterAnswered)
        assert answer.request == request
        return answer


@on_loop
async def test_arbiter_responses_are_converted_to_core_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = ExternalHarness(tmp_path, monkeypatch)
    await asked.external.warm_up()
    nothing = await asked.call_arbiter(None, None, 1)
    assert (nothing.outcome, nothing.record, nothing.version) == (ArbiterOutcome.OK, None, None)
    written = await asked.call_arbiter(VOTE, None, 2)
    assert (written.outcome, written.record) == (ArbiterOutcome.OK, VOTE)
    read = await asked.call_arbiter(None, None, 3)
    assert (read.record, read.version) == (VOTE, written.version)
    again = await asked.call_arbiter(VOTE, read.version, 4)
    assert again.version != read.version, "a renewal is seen by others, though it says the same"
    refused = await asked.call_arbiter(replace(VOTE, term=4, candidate=OTHER), read.version, 5)
    assert (refused.outcome, refused.record, refused.version) == (
        ArbiterOutcome.CONFLICT,
        VOTE,
        again.version,
    )
    await asked.external.close()


@on_loop
async def test_write_to_two_arbiters_succeeds_only_if_both_accept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = ExternalHarness(tmp_path, monkeypatch, arbiters=2)
    await asked.external.warm_up()
    written = await asked.call_arbiter(VOTE, None, 1)
    read = await asked.call_arbiter(None, None, 2)
    assert (written.record, read.record, read.version) == (VOTE, VOTE, written.version)
    held = await asked.stores[1].get(NAME)
    assert held is not None
    other = Record(register=VOTE.register, voted_for=OTHER, term=4, nonce="other")
    await asked.stores[1].put(NAME, encode(other), held[1])  # Written by a node that uses only this arbiter.
    refused = await asked.call_arbiter(VOTE, read.version, 3)
    assert refused.outcome is ArbiterOutcome.CONFLICT
    assert refused.record is not None
    assert (refused.record.candidate, refused.record.term, refused.record.is_whole) == (OTHER, 4, False)
    both = await asked.call_arbiter(replace(VOTE, term=5), refused.version, 4)
    assert (both.outcome, both.record) == (ArbiterOutcome.OK, replace(VOTE, term=5))
    await asked.external.close()


@on_loop
async def test_holder_of_extended_lease_uses_longer_arbiter_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first extended write keeps the short timeout, because the short lease is still in effect."""
    asked, version = ExternalHarness(tmp_path, monkeypatch), None
    await asked.external.warm_up()
    long = replace(VOTE, long=True)
    for request, wish in enumerate((VOTE, long, long, VOTE, long), start=1):
        version = (await asked.call_arbiter(wish, version, request)).version
    short_ms, long_ms = asked.config.cluster.heartbeat.dead_after_ms, asked.config.cluster.alone_ms
    assert asked.write_lease_ms == [short_ms, short_ms, long_ms, short_ms, short_ms]
    await asked.external.close()


@on_loop
async def test_arbiter_throttling_and_denial_have_distinct_outcomes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = ExternalHarness(tmp_path, monkeypatch)
    await asked.external.warm_up()
    asked.store.inject_fault("read", StoreFault.THROTTLED, None)
    assert (await asked.call_arbiter(None, None, 1)).outcome is ArbiterOutcome.UNANSWERED
    asked.store.clear_faults()
    asked.store.inject_fault("read", StoreFault.DENIED, None)
    refused = await asked.call_arbiter(None, None, 2)
    assert refused.outcome is ArbiterOutcome.REFUSED
    assert refused.why
    await asked.external.close()


@on_loop
async def test_first_arbiter_request_waits_for_warm_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = ExternalHarness(tmp_path, monkeypatch)
    asked.external.call_arbiter(AskArbiter(1, NAME, None, None))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asked.events.get(), 0.05)
    await asked.external.warm_up()
    assert isinstance(await asked.next_event(), ArbiterAnswered)
    await asked.external.close()


@on_loop
async def test_fencing_success_and_failure_are_reported_as_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = ExternalHarness(tmp_path, monkeypatch)
    asked.external.fence(OTHER)
    ended = await asked.next_event()
    assert isinstance(ended, FencingEnded)
    assert (ended.node, ended.fenced, ended.text) == (OTHER, True, "b was fenced by power: b is stopped")
    asked.fence_fails = True
    asked.external.fence(OTHER)
    ended = await asked.next_event()
    assert isinstance(ended, FencingEnded)
    assert not ended.fenced
    assert ended.text == "could not fence b: power: not permitted (give the right)"
    await asked.external.close()


@on_loop
async def test_isolation_probe_counts_successful_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = ExternalHarness(tmp_path, monkeypatch)
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # Bound but not listening.
        ports = (listener.getsockname()[1], silent.getsockname()[1])
        addresses = tuple(HostPort("127.0.0.1", port) for port in ports)
        asked.external.update_config(replace(asked.config, isolation_check=addresses))
        asked.external.probe()
        probed = await asked.next_event()
    assert isinstance(probed, OutsideProbed)
    assert (probed.reached, probed.asked) == (1, 2)
    await asked.external.close()


@pytest.mark.slow
@on_loop
async def test_isolation_probe_uses_cached_addresses_while_dns_is_dead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked, dns, resolver = ExternalHarness(tmp_path, monkeypatch), FakeDns(), Resolver()
    dns.addresses = ["127.0.0.2", "127.0.0.1"]  # Only the second address accepts connections.
    monkeypatch.setattr(socket, "getaddrinfo", dns)
    monkeypatch.setattr(module, "RESOLVER", resolver)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        addresses = tuple(HostPort(host, listener.getsockname()[1]) for host in (HOST, "unknown.test"))
        asked.external.update_config(replace(asked.config, isolation_check=addresses))
        await asyncio.to_thread(wait_until, lambda: dns.lookups == len(addresses))
        await resolver.await_addresses(HOST)
        dns.alive.clear()
        try:
            asked.external.probe()
            probed = await asked.next_event()
        finally:
            dns.alive.set()
    assert isinstance(probed, OutsideProbed)
    assert (probed.reached, probed.asked) == (1, 2)
    await asked.external.close()


@on_loop
async def test_only_clients_of_normal_lease_keep_idle_connection(tmp_path: Path) -> None:
    config, kept = read_config(write_config(tmp_path)), list[bool]()
    config = replace(config, arbiter=DynamoDbParameters(table="votes"))

    def open_arbiter(*_: object, keep_connected: bool, **__: object) -> ScriptedArbiter:
        kept.append(keep_connected)
        return ScriptedArbiter(ScriptedStore())

    platform = Platform(open_arbiter=open_arbiter)
    await ExternalRequests(ME, config, boottime_ms, lambda _event: None, platform=platform).close()
    assert kept == [True, False]


@on_loop
async def test_unexpected_error_still_ends_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_arguments: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(ExternalHarness, "fence", fail)
    monkeypatch.setattr(RecordingArbiter, "read", fail)
    harness = ExternalHarness(tmp_path, monkeypatch)
    await harness.external.warm_up()
    harness.external.fence(OTHER)
    ended = await harness.next_event()
    assert isinstance(ended, FencingEnded)
    assert not ended.fenced
    assert (await harness.call_arbiter(None, None, 1)).outcome is ArbiterOutcome.UNANSWERED
    await harness.external.close()
