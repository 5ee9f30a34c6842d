"""Tests the record of when a node served clients, and of its failed trials, with running agents."""

import asyncio
import json
import os
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from agent.api.reports.service_view import ServiceView
from agent.core.enums import ReadinessState
from agent.core.messages import BringInService
from agent.moves.client_paths import monitor
from agent.moves.move_targets import CHECK_START
from agent.readiness import checker as readiness
from agent.readiness import service_records
from agent.services.drills import cleanup as drill_cleanup
from agent.services.drills.runner import DrillOptions
from recovery_kits.contract import Check
from tests.executor.test_health_checks import health_check, web_config
from tests.moves.test_client_paths import fast_probes_of_top_resource, until_paths  # noqa: F401
from tests.support.health_server import health_server
from tests.support.in_process_agent import ME, NAME, PEER, make_backend, write_config
from tests.support.in_process_pair import running_node, running_pair, until_b_stands_by
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def fast_readiness(monkeypatch):
    monkeypatch.setattr(readiness, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(readiness, "REQUEST_INTERVAL_S", 0)


@pytest.fixture
def blocked(monkeypatch):
    """Provide the set of nodes whose probes get no answer. With "a", it is a firewall on b."""
    nodes = set()

    async def probe(node):
        return Check.failed("timed out") if node in nodes else Check.ok()

    monkeypatch.setattr(monitor, "build_probe", lambda _, tools: lambda: probe(tools.node))
    return nodes


@asynccontextmanager
async def probed_pair(home):
    async with (
        health_server() as local,
        running_pair(home, web_config(home, settings=health_check(local))) as pair,
    ):
        await until_b_stands_by(pair[0])
        for node in pair:
            await until_paths(node, a="ok", b="ok")
        yield pair


def seen_by(node, name):
    return make_backend(node.agent).reports.status().hierarchies[0].nodes[name]


async def move(node, target):
    await until(lambda: seen_by(node, target).eligible)
    assert (await node.agent.command(BringInService(hierarchy=NAME, node=target))).accepted
    await until(lambda: seen_by(node, target).phase == "running")


async def standby_of(node):
    (view,) = await make_backend(node.agent).reports.ready()
    return view.standbys[0]


def stored(home, node):
    path = home / node / "state" / service_records.FILE_NAME
    return json.loads(path.read_text())[NAME] if path.exists() else {}


@on_loop
async def test_failed_trial_makes_standby_not_ready_until_it_passes_one(tmp_path, blocked):
    async with probed_pair(tmp_path) as (a, b):
        assert (await standby_of(a)).service == ServiceView()
        blocked.add(ME)
        await move(a, PEER)
        await until_paths(b, a="failed", b="ok")
        await move(a, ME)
        blocked.clear()
        standby = await standby_of(a)
        assert (standby.ready, [item.about for item in standby.shortfalls]) == (False, ["trial"])
        assert standby.service == ServiceView(), "a failed trial is no service"
        await until(lambda: a.node_context.peer_report(PEER, NAME).ready is ReadinessState.NOT_READY)
        assert "did not answer a" in (await a.agent.rpc.call(PEER, CHECK_START, NAME))[0]

        await move(a, PEER)
        await until_paths(b, a="ok", b="ok")
        assert b.agent.readiness.service.has_passed(NAME), "the next step may end the trial"
        await move(a, ME)
        standby = await standby_of(a)
        assert (standby.shortfalls, bool(standby.service.served_time)) == ([], True)
        await until(lambda: seen_by(a, PEER).service.served_time)


@on_loop
async def test_service_that_a_crash_has_ended_lasts_until_the_last_write_of_that_agent(tmp_path):
    state = tmp_path / "b" / "state"
    (state / "journal").mkdir(parents=True)
    (state / "journal" / "journal-0.jsonl").touch()
    os.utime(state / "journal" / "journal-0.jsonl", (1_250, 1_250))
    (state / service_records.FILE_NAME).write_text(
        json.dumps({NAME: {"served_time": 1_000, "was_serving": True}})
    )
    async with running_node(tmp_path / "b", PEER, web_config(tmp_path)) as b:
        await until(lambda: b.agent.readiness.service.view(NAME).served_time)
        view = b.agent.readiness.service.view(NAME)
        assert (view.served_time, view.was_serving) == (1_250, False)


@on_loop
async def test_failed_trial_survives_restart_until_operator_clears_it(tmp_path, blocked):
    async with health_server() as local:
        text = web_config(tmp_path, settings=health_check(local))
        async with running_node(tmp_path / "a", ME, text) as a:
            await until_paths(a, a="ok")
            async with running_node(tmp_path / "b", PEER, text) as b:
                b.agent.readiness.service.record_failure(NAME, {"id": "ready"})
                await until(lambda: stored(tmp_path, "b").get("failure"))
            async with running_node(tmp_path / "b", PEER, text) as b:
                assert b.agent.readiness.service.shortfalls(NAME)
                await until(lambda: not a.agent.rpc.unavailable_reason(PEER) and seen_by(a, PEER).eligible)
                assert await make_backend(a.agent).core.clear_trials(NAME) == [PEER]
                await until(lambda: stored(tmp_path, "b")["failure"] is None)


@on_loop
async def test_path_that_fails_after_passed_trial_leaves_no_mark(tmp_path, blocked):
    async with probed_pair(tmp_path) as (a, _):
        await until(lambda: a.agent.readiness.service.has_passed(NAME))
        blocked.add(PEER)
        await until_paths(a, a="ok", b="failed")
        assert not a.agent.readiness.service.shortfalls(NAME)


@on_loop
async def test_owner_is_not_on_trial_after_upgrade_that_moved_nothing(tmp_path, blocked):
    async with health_server() as local:
        text = web_config(tmp_path, settings=health_check(local))
        async with running_node(tmp_path / "a", ME, text) as a:
            await until_paths(a, a="ok")
            await until(lambda: stored(tmp_path, "a") and (tmp_path / "a/state/client-paths.json").exists())
        (tmp_path / "a/state" / service_records.FILE_NAME).unlink()
        blocked.add(ME)
        async with running_node(tmp_path / "a", ME, text) as a:
            await until_paths(a, a="failed")
            a.agent.client_paths._record_service()
            assert not a.agent.readiness.service.shortfalls(NAME)


@on_loop
async def test_trial_ends_although_no_standby_could_probe(tmp_path, blocked, monkeypatch):
    async with probed_pair(tmp_path) as (a, b):
        monkeypatch.setattr(monitor.ClientPathMonitor, "_is_prober", lambda *_: False)
        await move(a, PEER)
        await until_paths(b, b="ok")
        assert not b.agent.readiness.service.has_passed(NAME)
        monkeypatch.setattr(service_records, "TRIAL_S", 0, raising=False)
        blocked.add(PEER)
        await until_paths(b, b="failed")
        b.agent.client_paths._record_service()
        assert not b.agent.readiness.service.shortfalls(NAME)


@on_loop
async def test_owners_own_probe_does_not_clear_failure_that_standby_found(tmp_path, blocked, monkeypatch):
    async with probed_pair(tmp_path) as (a, b):
        blocked.add(ME)
        await move(a, PEER)
        await until_paths(b, a="failed", b="ok")
        monkeypatch.setattr(b.agent.client_paths, "_is_prober", lambda *_: False)
        b.agent.client_paths._record_service()
        assert b.agent.readiness.service.shortfalls(NAME)


@on_loop
async def test_agents_undo_drill_only_after_address_has_result(tmp_path, blocked, monkeypatch):
    monkeypatch.setattr(drill_cleanup, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(monitor, "INITIAL_CONFIRMATIONS", 15)
    async with probed_pair(tmp_path) as (a, b):
        blocked.add(ME)
        runner = a.services.drills._runner
        undoing = asyncio.create_task(runner.cleanup.run())
        options = DrillOptions(node=PEER, force=False, back=True, timeout_ms=60_000, hold_ms=100)
        assert (await runner.start("in-service", NAME, "", options)).accepted
        await until(lambda: a.node_context.authority.register(NAME).owner == PEER)
        await until(lambda: a.node_context.authority.register(NAME).owner == ME)
        undoing.cancel()
        assert b.agent.readiness.service.shortfalls(NAME)


@pytest.mark.parametrize("content", [None, "{damaged", '{"app": {"term": 0}}', '{"app": {"term": 1}}'])
@on_loop
async def test_node_does_not_claim_never_for_terms_without_record(tmp_path, content):
    text, path = write_config(tmp_path).read_text(), tmp_path / "a/state" / service_records.FILE_NAME
    async with running_node(tmp_path / "a", ME, text) as a:
        await until(lambda: stored(tmp_path, "a").get("served_time"))
        assert a.agent.readiness.service.view(NAME).since_time is None
    path.write_text(content) if content else path.unlink()
    started = time.time()
    async with running_node(tmp_path / "a", ME, text) as a:
        assert a.agent.readiness.service.view(NAME).since_time >= started


@on_loop
async def test_first_service_is_stored_without_waiting_for_a_poll(tmp_path, monkeypatch):
    monkeypatch.setattr(readiness, "POLL_INTERVAL_S", 3_600)
    async with running_node(tmp_path / "a", ME, write_config(tmp_path).read_text()):
        await until(lambda: stored(tmp_path, "a").get("served_time"))


@on_loop
async def test_changes_since_last_service_are_listed(tmp_path, monkeypatch):
    kept, edited, database = files = [tmp_path / name for name in ("kept", "edited", "status")]
    for file in files:
        file.write_text("1")
    monkeypatch.setattr(service_records, "DATABASES", [str(database)])
    async with running_node(tmp_path / "a", ME, write_config(tmp_path).read_text()) as a:
        service = a.agent.readiness.service
        await until(lambda: service.view(NAME).served_time)
        service.rely_on(NAME, [str(kept), str(edited), "/nonexistent"])
        assert (await service.find_changes(NAME)).changes == []
        await asyncio.sleep(0.02)  # The kernel's clock for files is coarse.
        for file in (edited, database):
            file.write_text("2")
            os.utime(file, (0, 0))
        monkeypatch.setattr(
            service_records, "os", SimpleNamespace(uname=lambda: SimpleNamespace(release="99"))
        )
        monkeypatch.setattr(service, "_config_digest", lambda: "another")
        view = await service.find_changes(NAME)
        assert view.changes == ["kernel", "packages", "configuration", "files"]
        assert view.changed_files == [str(edited)]
