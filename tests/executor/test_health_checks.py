"""Tests of health checks and `track` resources in running agents, against real HTTP servers."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from agent.core.enums import Phase, ResourceState
from agent.core.ids import Tag
from agent.core.state import Activity
from agent.daemon.agent import Agent
from agent.executor.checks import health_checks
from agent.server.views.cluster import _awaits_check
from recovery_kits.generic import GenericKit
from tests.support.health_server import HealthServer, health_server, response
from tests.support.in_process_agent import ME, NAME, PEER, notices_of_kind, write_config
from tests.support.in_process_pair import (
    DEAD_AFTER,
    InProcessNode,
    running_node,
    running_pair,
    until_b_stands_by,
)
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

WEB = Tag("web")


def web_config(home: Path, *, kit_check: bool = True, settings: str = "") -> str:
    """Return a configuration with the resource `web`, whose scripts log to `home`, and one above it."""
    script = home / "web.sh"
    script.write_text(
        f"#!/bin/sh\ncase $KAGE_ACTION in\nquick-check) exec test -e {home}/$KAGE_NODE.$KAGE_TAG;;\n"
        f"remove) rm -f {home}/$KAGE_NODE.$KAGE_TAG;;\n*) touch {home}/$KAGE_NODE.$KAGE_TAG;;\nesac\n"
        f'echo "$KAGE_ACTION" >> {home}/$KAGE_NODE.$KAGE_TAG.calls\n'
    )
    script.chmod(0o755)
    keys = ["restore", "remove", "recover", *(["quick_check"] if kit_check else [])]
    scripts = "".join(f'{key} = "{script}"\n' for key in keys)
    more = (
        '[hierarchy.app.resource.top]\nkit = "generic"\nid = "top"\ndepends_on = ["web"]\n'
        f'restore = "{script}"\nremove = "{script}"\nquick_check = "{script}"\n'
        f'[hierarchy.app.resource.web]\nkit = "generic"\nid = "web"\n{scripts}{settings}'
    )
    # The default resource always passes its check, as if the hierarchy were already running on every node.
    return (
        write_config(home, dead_after=DEAD_AFTER).read_text().partition("[hierarchy.app.resource.db]")[0]
        + more
    )


def health_check(server: HealthServer, more: str = "") -> str:
    return f'health-check = {{ port = {server.port}, interval = "100ms", timeout = "30s"{more} }}\n'


def calls(home: Path, node: str = "a") -> list[str]:
    log = home / f"{node}.web.calls"
    return log.read_text().split() if log.exists() else []


def phase(node: InProcessNode) -> Phase:
    return node.node_context.machines[NAME].phase


def state(node: InProcessNode, tag: str) -> ResourceState:
    return next(report.state for report in node.node_context.machines[NAME].reports() if report.tag == tag)


def texts(agent: Agent, kind: str) -> list[str]:
    return [entry.notice.text for entry in notices_of_kind(agent, kind)]


async def more_checks(server: HealthServer, count: int = 5) -> None:
    target = len(server.requests) + count
    await until(lambda: len(server.requests) >= target)


@pytest.mark.parametrize("kit_check", [True, False])
@on_loop
async def test_restore_and_recover_wait_for_health_check(tmp_path: Path, kit_check: bool) -> None:
    async with health_server(503) as server:
        text = web_config(tmp_path, kit_check=kit_check, settings=health_check(server))
        async with running_node(tmp_path / "a", ME, text) as a:
            await more_checks(server)
            assert a.node_context.machines[NAME].state.resources[Tag("top")].running is None
            assert phase(a) is Phase.STARTING
            server.reply = response(200)
            await until(lambda: phase(a) is Phase.RUNNING)
            server.reply = response(500)
            await until(lambda: "recover" in calls(tmp_path))
            await more_checks(server)
            assert state(a, WEB) is ResourceState.OSF
            (reason,) = texts(a.agent, "resource-failed")
            assert reason.endswith(
                f"http://127.0.0.1:{server.port}/ failed: the status is 500 instead of 200 to 399"
            )
            server.reply = response(200)
            await until(lambda: state(a, WEB) is ResourceState.ISP)
            assert calls(tmp_path) == [*([] if kit_check else ["remove"]), "restore", "recover"]


@on_loop
async def test_restore_timeout_reports_last_failure_of_health_check(tmp_path: Path) -> None:
    async with health_server(503) as server:
        text = web_config(tmp_path, settings=health_check(server) + 'timeouts.restore = "3s"\n')
        async with running_node(tmp_path / "a", ME, text) as a:
            await until(lambda: texts(a.agent, "resource-failed"))
            assert "the status is 503" in texts(a.agent, "resource-failed")[0]


@pytest.mark.parametrize("kit_check", [True, False])
@on_loop
async def test_restarted_agent_adopts_and_checks_resource(tmp_path: Path, kit_check: bool) -> None:
    async with health_server() as server:
        text = web_config(tmp_path, kit_check=kit_check, settings=health_check(server))
        async with running_node(tmp_path / "a", ME, text) as a:
            await until(lambda: phase(a) is Phase.RUNNING)
        server.reply = response(500)
        async with running_node(tmp_path / "a", ME, text):
            await until(lambda: "recover" in calls(tmp_path))
            server.reply = response(200)
            assert calls(tmp_path) == [*([] if kit_check else ["remove"]), "restore", "recover"]


@on_loop
async def test_health_check_changes_in_service_without_restart(tmp_path: Path) -> None:
    async with health_server() as first, health_server(404) as second:
        text = web_config(tmp_path)
        async with running_pair(tmp_path, text) as (a, b):
            await until(lambda: phase(a) is Phase.RUNNING)
            assert (await a.coordinator.apply(text + health_check(first), dry_run=False)).accepted
            await more_checks(first)
            # The standby does not mistake the owner's response for a resource of its own.
            assert b.node_context.machines[NAME].state.resources[WEB].activity is Activity.INACTIVE
            rejected = await a.coordinator.apply(text + health_check(second), dry_run=False)
            assert not rejected.accepted
            assert "the status is 404" in rejected.text
            missing = await a.coordinator.apply(text + 'health-check.command = ["/no/such"]\n', dry_run=False)
            assert "correct `health-check.command`" in missing.text
            changed = text + health_check(second, ", status = [404]")
            assert (await a.coordinator.apply(changed, dry_run=False)).accepted
            first.reply = response(500)
            await more_checks(second)
            assert (calls(tmp_path), state(a, WEB)) == (["restore"], ResourceState.ISP)


@on_loop
async def test_waiting_restore_continues_with_corrected_check(tmp_path: Path) -> None:
    async with health_server(404) as wrong, health_server() as right:
        text = web_config(tmp_path, settings='timeouts.restore = "1h"\n')
        async with running_node(tmp_path / "a", ME, text + health_check(wrong)) as a:
            await more_checks(wrong)
            a.file.write_text(text + health_check(right))
            await a.reloader.handle_file_change()
            await until(lambda: phase(a) is Phase.RUNNING)


def track(on_a: HealthServer, on_b: HealthServer) -> str:
    return (
        f'[hierarchy.app.resource.primary]\nkit = "track"\n{health_check(on_a)}'
        f"node.b.health-check.port = {on_b.port}\n"
    )


@on_loop
async def test_hierarchy_follows_tracked_check_back_and_forth(tmp_path: Path) -> None:
    async with health_server(503) as on_a, health_server() as on_b:
        text = web_config(tmp_path) + track(on_a, on_b)
        async with running_pair(tmp_path, text) as (a, b):
            await until(lambda: phase(b) is Phase.RUNNING)
            assert calls(tmp_path) == []
            for (old, old_server), (new, new_server) in [((b, on_b), (a, on_a)), ((a, on_a), (b, on_b))] * 2:
                old_server.reply = response(503)
                await until(lambda old=old: phase(old) is Phase.STOPPED)
                new_server.reply = response(200)
                await until(lambda new=new: phase(new) is Phase.RUNNING)
            assert a.node_context.state.failures == b.node_context.state.failures == []


@on_loop
async def test_restarted_agent_keeps_tracked_hierarchy_only_if_check_passes(tmp_path: Path) -> None:
    async with health_server() as server:
        text = web_config(tmp_path) + track(server, server)
        for _ in range(2):
            async with running_node(tmp_path / "a", ME, text) as a:
                await until(lambda a=a: phase(a) is Phase.RUNNING)
                await more_checks(server)
        assert calls(tmp_path) == ["restore"]
        server.reply = response(503)
        async with running_node(tmp_path / "a", ME, text) as a:
            await until(lambda: phase(a) is Phase.STOPPED)
            await more_checks(server)
        assert calls(tmp_path) == ["restore", "remove"]


@on_loop
async def test_added_track_resource_moves_nothing_until_it_has_passed(tmp_path: Path) -> None:
    async with health_server(503) as on_a, health_server() as on_b:
        text = web_config(tmp_path)
        async with running_pair(tmp_path, text) as (a, b):
            await until(lambda: phase(a) is Phase.RUNNING)
            assert (await a.coordinator.apply(text + track(on_a, on_b), dry_run=False)).accepted
            await until(lambda: any("503" in text for text in texts(a.agent, "resource-unknown")))
            await more_checks(on_a)
            assert phase(a) is Phase.RUNNING
            on_a.reply = response(200)
            await more_checks(on_a)
            on_a.reply = response(503)
            await until(lambda: phase(b) is Phase.RUNNING)


@pytest.mark.parametrize("exclusive", [True, False])
@on_loop
async def test_standby_awaits_exclusive_check_only_while_its_server_responds(
    tmp_path: Path, exclusive: bool
) -> None:
    async with health_server() as on_a, health_server(503) as on_b:
        text = web_config(tmp_path) + track(on_a, on_b) + f"exclusive = {str(exclusive).lower()}\n"
        async with running_pair(tmp_path, text) as (a, _):

            def reason() -> str:
                report = a.node_context.peer_report(PEER, NAME)
                return report.why_not if report else ""

            def awaits_check() -> bool:
                """Return the result for a report whose sentence is reworded."""
                spec, report = a.node_context.machines[NAME].spec, a.node_context.peer_report(PEER, NAME)
                assert report is not None
                return _awaits_check(a.agent.config, spec, PEER, replace(report, why_not="reworded"))

            await until(lambda: "failed: the status is 503" in reason())
            assert awaits_check() is exclusive
            on_b.reply = b"not HTTP\r\n\r\n"
            await until(lambda: "failed: the status is" not in reason())
            assert not awaits_check()


@on_loop
async def test_standby_takes_over_if_errors_outlast_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health_checks, "DEFAULT_START_TIMEOUT_MS", 100)
    async with health_server() as on_a, health_server() as on_b:
        text = web_config(tmp_path, settings=f"{health_check(on_a)}node.b.health-check.port = {on_b.port}\n")
        async with running_node(tmp_path / "a", ME, text) as a, running_node(tmp_path / "b", PEER, text) as b:
            await until(lambda: phase(a) is Phase.RUNNING)
            on_a.reply = response(500)
            await until(lambda: phase(b) is Phase.RUNNING)
            assert calls(tmp_path) == ["restore", "recover", "remove"]


@on_loop
async def test_restarted_standby_knows_how_long_owner_needed_to_warm_up(tmp_path: Path) -> None:
    async with health_server(502) as server:
        text = web_config(tmp_path, settings=health_check(server))
        async with running_pair(tmp_path, text) as (a, b):
            await more_checks(server)
            server.reply = response(200)
            await until(lambda: phase(a) is Phase.RUNNING)
            took_ms = next(
                entry.notice.took_ms
                for entry in notices_of_kind(a.agent, "action-finished")
                if entry.notice.tag == WEB
            )
            await b.agent.history.refresh()
        async with running_node(tmp_path / "b", PEER, text) as b:
            monitor = b.agent._executor._health_checks.monitor_of(WEB)
            await until(lambda: monitor._longest_start_ms() == took_ms > 0)


@pytest.mark.parametrize("has_standby", [True, False])
@on_loop
async def test_application_starts_although_warm_up_outlasts_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_standby: bool
) -> None:
    monkeypatch.setattr(health_checks, "DEFAULT_START_TIMEOUT_MS", 100)
    async with health_server() as server:
        settings = health_check(server) + ("" if has_standby else "failover = false\n")
        async with running_pair(tmp_path, web_config(tmp_path, settings=settings)) as (a, b):
            await until_b_stands_by(a)
            server.reply = response(502)
            await until(lambda: calls(tmp_path, "b") if has_standby else texts(a.agent, "nowhere-to-go"))
            await more_checks(server)
            server.reply = response(200)
            await until(lambda: state(b if has_standby else a, WEB) is ResourceState.ISP)
            assert calls(tmp_path) == ["restore", "recover", *["remove"] * has_standby]
            assert calls(tmp_path, "b") == ["restore"] * has_standby
            assert not texts(b.agent, "resource-failed")


@pytest.mark.parametrize("cause", ["timeouts.restore", "timeouts.recover", "dependency"])
@on_loop
async def test_restart_outlasts_default_start_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    monkeypatch.setattr(health_checks, "DEFAULT_START_TIMEOUT_MS", 100)
    async with health_server() as server:
        settings = health_check(server) + ("" if cause == "dependency" else f'{cause} = "5min"\n')
        settings += 'depends_on = ["db"]\n[hierarchy.app.resource.db]\nkit = "generic"\nid = "db"\n'
        settings += "".join(
            f'{key} = "{tmp_path}/web.sh"\n' for key in ("restore", "remove", "recover", "quick_check")
        )
        async with running_node(tmp_path / "a", ME, web_config(tmp_path, settings=settings)) as a:
            await until(lambda: phase(a) is Phase.RUNNING)
            if cause == "dependency":
                (tmp_path / "a.db").unlink()
            server.reply = response(500)
            await until(lambda: "recover" in calls(tmp_path))
            await more_checks(server)
            running = a.node_context.machines[NAME].state.resources[WEB].running
            assert running is not None
            assert running.action.value == "recover"
            server.reply = response(200)


@on_loop
async def test_background_task_runs_while_only_health_check_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attended = set[str]()

    async def attend(kit: GenericKit) -> None:
        attended.add(kit.tools.tag)
        try:
            await asyncio.Event().wait()
        finally:
            attended.discard(kit.tools.tag)

    monkeypatch.setattr(GenericKit, "attend", attend)
    async with health_server(503) as server:
        text = web_config(
            tmp_path, settings=f"{health_check(server)}local_recovery = false\nfailover = false\n"
        )
        async with running_node(tmp_path / "a", ME, text) as a:
            await until(lambda: WEB in attended)
            server.reply = response(200)
            await until(lambda: phase(a) is Phase.RUNNING)
            server.reply = response(503)
            await until(lambda: state(a, WEB) is ResourceState.OSF)
            await more_checks(server)
            assert WEB in attended


@on_loop
async def test_slow_server_is_reported_once_and_not_recovered(tmp_path, monkeypatch):
    monkeypatch.setattr("agent.executor.checks.adaptive_timeout.LASTING_S", 0)
    monkeypatch.setattr("agent.executor.checks.adaptive_timeout.RECENT_S", 4)
    async with health_server() as server:
        text = web_config(tmp_path, settings=health_check(server).replace(', timeout = "30s"', ""))
        async with running_node(tmp_path / "a", ME, text) as a:
            await until(lambda: phase(a) is Phase.RUNNING)
            server.delay_s = 2.2
            await more_checks(server, 4)
            server.delay_s = 0
            await until(lambda: len(texts(a.agent, "resource-slow")) == 2)
            assert "in time again" in texts(a.agent, "resource-slow")[1]
            assert calls(tmp_path) == ["restore"]
