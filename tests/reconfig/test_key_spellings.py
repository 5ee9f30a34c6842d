"""Tests that a change may respell any key, but may introduce a new key only if every node can read it."""

from pathlib import Path

import pytest

from agent.comm import comm
from agent.core.protocol_version import OLDEST_SUPPORTED_VERSION
from tests.support.in_process_agent import ME, PEER
from tests.support.in_process_pair import WEB, running_node, running_pair, text
from tests.support.messages import fields
from tests.support.new_syntax import declare_new_key, program_with_new_key
from tests.support.waiting import on_loop, until, wait_until
from tests.support.workers import POOL_TIMEOUT_S, WORKERS, WorkerCluster

pytestmark = pytest.mark.slow

__all__ = ["text"]

ORIGINAL, PREFERRED = (f'{WEB}{key}.restore = "3min"\n' for key in ("limits", "timeouts"))
PAGER = '\n[notify.pager]\nkind = "webhook"\nurl = "http://127.0.0.1:9/"\n'
NEW_KEY = f"{PAGER}include_output = true\n"


@pytest.fixture(autouse=True)
def new_key(monkeypatch: pytest.MonkeyPatch) -> None:
    declare_new_key(monkeypatch, "include_output")


@on_loop
async def test_respelling_is_applied_everywhere_and_keeps_digest(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        assert (await a.coordinator.apply(text + ORIGINAL, dry_run=False)).accepted
        digest = a.digest
        result = await a.coordinator.apply(text + PREFERRED, dry_run=False)
        assert result.accepted, result.text
        assert (a.digest, b.digest, b.file.read_text()) == (digest, digest, text + PREFERRED)


@on_loop
async def test_new_key_is_rejected_while_older_peer_is_down(
    tmp_path: Path, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(comm, "CURRENT_VERSION", OLDEST_SUPPORTED_VERSION)
    async with running_pair(tmp_path, text) as (a, b):
        await until(lambda: a.node_context.state.peers[PEER].vocabulary == OLDEST_SUPPORTED_VERSION)
        assert not (await a.coordinator.apply(text + NEW_KEY, dry_run=False)).accepted
        assert a.file.read_text() == b.file.read_text() == text
        b.agent.stop()
        await until(lambda: a.agent.rpc.unavailable_reason(PEER))
        a.file.write_text(text + NEW_KEY)
        rejection = fields(await a.reloader.reload(), "config-syntax-unsupported")
        assert (list(rejection["keys"]), rejection["nodes"]) == (["notify.pager.include_output"], [PEER])
        a.file.write_text(text + PREFERRED + PAGER)
        assert (await a.reloader.reload()).accepted


@on_loop
async def test_new_key_that_was_active_at_startup_is_rejected_only_for_peer_known_to_be_older(
    tmp_path: Path, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(comm, "CURRENT_VERSION", OLDEST_SUPPORTED_VERSION)
    changed = text + NEW_KEY.replace("true", "false")
    async with running_node(tmp_path / "a", ME, text + NEW_KEY) as a:
        assert (await a.coordinator.apply(changed, dry_run=True)).accepted
        async with running_node(tmp_path / "b", PEER, text + PAGER):
            await until(lambda: not a.agent.rpc.unavailable_reason(PEER))
        assert not (await a.reloader.preview(changed)).accepted
        assert (await a.reloader.preview(changed, committed=True)).accepted


def test_new_key_is_rejected_until_every_worker_confirms_its_version(tmp_path: Path) -> None:
    cluster = WorkerCluster(tmp_path)
    cluster.program = program_with_new_key("include_output")
    changed = (tmp_path / "cluster.toml").read_text() + NEW_KEY
    try:
        cluster.start_agents("a", "b", *WORKERS[:2])
        api = cluster.agents["a"].api
        wait_until(lambda: cluster.pool("a"), POOL_TIMEOUT_S)
        wait_until(lambda: "than w3 is" in api.apply_config(changed, dry_run=True).text, POOL_TIMEOUT_S)
        cluster.start_agents("w3")
        wait_until(lambda: api.apply_config(changed, dry_run=True).accepted, POOL_TIMEOUT_S)
    finally:
        cluster.close()
