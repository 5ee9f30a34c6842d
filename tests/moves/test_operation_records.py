"""Tests the replication of the records of guided operations, and the commands that they refuse."""

import asyncio
from contextlib import ExitStack, asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from agent.api.guest_view import filter_report
from agent.api.reports.operation_record import REQUESTER, OperationRecord, Reformat, move_journal_path
from agent.core.effects import Answer
from agent.core.enums import PeerStanding
from agent.core.messages import (
    AskKit,
    BringInService,
    Maintain,
    Maintenance,
    Recover,
    Register,
    Restart,
    TakeOutOfService,
    TrustReplica,
)
from agent.moves.operations.gate import OperationGate
from agent.moves.operations.operation_lock import Holder, hold_lock
from agent.moves.operations.records import OperationRecords
from tests.support.virtual_cluster import cluster_toml, simulate
from tests.support.waiting import on_loop, until

RECORD = OperationRecord(hierarchy="app", id="1", kind="restore", node="", user="root", command="kage")


@pytest.fixture
def begin():
    async def begin(host, **fields):
        record = replace(RECORD, id=host.name, **fields)
        locks.enter_context(hold_lock(host.runtime_dir, [record.hierarchy], Holder(id=record.id)))
        return await host.call(host.agent.operations.records.put(record))

    with ExitStack() as locks:
        yield begin


@pytest.mark.slow
def test_at_most_one_of_two_simultaneous_runs_begins_unless_their_hierarchies_differ(begin):
    async def scenario(cluster):
        await cluster.start(cluster_toml())
        refusals = await asyncio.gather(begin(cluster["a"]), begin(cluster["b"]))
        assert len(cluster["a"].status().operations) == refusals.count("") <= 1
        assert not any(await asyncio.gather(*(begin(cluster[node], hierarchy=node) for node in "ab")))

    simulate(scenario)


@pytest.mark.slow
def test_failover_ignores_the_record_and_a_run_on_the_new_owner_replaces_it(begin):
    async def scenario(cluster):
        await cluster.start(cluster_toml())
        assert await begin(cluster["a"]) == ""
        for command in (
            TrustReplica(hierarchy="app", node="b", first=False),
            AskKit(hierarchy="app", tag="app-db", node="a", verb="create"),
        ):
            assert "is running on a" in (await cluster["b"].call(cluster["b"].agent.command(command))).text
        cluster["a"].power_off()
        await cluster.settle()
        assert await begin(cluster["b"]) == ""
        cluster["a"].boot()
        await asyncio.sleep(5)
        assert [record.node for record in cluster["a"].status().operations] == ["b"]

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("announced", "owner"), [(False, "a"), (True, "b")])
def test_record_postpones_an_evacuation_unless_an_aws_event_is_due(begin, announced, owner):
    async def scenario(cluster):
        await cluster.start(cluster_toml())
        host = cluster["a"]
        assert await begin(host) == ""
        record = Maintenance(node="a", since_ms=0, until_ms=2**50, moves=True, announced=announced)
        assert (await host.call(host.agent.command(Maintain(word=record)))).accepted
        await asyncio.sleep(10)
        assert host.status().hierarchies[0].owner == owner

    simulate(scenario)


@pytest.mark.slow
def test_owner_that_is_cut_off_from_its_targets_hands_over_despite_a_record(begin, monkeypatch):
    async def scenario(cluster):
        await cluster.start(cluster_toml())
        assert await begin(cluster["a"]) == ""
        monkeypatch.setattr(
            "agent.core.policy.moves.reachability.handover_target",
            lambda context, *_: "b" if context.state.me == "a" else None,
        )
        await asyncio.sleep(10)
        assert cluster["a"].status().hierarchies[0].owner == "b"

    simulate(scenario)


def test_guest_does_not_see_the_url_in_a_command():
    assert b"secret" not in filter_report(b'{"command": "kage protect app --check http://:80/?secret"}')


DEFINITION = '[hierarchy.app]\nnodes = ["a", "b"]\n[hierarchy.app.resource.unit]\nkit = "systemd"\n'
RUNNING = replace(RECORD, node="a")
INTERRUPTED = replace(RUNNING, state="interrupted")
PINNED = replace(INTERRUPTED, kind="protect", is_pinned=True)
ADDING = replace(RUNNING, kind="add-directory")
# An addition that was interrupted during its first copy, and one that was interrupted during its downtime.
COPYING = replace(PINNED, kind="add-directory", confined=("unit",))
WITHHOLDING = replace(COPYING, withheld=("unit",), awaited=("new-mount",))


class Node:
    """The records and the gate of the node b. At first, its peers are alive, and a owns the hierarchy."""

    def __init__(self, home):
        self.home = home
        self.register = Register(hierarchy="app", owner="a")
        self.peers = dict.fromkeys("ac", PeerStanding.ALIVE)
        self.silent = set()
        self.remote = []  # The records that the peers send.
        cluster = SimpleNamespace(
            register=lambda _name: self.register,
            owner_of=lambda _name: self.register.owner,
            peer_status=self.peers.get,
            alive_peers=lambda: [peer for peer, status in self.peers.items() if status is PeerStanding.ALIVE],
            describe_unsupported_peer=lambda: "",
            incarnation_of=lambda _peer: 1,
        )
        config = SimpleNamespace(text=DEFINITION, resources={"unit": None}, cluster=Mock(nodes=tuple("abc")))
        rpc = Mock(call_all=self.call_all)
        self.records = OperationRecords(
            "b", cluster, lambda: config, rpc=rpc, state_dir=home, runtime_dir=home
        )
        self.gate = OperationGate(self.records, cluster, lambda: config)

    async def call_all(self, peers, *_arguments, **_options):
        replies = {peer: self.remote for peer in peers if peer not in self.silent}
        return replies, dict.fromkeys(self.silent.intersection(peers))

    async def receive(self, *records):
        self.remote = list(records)
        await self.records.synchronize()

    async def submit(self, command, *, is_accepted=True):
        """Return the command that reaches the core, or None if the gate refuses it."""
        execute = AsyncMock(return_value=Answer("", accepted=is_accepted, text=""))
        answer = await self.gate.submit(command, execute)
        assert answer.accepted == (is_accepted and execute.called)
        return execute.call_args.args[0] if execute.called else None


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _descriptor: None)
    return Node(tmp_path)


def ask_kit(verb):
    return AskKit(hierarchy="app", tag="unit", node=None, verb=verb)


COMMANDS = {
    "maintain": Maintain(word=Maintenance(hierarchy="app", until_ms=1)),
    "maintain-stopped": Maintain(word=Maintenance(hierarchy="app", until_ms=1, stops=True)),
    "start": BringInService(hierarchy="app"),
    "move": BringInService(hierarchy="app", node="b"),
    "stop": TakeOutOfService(hierarchy="app"),
    "restart": Restart(hierarchy="app"),
    "recover": Recover(hierarchy="app", tag="unit"),
    "trust": TrustReplica(hierarchy="app", node="b", first=False),
    "erase": ask_kit("create"),
    "start-resource": ask_kit("start"),
    "stop-resource": ask_kit("stop"),
    "pause-mirror": ask_kit("pause"),
}
HARMLESS = {"recover", "pause-mirror"}


@pytest.mark.parametrize(
    ("record", "refused"),
    [
        (RUNNING, COMMANDS.keys() - HARMLESS - {"maintain"}),
        (ADDING, COMMANDS.keys() - HARMLESS),
        (INTERRUPTED, set()),
        (PINNED, {"move", "restart", "trust", "erase"}),
        (COPYING, {"move", "trust", "erase"}),
        (replace(WITHHOLDING, awaited=("unit",)), {"move", "restart", "trust", "erase"}),
        (WITHHOLDING, COMMANDS.keys() - HARMLESS - {"stop", "stop-resource"}),
        (replace(RUNNING, hierarchy="web"), set()),
        (replace(RUNNING, state="done"), set()),
    ],
    ids=[
        "running",
        "adding",
        "interrupted",
        "pinned",
        "copying",
        "committed",
        "withholding",
        "other",
        "done",
    ],
)
@on_loop
async def test_record_refuses_exactly_the_commands_that_conflict_with_it(node, record, refused):
    await node.receive(record)
    assert {name for name, command in COMMANDS.items() if not await node.submit(command)} == refused


@on_loop
async def test_operation_is_not_hindered_by_its_own_record_until_it_is_abandoned(node):
    await node.receive(RUNNING)
    REQUESTER.set(RUNNING.id)
    proposed = SimpleNamespace(text="")
    assert all([await node.submit(command) for command in COMMANDS.values()])
    assert await node.gate.check_change(proposed) == ""
    await node.records.abandon([RUNNING])
    assert await node.gate.check_change(proposed) == "the operation has been abandoned"


@pytest.mark.parametrize(
    ("record", "refused"),
    [(RUNNING, {"setting", "nodes", "resources"}), (INTERRUPTED, set()), (PINNED, {"resources"})],
    ids=["running", "interrupted", "pinned"],
)
@on_loop
async def test_interruption_allows_a_repair_but_no_other_resources_while_data_is_moving(
    node, record, refused
):
    texts = {
        "setting": DEFINITION + 'check_interval = "7s"',
        "nodes": DEFINITION.replace(', "b"', ""),
        "resources": DEFINITION + "[hierarchy.app.resource.mount]",
        "other hierarchy": DEFINITION + "[hierarchy.web]",
    }
    await node.receive(record)
    reasons = {name: await node.gate.check_change(SimpleNamespace(text=text)) for name, text in texts.items()}
    assert reasons == {name: record.refusal if name in refused else "" for name in texts}


@pytest.mark.parametrize(
    ("record", "needed"),
    [(RUNNING, ["a"]), (PINNED, ["a"]), (INTERRUPTED, [])],
    ids=["running", "pinned", "interrupted"],
)
@on_loop
async def test_record_prevents_the_departure_only_of_the_node_that_it_needs(node, record, needed):
    await node.receive(record)
    assert [name for name in "abc" if node.gate.check_departure(name)] == needed


@pytest.mark.parametrize(
    ("record", "owner", "status", "may_move"),
    [
        (PINNED, "a", PeerStanding.ALIVE, False),
        (PINNED, "a", PeerStanding.LOST, True),
        (PINNED, "c", PeerStanding.ALIVE, True),
        (WITHHOLDING, "a", PeerStanding.LOST, False),
    ],
)
@on_loop
async def test_pinned_hierarchy_may_move_after_a_loss_of_its_owner_unless_it_lacks_data(
    node, record, owner, status, may_move
):
    await node.receive(record)
    node.register = Register(hierarchy="app", owner=owner)
    node.peers["a"] = status
    assert bool(await node.submit(COMMANDS["move"])) == may_move
    assert node.gate.check_move("app") == ("" if may_move else record.refusal)


@pytest.mark.parametrize(
    ("record", "in_sync", "status", "is_bound"),
    [
        (COPYING, ("a", "b"), PeerStanding.ALIVE, True),
        (COPYING, (), PeerStanding.ALIVE, True),
        (COPYING, ("b",), PeerStanding.ALIVE, False),
        (COPYING, ("a", "b"), PeerStanding.LOST, False),
        (replace(COPYING, is_pinned=False), ("a", "b"), PeerStanding.ALIVE, False),
        (PINNED, ("a", "b"), PeerStanding.ALIVE, False),
    ],
    ids=["in sync", "no replica", "outdated", "lost", "nothing was copied", "no addition"],
)
@on_loop
async def test_stopped_hierarchy_starts_beside_its_local_directory_if_that_node_can_run_it(
    node, record, in_sync, status, is_bound
):
    await node.receive(record)
    node.register = Register(hierarchy="app", in_sync=in_sync)
    node.peers["a"] = status
    assert (await node.submit(COMMANDS["start"])).node == ("a" if is_bound else None)
    assert await node.submit(COMMANDS["move"]) == (None if is_bound else COMMANDS["move"])


@pytest.mark.parametrize(
    ("record", "may_start"),
    [
        (COPYING, False),
        (replace(COPYING, node="b"), True),
        (replace(WITHHOLDING, node="b"), False),
        (replace(WITHHOLDING, awaited=("unit",)), True),
        (replace(INTERRUPTED, reformat=Reformat(backup="1", blocked=("unit",))), False),
    ],
    ids=["confined elsewhere", "confined here", "withheld", "committed", "reformatting"],
)
@on_loop
async def test_resource_starts_only_where_it_has_all_of_its_data(node, record, may_start):
    await node.receive(record)
    assert (node.gate.check_start("unit") == "") == may_start
    assert node.gate.check_start("unrelated") == ""


@pytest.mark.parametrize(
    ("kind", "command", "is_accepted", "stays"),
    [
        ("unprotect", "start", True, False),
        ("unprotect", "start", False, True),
        ("unprotect", "stop", True, True),
        ("restore", "start", True, True),
    ],
)
@on_loop
async def test_only_an_accepted_start_ends_an_interrupted_unprotect(node, kind, command, is_accepted, stays):
    await node.receive(record := replace(INTERRUPTED, kind=kind))
    assert await node.submit(COMMANDS[command], is_accepted=is_accepted)
    assert node.records.list_open() == [record] * stays


@on_loop
async def test_abandoned_run_is_stopped_at_its_next_update(node):
    with hold_lock(node.home, ["app"], Holder(id=RECORD.id)):
        assert await node.records.put(RECORD) == await node.records.put(replace(RECORD, is_pinned=True)) == ""
        await node.records.abandon(node.records.list_open())
        assert await node.records.put(RECORD) == "the operation has been abandoned"
        assert node.records.list_open() == []


@on_loop
async def test_refused_run_leaves_the_record_of_an_interrupted_one_on_its_node_intact(node):
    await node.receive(unfinished := replace(WITHHOLDING, node="b"))
    with hold_lock(node.home, ["app"], Holder(id="2")):
        assert await node.records.put(replace(RECORD, id="2")) == unfinished.refusal
    assert node.records.list_open() == [unfinished]


@on_loop
async def test_run_needs_the_confirmation_of_each_live_peer(node):
    node.silent.add("c")
    with hold_lock(node.home, ["app"], Holder(id=RECORD.id)):
        refusal = await node.records.put(RECORD)
    assert refusal == "c did not confirm the record of the operation"
    assert not node.records.list_open()


@pytest.mark.parametrize(
    ("fields", "has_journal", "is_pinned"),
    [
        ({"is_pinned": True}, True, True),
        ({"is_pinned": True}, False, False),
        ({"is_pinned": True, "withheld": ("unit",)}, False, True),
        ({"is_pinned": True, "confined": ("unit",)}, False, True),
        ({}, True, False),
    ],
)
@on_loop
async def test_killed_run_stays_pinned_only_while_its_data_is_on_its_way(
    node, fields, has_journal, is_pinned
):
    if has_journal:
        (journal := move_journal_path(node.home, "app")).parent.mkdir()
        journal.touch()
    with hold_lock(node.home, ["app"], Holder(id=RECORD.id)):
        assert await node.records.put(replace(RECORD, **fields)) == ""
        assert [record.state for record in node.records.list_open()] == ["running"]
    await node.records.synchronize()
    (record,) = node.records.list_open()
    assert (record.state, record.is_pinned) == ("interrupted", is_pinned)


@on_loop
async def test_repetition_replaces_the_record_of_its_interrupted_run(node):
    await node.receive(replace(WITHHOLDING, node="b"))
    with hold_lock(node.home, ["app"], Holder(id="2")):
        assert await node.records.put(replace(ADDING, id="2")) == ""
    assert [record.id for record in node.records.list_open()] == ["2"]


@on_loop
async def test_only_ended_records_are_dropped_at_the_limit(node, monkeypatch):
    monkeypatch.setattr("agent.moves.operations.records.MAX_ENDED", 1)
    ended = [replace(RECORD, hierarchy=f"old-{n}", node="b", state="done", number=n) for n in (1, 2)]
    await node.receive(WITHHOLDING, *ended)
    assert node.records.list_open() == [WITHHOLDING]
    assert [node.records.find_own(record.hierarchy) for record in ended] == [None, ended[1]]


@asynccontextmanager
async def polling(node, monkeypatch):
    """Poll without a delay, with peers that accept all records. Yield the peers called in each exchange."""

    async def call_all(peers, _method, records, **_options):
        exchanges.append(peers)
        return dict.fromkeys(peers, records), {}

    exchanges = []
    monkeypatch.setattr("agent.moves.operations.records.POLL_INTERVAL_S", 0)
    node.records._rpc.call_all = call_all
    task = asyncio.create_task(node.records.run())
    try:
        yield exchanges
    finally:
        task.cancel()


@on_loop
async def test_open_record_is_watched_for_a_kill_without_calls_to_informed_peers(node, monkeypatch):
    async with polling(node, monkeypatch) as exchanges:
        with hold_lock(node.home, ["app"], Holder(id=RECORD.id)):
            assert await node.records.put(RECORD) == ""
            exchanges.clear()
            await until(lambda: len(exchanges) > 2)
            assert exchanges[-1] == []
        await until(lambda: [record.state for record in node.records.list_open()] == ["interrupted"])


@on_loop
async def test_peer_that_missed_the_end_of_a_record_is_informed_when_it_returns(node, monkeypatch):
    node.peers["c"] = PeerStanding.LOST
    async with polling(node, monkeypatch) as exchanges:
        await node.records.abandon([RUNNING])
        await until(lambda: len(exchanges) > 3)
        assert not any("c" in peers for peers in exchanges)
        node.peers["c"] = PeerStanding.ALIVE
        await until(lambda: ["c"] in exchanges)
