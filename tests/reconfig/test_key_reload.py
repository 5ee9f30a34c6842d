"""Tests that a changed key file is activated immediately or rejected with a reason, and no key is
disclosed.
"""

from pathlib import Path

import pytest

from agent.comm.keys import KEY_BYTES, Keyring
from agent.core.text.phrases import message
from agent.daemon.main import build_reloader
from tests.support.in_process_agent import KEY, make_agent, notices_of_kind, running
from tests.support.messages import fields, shows
from tests.support.waiting import on_loop


def write_keys(home: Path, *keys: bytes) -> None:
    new = home / "new.key"
    new.write_text("".join(key.hex() + "\n" for key in keys))
    new.chmod(0o400)
    new.replace(home / "cluster.key")


@on_loop
async def test_changed_key_file_is_activated_and_reported_by_key_ids(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    reloader, new = build_reloader(agent), b"\x02" * KEY_BYTES
    async with running(agent):
        for keys in ((KEY, new), (new, KEY), (new,)):
            write_keys(tmp_path, *keys)
            await reloader.handle_file_change()
            assert agent.comm.key_ids == Keyring(keys).ids
        assert [each.notice.phrase for each in notices_of_kind(agent, "config-loaded")] == [
            message("keys-in-force", keys=str(Keyring(keys))) for keys in ((KEY, new), (new, KEY), (new,))
        ]
        await reloader.handle_file_change()
        assert len(notices_of_kind(agent, "config-loaded")) == 3, "what says the same is no reload"


@on_loop
async def test_invalid_key_file_is_rejected_without_disclosing_its_contents(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    reloader, before, path = build_reloader(agent), agent.comm.key_ids, tmp_path / "cluster.key"
    async with running(agent):
        write_keys(tmp_path, KEY, KEY)
        assert "the same key twice" in (await reloader.reload()).text
        write_keys(tmp_path, b"\x02" * KEY_BYTES)
        assert "none of the keys in use" in (await reloader.reload()).text
        path.chmod(0o644)
        assert f"chmod 0400 {path}" in (await reloader.reload()).text
        path.unlink()
        result = await reloader.reload()
        assert not result.accepted
        assert shows(result.text, "keys-missing", path=path)
        assert shows(result.text.partition("\n")[0], "changed-nothing"), "the configuration is another matter"
        assert agent.comm.key_ids == before
        refused = notices_of_kind(agent, "config-refused")
        assert len(refused) == 4
        assert all(fields(each, "about")["what"] == message("keys-stay") for each in refused)
        assert not any("0202" in each.notice.text for each in refused)
        write_keys(tmp_path, KEY)
        assert (await reloader.reload()).accepted


@on_loop
async def test_missing_new_key_file_is_reported_before_restart_is_advised(
    tmp_path: Path,
) -> None:
    agent = await make_agent(tmp_path)
    reloader, path = build_reloader(agent), tmp_path / "cluster.toml"
    async with running(agent):
        text = path.read_text()
        path.write_text(text.replace("cluster.key", "cluser.key"))
        refused = (await reloader.reload()).text
        assert "cluser.key: no such file" in refused
        assert "restart" not in refused
        (tmp_path / "cluster.key").rename(tmp_path / "cluser.key")
        assert "cluster.key_file changed; restart" in (await reloader.reload()).text


@on_loop
async def test_reload_is_rejected_if_reading_new_key_file_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await make_agent(tmp_path)
    reloader, path = build_reloader(agent), tmp_path / "cluster.toml"

    def fail(*_: object) -> None:
        raise TimeoutError(110, "the disk didn't answer")

    async with running(agent):
        path.write_text(path.read_text().replace("cluster.key", "other.key"))
        monkeypatch.setattr("agent.reconfig.validation.connectivity_errors", fail)
        result = await reloader.reload()
        assert not result.accepted
        assert "other.key: the disk didn't answer" in result.text
