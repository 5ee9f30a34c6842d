"""Tests that a configuration is rejected if it would fail, move or stop a healthy service."""

from dataclasses import replace
from pathlib import Path

import pytest

from agent.core.effects import StartAction
from agent.core.enums import Outcome, Switchback
from agent.core.events import ActionFinished, Stopping, Tick
from agent.core.ids import Instant
from agent.core.node import Node
from agent.core.state import Goal
from agent.core.text.output import join_output
from agent.core.text.phrases import message
from agent.daemon.main import build_reloader
from agent.reconfig import reload as module
from agent.reconfig import validation
from agent.reconfig.consequences.impact import describe_lost_replicas, describe_moves, is_working
from agent.reconfig.reload import Reloader
from tests.core.host import APP, CLUSTER, DB, ME, PEER, SPEC, Host
from tests.core.peer_reports import standby
from tests.core.reference import A, B, C
from tests.core.replicated import replicated, running_mirror
from tests.reconfig.config_edits import WEB, rewrite
from tests.support.in_process_agent import make_agent, notices_of_kind, read_config, running, write_config
from tests.support.messages import english
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

CHECK = 'quick_check = "/bin/true"'
SHOP = """
[pool.shop]
nodes = ["w1", "w2"]
least = 1

[pool.shop.resource.shop-app]
kit = "generic"
id = "s"
restore = "/bin/true"
remove = "/bin/true"
"""


def script(home: Path, name: str, text: str) -> Path:
    path = home / name
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


async def rejection_on_save(reloader: Reloader) -> str:
    """Simulate saving the file, and return the reason for its rejection. Fail if it is accepted."""
    await reloader.handle_file_change()
    assert reloader.rejection is not None
    return join_output(reloader.rejection.reason, reloader.rejection.output)


@on_loop
async def test_file_is_rejected_if_check_exceeds_new_timeout(tmp_path: Path) -> None:
    slow, hangs = script(tmp_path, "slow", "sleep 0.1"), script(tmp_path, "hangs", "sleep 60")
    path = write_config(tmp_path)
    rewrite(tmp_path, (CHECK, f'quick_check = "{slow}"'))
    agent = await make_agent(tmp_path, read_config(path))
    reloader = build_reloader(agent)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        rewrite(tmp_path, (f'"{slow}"', f'"{slow}"\nlimits.quick_check = "20ms"'))
        assert "db is working, but" in (why := await rejection_on_save(reloader))
        assert "the check timed out after 20ms (timeouts.quick_check)" in why
        rewrite(tmp_path, (f'"{slow}"', f'"{hangs}"'), ('"20ms"', '"300ms"'))
        assert "the check timed out after 300ms" in await rejection_on_save(reloader)
        rewrite(tmp_path, (f'"{hangs}"', f'"{slow}"'), ('"300ms"', '"10s"'))
        assert (await reloader.reload()).accepted
        assert not notices_of_kind(agent, "resource-failed")


@on_loop
async def test_validation_waits_for_slow_check_beyond_response_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "RESPONSE_TIMEOUT_S", 0.1)
    fails = script(tmp_path, "fails", "sleep 0.5; exit 1")
    agent = await make_agent(tmp_path)
    reloader = build_reloader(agent)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        rewrite(tmp_path, (CHECK, f'quick_check = "{fails}"'))
        for text in (None, (tmp_path / "cluster.toml").read_text()):
            would = await reloader.preview(text)
            assert "the resource's quick check fails with the new parameters" in would.text, (
                "a slow check is waited for"
            )
        assert (await reloader.reload()).message == message("reload-in-progress")
        await until(lambda: reloader.rejection is not None)
        assert not notices_of_kind(agent, "config-loaded")


@pytest.mark.parametrize(
    ("limits", "why"),
    [
        ('restore = "60ms"', "db: timeouts.restore would be 60ms, but the action recently took "),
        (
            'remove = "10ms"',
            (
                "db: timeouts.remove would be 10ms, but the action has never run on this node. "
                "Set the timeout to at least 1s"
            ),
        ),
    ],
)
@on_loop
async def test_timeout_shorter_than_action_duration_is_rejected(
    tmp_path: Path, limits: str, why: str
) -> None:
    path, up = write_config(tmp_path), tmp_path / "up"
    restore, check = (
        script(tmp_path, "start", f"sleep 0.2; touch {up}"),
        script(tmp_path, "is-up", f"test -e {up}"),
    )
    rewrite(
        tmp_path, ('restore = "/bin/true"', f'restore = "{restore}"'), (CHECK, f'quick_check = "{check}"')
    )
    agent = await make_agent(tmp_path, read_config(path))
    reloader = build_reloader(agent)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        rewrite(tmp_path, (f'"{check}"', f'"{check}"\nlimits = {{ {limits} }}'))
        assert why in await rejection_on_save(reloader)
        rewrite(tmp_path, (limits, 'restore = "10s", remove = "5s"'))
        await reloader.handle_file_change()
        assert reloader.rejection is None


@on_loop
async def test_failing_new_check_is_accepted_if_hierarchy_is_already_down(tmp_path: Path) -> None:
    cannot_start = 'restore = "/bin/false"\nquick_check = "/bin/false"'
    path = write_config(tmp_path, more=WEB.replace('restore = "/bin/true"', cannot_start))
    agent = await make_agent(tmp_path, read_config(path))
    reloader = build_reloader(agent)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "nowhere-to-go"))
        rewrite(tmp_path, (CHECK, 'quick_check = "/bin/false"'))
        await reloader.handle_file_change()
        assert reloader.rejection is None


@on_loop
async def test_resource_with_changed_monitoring_is_checked_on_save(
    tmp_path: Path,
) -> None:
    path, looks = write_config(tmp_path), tmp_path / "looks"
    check = script(tmp_path, "check", f"echo >> {looks}")
    rewrite(tmp_path, (CHECK, f'quick_check = "{check}"\ncheck_interval = "1h"'))
    agent = await make_agent(tmp_path, read_config(path))
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        before = looks.read_text()
        rewrite(tmp_path, ('"1h"', '"1h"\nlimits.quick_check = "30s"'))
        await build_reloader(agent).handle_file_change()
        await until(lambda: looks.read_text() != before)


def test_resource_found_running_counts_as_working_before_adoption() -> None:
    host = Host()
    host.handle_event(Stopping(Instant(host.now)))
    at = Instant(host.now + 1_000)
    node = Node.starting(ME, CLUSTER, host.disk, at, same_boot=True)
    checks = [each for each in node.step(Tick(at)) if isinstance(each, StartAction)]
    assert not is_working(node, APP), "nobody has looked"
    for each in checks:
        node.step(ActionFinished(at, each.id, Outcome.OK))
    assert node.state.hierarchies[DB].goal is Goal.PROBE, "the disk hasn't taken that it goes on"
    assert is_working(node, APP)


def test_new_node_order_predicts_move_with_automatic_switchback() -> None:
    host = Host()
    host.receive_peer_report(standby())
    other_order = replace(SPEC, nodes=(PEER, ME), switchback=Switchback.AUTOMATIC)
    changed = replace(CLUSTER, hierarchies=(other_order,))
    assert describe_moves(host.node, changed) == ["db moves to b (switchback is automatic)"]
    assert (
        describe_moves(host.node, replace(CLUSTER, hierarchies=(replace(other_order, nodes=(ME, PEER)),)))
        == []
    )
    alone = Host()
    alone.receive_peer_report(standby(eligible=False))
    assert describe_moves(alone.node, changed) == []


@on_loop
async def test_change_that_moves_hierarchy_needs_explicit_reload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for asker in (module, validation):
        monkeypatch.setattr(asker, "describe_moves", lambda *_: ["app moves to b"])
    agent = await make_agent(tmp_path)
    reloader = build_reloader(agent)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        rewrite(tmp_path, ('nodes = ["a", "b"]', 'nodes = ["b", "a"]\nswitchback = "automatic"'))
        assert english("saving-moves-nothing", clauses="app moves to b") in await rejection_on_save(reloader)
        assert "app moves to b" in (await reloader.preview()).text
        assert (await reloader.reload()).text.endswith("; app moves to b")


@on_loop
async def test_change_that_stops_pool_instance_needs_explicit_reload(tmp_path: Path) -> None:
    path = write_config(tmp_path, more=SHOP)
    rewrite(
        tmp_path,
        ('a = "127.92.1.1"', 'a = "127.92.1.1"\nw1 = "127.92.1.3"\nw2 = "127.92.1.4"'),
        ('a = "127.92.2.1"', 'a = "127.92.2.1"\nw1 = "127.92.2.3"\nw2 = "127.92.2.4"'),
        ('quorum = "none"', 'quorum = "none"\nworkers = ["w1", "w2"]'),
    )
    agent = await make_agent(tmp_path, read_config(path))
    reloader = build_reloader(agent)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        rewrite(tmp_path, ('["w1", "w2"]\nleast', '["w1"]\nleast'))
        assert english(
            "saving-stops-no-pool", clauses="pool shop will stop on w2"
        ) in await rejection_on_save(reloader)
        rewrite(tmp_path, ("pool.shop", "pool.store"))
        assert "pool shop will stop on w1, w2" in await rejection_on_save(reloader)
        assert "pool shop will stop on w1, w2" in (await reloader.preview()).text
        assert (await reloader.reload()).accepted


@pytest.mark.parametrize(("copies", "refused"), [((A,), True), ((A, C), False)])
def test_removing_last_in_sync_replica_is_rejected(copies: tuple[str, ...], refused: bool) -> None:
    world = running_mirror(nodes=(A, B, C), replicas=copies)
    after = replace(world.cluster, hierarchies=(replicated(nodes=(B, C)),))
    assert ("in-sync replicas (db-01)" in "".join(describe_lost_replicas(world.node(B), after))) is refused
