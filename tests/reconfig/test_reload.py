"""Tests that a reload on one node either activates the changed configuration or rejects it with reasons."""

import asyncio
import errno
import os
import threading
from pathlib import Path
from unittest.mock import patch

import pytest

from agent.config.load import parse, read_text
from agent.config.model import Config
from agent.core.effects import Kind
from agent.core.events import Stopping
from agent.core.messages import BringInService, TakeOutOfService
from agent.core.text.output import join_output
from agent.core.text.phrases import message
from agent.daemon.main import build_reloader
from agent.reconfig import reload as module
from agent.reconfig import validation
from agent.reconfig.active import SAVED_KEYS_FILE, read_saved_config, save_config
from agent.reconfig.reload import Reloader
from agent.reconfig.startup import StartupConfig
from agent.runtime.request_status import Status
from agent.runtime.result import Result
from agent.system.clock import boottime_ms
from recovery_kits.registry import kits
from tests.reconfig.config_edits import WEB, rewrite
from tests.support.in_process_agent import (
    ME,
    NAME,
    make_agent,
    notices_of_kind,
    read_config,
    running,
    write_config,
)
from tests.support.messages import english, fields
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow


@on_loop
async def test_valid_change_is_activated_and_reported(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    reloader, port = build_reloader(agent), agent.config.paths[0].port
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        assert fields(await reloader.reload(), "changed-nothing")
        loaded_time, digest = reloader.loaded_time, agent.config.digest
        write_config(tmp_path, port=port, more=WEB)
        result = await reloader.reload()
        assert result.accepted, result.text
        assert agent.config.digest in result.text
        assert digest not in result.text
        assert WEB in agent.config.text
        assert reloader.loaded_time > loaded_time
        assert notices_of_kind(agent, "config-loaded")
        assert [each.tag for each in agent.node.state.cluster.hierarchies[0].resources] == ["db", "web"]
        await until(lambda: agent.node and agent.node.context.machines[NAME].all_active)


@on_loop
async def test_invalid_file_is_rejected_with_all_errors_and_changes_nothing(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    before, reloader, port = agent.config, build_reloader(agent), agent.config.paths[0].port
    async with running(agent):
        path = write_config(tmp_path, port=port, more='colour = "red"\n[hierarchies.x]\n')
        result = await reloader.reload()
        assert not result.accepted
        assert "colour" in result.text
        assert "hierarchies" in result.text
        assert f"{path}:" in result.text
        assert agent.config is before
        (refused,) = notices_of_kind(agent, "config-refused")
        assert refused.notice.text == english("about", what=english("config-stays"), why=result.text)
        for broken in (b"", b"[", b"\xff\xfe"):
            path.write_bytes(broken)
            assert not (await reloader.reload()).accepted
        path.unlink()
        assert "does not exist" in (await reloader.reload()).text
        assert agent.config is before
        write_config(tmp_path, port=port)
        assert fields(await reloader.reload(), "changed-nothing")


def is_rejected(reloader: Reloader, reason: str = "") -> bool:
    """Return whether the reloader reports the file as rejected, with `reason` in its explanation."""
    found = reloader.rejection
    return found is not None and reason in join_output(found.reason, found.output)


@on_loop
async def test_file_without_local_node_is_rejected_with_single_error(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    async with running(agent):
        rewrite(tmp_path, ('a = "127.92', 'c = "127.92'), ('["a", "b"]', '["c", "b"]'))
        refused = (await build_reloader(agent).reload()).text
        assert refused == f"{tmp_path}/cluster.toml does not define this node, a; it defines only b, c"


@on_loop
async def test_hierarchy_rename_is_rejected_until_out_of_service(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    before, reloader = agent.config, build_reloader(agent)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        rewrite(tmp_path, ("hierarchy.app", "hierarchy.shop"))
        result = await reloader.reload()
        assert not result.accepted
        assert (
            "app while it is in service on a: the new configuration renames the hierarchy to shop"
            in result.text
        )
        assert agent.config is before
        assert is_rejected(reloader, result.text)
        assert (await agent.command(TakeOutOfService(hierarchy=NAME))).accepted
        await until(lambda: notices_of_kind(agent, "out-of-service"))
        assert (await reloader.reload()).accepted
        assert not is_rejected(reloader)
        rewrite(tmp_path, ('"inside"', '"outside"'), ('"50ms"', '"60ms"'))
        result = await reloader.reload()
        assert "cluster.name changed" in result.text
        assert "heartbeat" in result.text


@on_loop
async def test_stopping_agent_does_not_reload(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    before, reloader = agent.config, build_reloader(agent)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        assert (await agent.command(TakeOutOfService(hierarchy=NAME))).accepted
        await until(lambda: notices_of_kind(agent, "out-of-service"))
        rewrite(tmp_path, ('id = "x"', 'id = "z"'))
        agent.feed(Stopping(boottime_ms()))
        assert fields(await reloader.reload(), "reload-while-stopping") == {}
        assert agent.config is before


@pytest.mark.parametrize(
    ("was", "now", "why"),
    [
        ("hierarchy.app", "hierarchy.shop", "cannot change app while it is in service on a"),
        ('id = "x"', 'id = "z"', english("started-meanwhile", tag="db")),
    ],
    ids=["renamed", "changed"],
)
@on_loop
async def test_reload_is_rolled_back_if_hierarchy_starts_during_save(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, was: str, now: str, why: str
) -> None:
    agent = await make_agent(tmp_path)
    reloader, before = build_reloader(agent), agent.config
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        assert (await agent.command(TakeOutOfService(hierarchy=NAME))).accepted
        await until(lambda: notices_of_kind(agent, "out-of-service"))
        keep = reloader._save

        async def slowly(config: Config, _timeout_s: float | None = None) -> None:
            await keep(config)
            if config is not before:
                await agent.command(BringInService(hierarchy=NAME, node=ME))
                await until(lambda: len(notices_of_kind(agent, "in-service")) == 2)

        monkeypatch.setattr(reloader, "_save", slowly)
        rewrite(tmp_path, (was, now))
        result = await reloader.reload()
        assert not result.accepted
        assert why in result.text
        assert agent.config is before
        kept = read_saved_config(tmp_path / "state")
        assert kept is not None
        assert kept.text == before.text


@on_loop
async def test_changed_check_script_must_pass_and_restarts_nothing(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    reloader = build_reloader(agent)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        done = len(notices_of_kind(agent, "action-finished"))
        rewrite(tmp_path, ('quick_check = "/bin/true"', 'quick_check = "/bin/false"'))
        refused = (await reloader.reload()).text
        assert "the resource's quick check fails with the new parameters" in refused
        assert "if db really is broken, run kage stop db --above" in refused
        rewrite(tmp_path, ('quick_check = "/bin/false"', 'quick_check = "/bin/echo"\ninfo = "other"'))
        assert (await reloader.reload()).accepted
        assert len(notices_of_kind(agent, "action-finished")) == done


@on_loop
async def test_only_explicit_reload_restarts_changed_resource(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path, read_config(write_config(tmp_path, more=WEB)))
    reloader, before = build_reloader(agent), agent.config
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        mark = len(notices_of_kind(agent, "action-finished"))
        rewrite(tmp_path, ('id = "y"', 'id = "z"'))
        await reloader.handle_file_change()
        assert agent.config is before
        assert is_rejected(reloader, english("saving-stops-no-resource", tags="web"))
        preview = await reloader.preview()
        assert fields(preview, "would-restart") == {"tags": ["web"]}
        assert agent.config is before
        result = await reloader.reload()
        assert result.accepted
        assert fields(result, "resources-restarted") == {"tags": ["web"]}
        await until(lambda: len(notices_of_kind(agent, "action-finished")) == mark + 2)
        done = notices_of_kind(agent, "action-finished")[mark:]
        assert [(each.notice.tag, each.notice.phrase) for each in done] == [
            ("web", message("action-ended", action="remove", outcome=message("outcome-ok"))),
            ("web", message("action-ended", action="restore", outcome=message("outcome-ok"))),
        ]


@on_loop
async def test_missing_script_is_rejected_once_before_activation(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    reloader, before = build_reloader(agent), agent.config
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        write_config(tmp_path, port=agent.config.paths[0].port, more=WEB.replace("/bin/true", "/opt/strat"))
        await reloader.handle_file_change()
        assert is_rejected(reloader, "web: /opt/strat: No such file or directory")
        assert agent.config is before
        await reloader.handle_file_change()
        assert len(notices_of_kind(agent, "config-refused")) == 1, "the same refusal is told once"


@on_loop
async def test_reload_is_rejected_when_disk_read_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent, back = await make_agent(tmp_path), threading.Event()
    reloader = build_reloader(agent)

    def hang(path: Path) -> str:
        back.wait(30)
        return read_text(path)

    monkeypatch.setattr(validation, "read_text", hang)
    async with running(agent):
        # Shorten the timeout only while the disk hangs.
        with patch.object(reloader._disk._runner, "_timeout_s", 0.05):
            assert "the disk did not respond within 0.05 s" in (await reloader.reload()).text
        await reloader.handle_file_change()
        back.set()
        await until(lambda: not reloader._disk.pending_count)
        assert (await reloader.reload()).accepted


@on_loop
async def test_late_write_of_rejected_configuration_is_reverted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent, back = await make_agent(tmp_path), threading.Event()
    reloader, before = build_reloader(agent), agent.config

    async def impatiently(config: Config, _timeout_s: float | None = None) -> None:
        # Shorten the timeout only while the disk hangs.
        with patch.object(reloader._disk._runner, "_timeout_s", 0.05):
            await Reloader._save(reloader, config)

    def hang(directory: Path, config: Config, accepted_time: float) -> None:
        back.wait(30)
        save_config(directory, config, accepted_time)

    monkeypatch.setattr(module, "save_config", hang)
    monkeypatch.setattr(reloader, "_save", impatiently)
    async with running(agent):
        write_config(tmp_path, port=before.paths[0].port, more=WEB)
        assert fields(await reloader.reload(), "config-unsavable")
        back.set()
        await until(lambda: not reloader._disk.pending_count)
        kept = read_saved_config(tmp_path / "state")
        assert kept is not None
        assert kept.text == before.text


@on_loop
async def test_unchanged_file_triggers_no_reload(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    reloader, port = build_reloader(agent), agent.config.paths[0].port
    async with running(agent):
        await reloader.handle_file_change()
        assert not notices_of_kind(agent, "config-loaded")
        write_config(tmp_path, port=port, more=WEB)
        await reloader.handle_file_change()
        assert len(notices_of_kind(agent, "config-loaded")) == 1
        assert reloader.rejection is None


@on_loop
async def test_later_apply_cancels_pending_restart(
    tmp_path: Path,
) -> None:
    agent = await make_agent(tmp_path)
    before = agent.config.text
    slower = before.replace('dead_after = "500ms"', 'dead_after = "900ms"')
    refused_digest = parse(slower, agent.config.source, kits()).digest
    reloader = build_reloader(agent, StartupConfig(agent.config, "not by a restart alone", refused_digest))
    async with running(agent):
        for later in (before, f"{before}# another word", before + WEB):
            assert (await reloader.apply_and_wait(slower)) == Result(
                Status.PENDING, message("restart-for-config")
            )
            assert reloader.rolling_restart.pending_config is not None
            early = await reloader.preview(slower + WEB)
            assert fields(early, "restart-pending") == {
                "digest": refused_digest,
                "then": message("retry-after-restart"),
            }
            assert (await reloader.apply_and_wait(later)).accepted
            assert reloader.rolling_restart.pending_config is None
        (tmp_path / "cluster.toml").write_text(slower)
        assert "not by a restart alone" in (await reloader.reload()).text


@on_loop
async def test_pending_configuration_is_saved_at_exit_unless_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await make_agent(tmp_path)
    before = agent.config.text
    slower = before.replace('dead_after = "500ms"', 'dead_after = "900ms"')
    reloader = build_reloader(agent)
    async with running(agent):
        await reloader.save_active()
        assert (await reloader.apply_and_wait(slower)).accepted
    with monkeypatch.context() as patched:
        patched.setattr("agent.reconfig.active.replace_file", raise_disk_full)
        reloader.rolling_restart.finish()
    for text in (before, slower):
        kept = read_saved_config(agent.state_dir)
        assert kept is not None
        assert kept.text == text
        reloader.rolling_restart.finish()


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (
            ("hierarchy.app", "hierarchy.shop"),
            "app while it is in service on a: the new configuration renames the hierarchy",
        ),
        (('id = "x"', 'id = "z"'), "db would change while in service"),
    ],
    ids=["renamed", "another resource"],
)
@on_loop
async def test_restart_is_deferred_if_it_would_disrupt_newly_started_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: tuple[str, str], why: str
) -> None:
    monkeypatch.setattr("agent.reconfig.rolling_restart.WARN_AFTER_S", 0.0)
    agent = await make_agent(tmp_path)
    before, reloader = agent.config.text, build_reloader(agent)
    async with running(agent):
        await reloader.save_active()
        await until(lambda: notices_of_kind(agent, "in-service"))
        await agent.command(TakeOutOfService(hierarchy=NAME))
        await until(lambda: not reloader.validator.active_resources())
        changed = before.replace(*change).replace('"50ms"', '"60ms"')
        assert (await reloader.apply_and_wait(changed)) == Result(
            Status.PENDING, message("restart-for-config")
        )
        await agent.command(BringInService(hierarchy=NAME, node=ME))
        await until(lambda: len(notices_of_kind(agent, "in-service")) == 2)
        waiting = asyncio.create_task(reloader.rolling_restart.run())
        await until(lambda: notices_of_kind(agent, "config-refused") or waiting.done())
        assert waiting.cancel()
        assert why in notices_of_kind(agent, "config-refused")[0].notice.text
    reloader.rolling_restart.finish()  # As if the agent had been stopped externally.
    kept = read_saved_config(agent.state_dir)
    assert kept is not None
    assert kept.text == before


@on_loop
async def test_apply_and_wait_returns_final_result_despite_response_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await make_agent(tmp_path)
    reloader = build_reloader(agent)
    monkeypatch.setattr(module, "RESPONSE_TIMEOUT_S", 0.0)
    async with running(agent):
        assert (await reloader.reload()).message == message("reload-in-progress")
        assert not (await reloader.apply_and_wait("[")).accepted


@on_loop
async def test_oversized_file_is_rejected_without_being_read(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    reloader = build_reloader(agent)
    async with running(agent):
        os.truncate(tmp_path / "cluster.toml", 1 << 40)
        await reloader.handle_file_change()
        assert is_rejected(reloader, "exceeds the limit of 1 MiB")


@on_loop
async def test_deleted_file_is_reported_once_until_restored(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    reloader = build_reloader(agent)
    async with running(agent):
        for name, refused in (
            ("cluster.toml", lambda: reloader.rejection),
            ("cluster.key", lambda: reloader.key_file.rejection),
        ):
            (tmp_path / name).rename(tmp_path / "away")
            for _ in range(2):
                await reloader.handle_file_change()
            assert refused() is not None
            (tmp_path / "away").rename(tmp_path / name)
            await reloader.handle_file_change()
            assert refused() is None
        configuration, keys = (each.notice.text for each in notices_of_kind(agent, "config-refused"))
        assert f"{tmp_path}/cluster.toml: the file does not exist" in configuration
        assert (
            english("keys-missing", path=tmp_path / "cluster.key", copy=tmp_path / "state" / SAVED_KEYS_FILE)
            in keys
        )


def raise_disk_full(_path: Path, _content: bytes) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


@on_loop
async def test_full_disk_warning_lasts_until_active_configuration_is_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await make_agent(tmp_path)
    reloader = build_reloader(agent)
    async with running(agent):
        with monkeypatch.context() as patched:
            patched.setattr("agent.reconfig.active.replace_file", raise_disk_full)
            for _ in range(2):
                await reloader.start()
            assert f"{tmp_path}/state: No space left" in str(
                agent.conditions.get(Kind.STORE_FAILED, "configuration")
            )
            assert len(notices_of_kind(agent, "store-failed")) == 1
        await reloader.save_active()
        assert not agent.conditions.get(Kind.STORE_FAILED, "configuration")
        assert len(notices_of_kind(agent, "store-mended")) == 1
        assert read_saved_config(tmp_path / "state") is not None
