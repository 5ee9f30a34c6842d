"""Tests of the notifier with several destinations: isolation from each other, reloads and restarts."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from agent.config.model import Config
from agent.core.effects import Kind, Severity
from agent.daemon.agent import Agent
from agent.daemon.main import build_reloader
from agent.notify.cloudwatch import NodeMetrics
from agent.notify.conditions import Conditions
from agent.notify.notifier import Notifier
from agent.runtime.gauges import node_metrics
from agent.storage.notice_log import NoticeLog
from tests.notify.destinations import HOOK, script
from tests.notify.messages import ME, notice
from tests.notify.servers import raw_tcp_server, web_server
from tests.support.in_process_agent import make_agent, notices_of_kind, read_config, running, write_config
from tests.support.messages import english
from tests.support.ports import free_port
from tests.support.waiting import on_loop, until


def received_notices(home: Path, name: str) -> list[dict[str, Any]]:
    """Return the notices that the script destination `name` has completely written, in order."""
    path = home / f"{name}.got"
    lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []
    return [json.loads(line) for line in lines]


def received_texts(home: Path, name: str) -> list[str]:
    """Return the notice texts that the script destination `name` has received, in order."""
    return [each["text"] for each in received_notices(home, name)]


@asynccontextmanager
async def running_notifier(home: Path, config: Config) -> AsyncIterator[tuple[Notifier, NoticeLog]]:
    log = NoticeLog(home / "events.jsonl", ME)
    await log.load()

    notifier = Notifier(
        ME,
        config,
        log,
        directory=home / "notify",
        get_metrics=lambda: NodeMetrics(1, {}),
        conditions=Conditions(log.add),
    )
    log.on_add = notifier.wake
    task = asyncio.create_task(notifier.run())
    try:
        await asyncio.sleep(0)
        yield notifier, log
        assert not task.done()
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        await log.flush()


@on_loop
async def test_slow_and_unreachable_destinations_do_not_block_others(tmp_path: Path) -> None:
    def silence(connection: object) -> None:
        time.sleep(0.3)

    with raw_tcp_server(silence) as port:
        more = (
            script(tmp_path, "good")
            + script(tmp_path, "hangs", "sleep 600", limit="5min")
            + HOOK.format(name="slow", port=port, limit="10s")
            + HOOK.format(name="dead", port=free_port(), limit="10s")
        )
        config = read_config(write_config(tmp_path, more=more))
        async with running_notifier(tmp_path, config) as (_, log):
            for number in range(20):
                log.add(notice(str(number)))
            await until(lambda: len(received_texts(tmp_path, "good")) == 20)
    assert received_texts(tmp_path, "good") == [str(number) for number in range(20)]


@on_loop
async def test_reload_affects_only_added_changed_and_removed_destinations(tmp_path: Path) -> None:
    stays, goes = script(tmp_path, "stays"), script(tmp_path, "goes")
    path = write_config(tmp_path, more=stays + goes)
    async with running_notifier(tmp_path, read_config(path)) as (notifier, log):
        log.add(notice("1"))
        await until(lambda: received_texts(tmp_path, "stays") and received_texts(tmp_path, "goes"))
        await until((tmp_path / "notify" / "goes.position").exists)
        undisturbed = notifier._running["stays"].task
        write_config(tmp_path, more=stays + script(tmp_path, "comes"))
        notifier.reconfigure(read_config(path))
        await until(lambda: not (tmp_path / "notify" / "goes.position").exists())
        await until((tmp_path / "notify" / "comes.position").exists)
        log.add(notice("2"))
        await until(lambda: received_texts(tmp_path, "comes") == ["2"])
        await until(lambda: received_texts(tmp_path, "stays") == ["1", "2"])
        assert notifier._running["stays"].task is undisturbed
        position = tmp_path / "notify" / "stays.position"
        await until(lambda: position.read_text() == f"{log.last_id}\n")  # Otherwise, "2" would be sent again.
        write_config(tmp_path, more=stays.replace("info", "alarm"))
        notifier.reconfigure(read_config(path))
        log.add(notice("3"))
        await until(lambda: received_texts(tmp_path, "stays") == ["1", "2", "3"])
        assert notifier._running["stays"].task is not undisturbed
    assert received_texts(tmp_path, "goes") == ["1"]


@on_loop
async def test_readded_destination_starts_after_previous_task_finishes(
    tmp_path: Path,
) -> None:
    hangs = f"echo $$ > {tmp_path}/pid.new; mv {tmp_path}/pid.new {tmp_path}/pid; sleep 600"
    path = write_config(tmp_path, more=script(tmp_path, "ops", hangs, limit="5min"))
    async with running_notifier(tmp_path, read_config(path)) as (notifier, log):
        log.add(notice("1"))
        await until((tmp_path / "pid").exists)
        for more in ("", script(tmp_path, "ops"), "", script(tmp_path, "ops")):
            write_config(tmp_path, more=more)
            notifier.reconfigure(read_config(path))
        await until(lambda: len(notifier._unfinished_tasks["ops"]) == 1)
        await until((tmp_path / "notify" / "ops.position").exists)
        log.add(notice("2"))
        await until(lambda: "2" in received_texts(tmp_path, "ops"))
    assert received_texts(tmp_path, "ops") == ["2"], "it is a new one: it begins with what comes"


@on_loop
async def test_position_files_of_removed_destinations_are_deleted_at_startup(tmp_path: Path) -> None:
    (tmp_path / "notify").mkdir()
    for name in ("ops", "gone"):
        (tmp_path / "notify" / f"{name}.position").write_text("0\n")
    config = read_config(write_config(tmp_path, more=script(tmp_path, "ops")))
    async with running_notifier(tmp_path, config):
        await until(lambda: not (tmp_path / "notify" / "gone.position").exists())
        assert (tmp_path / "notify" / "ops.position").exists()


@on_loop
async def test_restart_during_outage_delivers_all_notices_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The long retry delay ensures that no attempt is in flight at the restart.
    monkeypatch.setattr("agent.notify.outbox.retry_delay_s", lambda _: 600.0)

    def numbers(posts: list[bytes]) -> list[int]:
        return [int(json.loads(body)["text"]) for body in posts]

    with web_server() as web:
        config = read_config(write_config(tmp_path, more=HOOK.format(name="hook", port=web.port, limit="5s")))
        async with running_notifier(tmp_path, config) as (_, log):
            for number in range(5):
                log.add(notice(str(number)))
            await until(lambda: len(web.posts) == 5)
            web.status = 503
            for number in range(5, 10):
                log.add(notice(str(number)))
            await until(lambda: len(web.posts) > 5)
        refused = len(web.posts)
        web.status = 200
        async with running_notifier(tmp_path, config) as (_, log):
            log.add(notice("10"))
            await until(lambda: len(web.posts) >= refused + 6)
    taken = [each.body for each in (*web.posts[:5], *web.posts[refused:])]
    assert numbers(taken) == list(range(11))
    assert set(numbers([each.body for each in web.posts[5:refused]])) == {5}, "nothing overtook it"


@on_loop
async def test_running_agent_sends_notices_and_adds_destination_on_reload(tmp_path: Path) -> None:
    ops, more = script(tmp_path, "ops"), script(tmp_path, "more")
    agent: Agent = await make_agent(tmp_path, read_config(write_config(tmp_path, more=ops)))
    async with running(agent):
        await until(lambda: english("in-service") in received_texts(tmp_path, "ops"))
        assert node_metrics(agent.node) == NodeMetrics(nodes_alive=1, in_service={"app": True})
        write_config(tmp_path, more=ops + more, port=agent.config.paths[0].port)
        assert (await build_reloader(agent).reload()).accepted
        await until((tmp_path / "state" / "notify" / "more.position").exists)
        agent.emit(Kind.PAUSED, Severity.WARNING, "a test")
        await until(
            lambda: (
                "a test" in received_texts(tmp_path, "more") and "a test" in received_texts(tmp_path, "ops")
            )
        )
        # A busy host may add real pause notices.
        pauses = [each.notice.text for each in notices_of_kind(agent, "paused")]
        assert pauses.count("a test") == 1
    lines = received_notices(tmp_path, "ops")
    assert [each["id"] for each in lines] == sorted(each["id"] for each in lines)
    assert {each["node"] for each in lines} == {"a"}


@on_loop
async def test_each_destination_receives_notices_in_its_language(tmp_path: Path) -> None:
    more = script(tmp_path, "en") + script(tmp_path, "ja") + 'language = "ja"\n'
    async with running(await make_agent(tmp_path, read_config(write_config(tmp_path, more=more)))):
        await until(lambda: english("in-service") in received_texts(tmp_path, "en"))
        await until(lambda: "階層は稼働中です" in received_texts(tmp_path, "ja"))
    first = received_notices(tmp_path, "ja")[0]
    assert not any(first[key].isascii() for key in ("happened", "did", "left"))


@pytest.mark.parametrize("is_deleted", [True, False])
@on_loop
async def test_change_that_ends_failure_of_destination_emits_closing_event(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_deleted: bool
) -> None:
    """The peers conclude from these events which node can announce an incident."""
    monkeypatch.setattr("agent.notify.outbox.REPORT_FAILURE_AFTER_S", 0)
    monkeypatch.setattr("agent.notify.outbox.retry_delay_s", lambda _failures: 0.01)
    dead = HOOK.format(name="dead", port=free_port(), limit="10s")
    async with running_notifier(tmp_path, read_config(write_config(tmp_path, more=dead))) as (notifier, log):
        log.add(notice("1"))
        await until(lambda: any(entry.notice.kind is Kind.DESTINATION_FAILED for entry in log.all()))
        changed = "" if is_deleted else f'{dead}notices = ["drill"]\n'
        notifier.reconfigure(read_config(write_config(tmp_path, more=changed)))
        await until(lambda: any(entry.notice.kind is Kind.DESTINATION_MENDED for entry in log.all()))
