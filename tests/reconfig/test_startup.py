"""Tests how a starting agent chooses between the saved configuration and an edited file.

The agent starts with the last accepted configuration. A file that was edited while the agent was stopped has
to pass the same checks as a reload.
"""

import asyncio
import json
import socket
import sqlite3
import stat
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from unittest.mock import patch

import pytest

from agent.comm.codec import CHALLENGE_BYTES, NO_REPORT, HeartbeatFrame, encode_heartbeat
from agent.comm.keys import KEY_BYTES, KeyFileError, Keyring
from agent.comm.wire import FrameEncryptor, node_hash, path_hash
from agent.config.errors import ConfigError
from agent.config.model import Config
from agent.config.resolve import comm_paths
from agent.core.ids import HierarchyId
from agent.core.messages import Register
from agent.daemon.main import build_reloader
from agent.reconfig import startup
from agent.reconfig.active import SAVED_CONFIG_FILE, SAVED_KEYS_FILE, read_saved_config, save_config
from agent.reconfig.startup import MissingHierarchyError, select_startup_config, select_startup_keys
from tests.reconfig.config_edits import WEB, rewrite
from tests.reconfig.saved_registers import VERSION, save_registers
from tests.support.in_process_agent import (
    KEY,
    ME,
    PEER,
    make_agent,
    notices_of_kind,
    read_config,
    running,
    write_config,
)
from tests.support.ports import free_port
from tests.support.waiting import on_loop, until


@pytest.fixture(autouse=True)
def loopback_stands_for_the_network(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the validation that rejects a comm path with both loopback and non-loopback addresses."""
    monkeypatch.setattr(comm_paths, "loopback_errors", lambda _drafts: ())


def write_accepted_config(home: Path, more: str = "") -> Path:
    """Write a configuration file, save it as the last accepted configuration, and return its path."""
    path = write_config(home, more=more)
    (home / "state").mkdir()
    save_config(home / "state", read_config(path), 1.0)
    return path


def register_owned_by_peer() -> Register:
    return Register(hierarchy=HierarchyId("app"), term=1, owner=PEER)


@on_loop
async def test_active_configuration_is_saved_with_mode_0600(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    async with running(agent):
        await build_reloader(agent).start()
        kept = read_saved_config(tmp_path / "state")
        assert kept is not None
        assert (kept.text, kept.source) == (agent.config.text, str(tmp_path / "cluster.toml"))
        assert stat.S_IMODE((tmp_path / "state" / SAVED_CONFIG_FILE).stat().st_mode) == 0o600
        write_config(tmp_path, port=agent.config.paths[0].port, more=WEB)
        assert (await build_reloader(agent).reload()).accepted
        kept = read_saved_config(tmp_path / "state")
        assert kept is not None
        assert WEB in kept.text


@on_loop
async def test_saved_configuration_without_hierarchy_names_is_upgraded(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    async with running(agent):
        copy = {"text": agent.config.text, "source": str(agent.config.source), "accepted_time": 1.0}
        (agent.state_dir / SAVED_CONFIG_FILE).write_text(json.dumps(copy))
        await build_reloader(agent).save_active()
    assert read_saved_config(agent.state_dir).hierarchies == {"app"}


def test_startup_uses_saved_configuration_instead_of_edited_file(tmp_path: Path) -> None:
    path = write_accepted_config(tmp_path)
    text = path.read_text()
    for broken in (text.replace("hierarchy.app", "hierarchy.shop"), text + "[", ""):
        path.write_text(broken)
        assert select_startup_config(path, tmp_path / "state", VERSION).config.text == text
    path.unlink()
    beginning = select_startup_config(path, tmp_path / "state", VERSION)
    assert beginning.config.text == text
    assert "does not exist" in beginning.rejection_reason


@on_loop
async def test_edited_file_is_activated_after_initial_checks(tmp_path: Path) -> None:
    before = read_config(write_config(tmp_path))
    write_config(tmp_path, port=before.paths[0].port, more=WEB)
    agent = await make_agent(tmp_path, before)
    async with running(agent):
        await build_reloader(agent).start()
        assert WEB in agent.config.text
        await until(lambda: notices_of_kind(agent, "in-service"))


@on_loop
async def test_unfinished_initial_check_does_not_reject_dry_run(tmp_path: Path) -> None:
    path, slow = write_config(tmp_path), tmp_path / "slow"
    slow.write_text("#!/bin/sh\nsleep 1\nexit 1\n")
    slow.chmod(0o755)
    rewrite(tmp_path, ('quick_check = "/bin/true"', f'quick_check = "{slow}"'))
    held = Register(hierarchy=HierarchyId("app"), term=1, held=True)
    await asyncio.to_thread(save_registers, tmp_path / "state", held)
    agent = await make_agent(tmp_path, read_config(path))
    async with running(agent):
        rewrite(tmp_path, ("hierarchy.app", "hierarchy.shop"))
        result = await build_reloader(agent).preview()
        assert result.accepted, result.text


def test_startup_activates_change_that_needs_restart(tmp_path: Path) -> None:
    path = write_accepted_config(tmp_path)
    save_registers(tmp_path / "state", register_owned_by_peer())
    rewrite(tmp_path, ('"50ms"', '"60ms"'))
    assert select_startup_config(path, tmp_path / "state", VERSION).config.text == path.read_text()


@pytest.mark.parametrize("checks", ['quick_check = "/bin/false"', f'quick_check = "/bin/true"\n{WEB}'])
def test_startup_rejects_restart_change_combined_with_resource_change(tmp_path: Path, checks: str) -> None:
    path = write_accepted_config(tmp_path)
    save_registers(tmp_path / "state", register_owned_by_peer())
    text = path.read_text()
    rewrite(tmp_path, ('"50ms"', '"60ms"'), ('quick_check = "/bin/true"', checks))
    beginning = select_startup_config(path, tmp_path / "state", VERSION)
    assert beginning.config.text == text
    assert (
        "Apply this change separately from the changes that require a restart" in beginning.rejection_reason
    )


def test_standby_startup_activates_restart_and_resource_changes_together(tmp_path: Path) -> None:
    path = write_config(tmp_path)
    rewrite(tmp_path, ('b = "127.92.1.2"', 'b = "198.51.100.1"'), ('b = "127.92.2.2"', 'b = "198.51.100.2"'))
    save_registers(tmp_path / "state", register_owned_by_peer())
    save_config(tmp_path / "state", read_config(path), 1.0)
    rewrite(
        tmp_path, ('"50ms"', '"60ms"'), ('quick_check = "/bin/true"', f'quick_check = "/bin/true"\n{WEB}')
    )
    assert select_startup_config(path, tmp_path / "state", VERSION).config.text == path.read_text()


def test_lease_timing_change_waits_until_nothing_is_in_service(tmp_path: Path) -> None:
    arbiter = 'quorum = "majority"\n', '[arbiter]\nkind = "dynamodb"\ntable = "votes"\n[comm_path.lo1]'
    path = write_config(tmp_path)
    rewrite(tmp_path, ('quorum = "none"\n', arbiter[0]), ("[comm_path.lo1]", arbiter[1]))
    save_registers(tmp_path / "state", register_owned_by_peer())
    save_config(tmp_path / "state", read_config(path), 1.0)
    text = path.read_text()
    rewrite(tmp_path, ('"500ms"', '"900ms"'))
    beginning = select_startup_config(path, tmp_path / "state", VERSION)
    assert beginning.config.text == text
    assert "cluster.dead_after changed" in beginning.rejection_reason
    save_registers(tmp_path / "state", Register(hierarchy=HierarchyId("app"), term=1, held=True))
    assert select_startup_config(path, tmp_path / "state", VERSION).config.text == path.read_text()


def test_startup_rejects_mistyped_local_address(tmp_path: Path) -> None:
    path = write_accepted_config(tmp_path)
    text = path.read_text()
    rewrite(tmp_path, ('a = "127.92.1.1"', 'a = "192.0.2.1"'))
    beginning = select_startup_config(path, tmp_path / "state", VERSION)
    assert beginning.config.text == text
    assert "this host has the address 127.92.1.1, not 192.0.2.1" in beginning.rejection_reason


def test_startup_uses_saved_configuration_if_new_port_is_in_use(tmp_path: Path) -> None:
    path = write_accepted_config(tmp_path)
    text = path.read_text()
    port = free_port()
    with socket.create_server(("127.92.1.1", port)):
        rewrite(tmp_path, ("priority = 1\n", f"priority = 1\nport = {port}\n"))
        beginning = select_startup_config(path, tmp_path / "state", VERSION)
        assert beginning.config.text == text
        assert (
            f"comm_path.lo1: cannot use port {port} on 127.92.1.1: Address already in use"
            in beginning.rejection_reason
        )
    assert select_startup_config(path, tmp_path / "state", VERSION).config.text == path.read_text()


def test_startup_rejects_change_of_all_comm_paths_while_in_service(tmp_path: Path) -> None:
    path = write_accepted_config(tmp_path)
    save_registers(tmp_path / "state", register_owned_by_peer())
    rewrite(tmp_path, ('b = "127.92.1.2"', 'b = "127.92.1.22"'))
    assert select_startup_config(path, tmp_path / "state", VERSION).config.text == path.read_text()
    rewrite(tmp_path, ('b = "127.92.2.2"', 'b = "127.92.2.22"'))
    assert (
        "every comm path changed" in select_startup_config(path, tmp_path / "state", VERSION).rejection_reason
    )


def test_startup_rejects_change_of_last_working_comm_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two addresses of the peer are mistyped, with a restart after each. Then both are corrected."""
    path, mine = write_accepted_config(tmp_path), ("127.92.1.1", "127.92.2.1")
    monkeypatch.setattr("agent.reconfig.startup.is_local", lambda address: str(address) in mine)
    save_registers(tmp_path / "state", register_owned_by_peer())
    right = read_config(path)
    with peer_heartbeats(right, "", source="127.92.1.2"):
        rewrite(tmp_path, ("127.92.2.2", "127.92.2.22"))
        assert select_startup_config(path, tmp_path / "state", VERSION).rejection_reason == ""
        save_config(tmp_path / "state", read_config(path), 1.0)
        rewrite(tmp_path, ("127.92.1.2", "127.92.1.22"))
        assert (
            "b would be unreachable on all of them"
            in select_startup_config(path, tmp_path / "state", VERSION).rejection_reason
        )
        save_config(tmp_path / "state", read_config(path), 1.0)
        path.write_text(right.text)
        assert select_startup_config(path, tmp_path / "state", VERSION).rejection_reason == ""


def test_first_file_after_upgrade_must_define_running_hierarchies(tmp_path: Path) -> None:
    path = write_config(tmp_path)
    save_registers(tmp_path / "state", register_owned_by_peer())
    assert select_startup_config(path, tmp_path / "state", VERSION).config.text == path.read_text()
    rewrite(tmp_path, ("hierarchy.app", "hierarchy.shop"))
    with pytest.raises(MissingHierarchyError, match=r"hierarchy app is missing, but .* in service on b"):
        select_startup_config(path, tmp_path / "state", VERSION)


def test_startup_uses_file_if_first_release_ran_since_last_save(tmp_path: Path) -> None:
    path = write_accepted_config(tmp_path)
    rewrite(tmp_path, ('id = "x"', 'id = "z"'))
    save_registers(tmp_path / "state", register_owned_by_peer())
    with closing(sqlite3.connect(tmp_path / "state" / "state.db")) as database, database:
        database.execute("UPDATE durable SET version = NULL")  # The first release stores no version.
    assert select_startup_config(path, tmp_path / "state", VERSION).config.text == path.read_text()


def test_new_validation_error_is_grandfathered_in_previously_active_file(tmp_path: Path) -> None:
    twice = WEB.replace('id = "y"', 'id = "x"')
    path = write_config(tmp_path, more=twice)
    with pytest.raises(ConfigError, match="is already managed by hierarchy"):
        select_startup_config(path, tmp_path / "state", VERSION)
    save_registers(tmp_path / "state", Register(hierarchy=HierarchyId("app"), term=1, owner=ME))
    beginning = select_startup_config(path, tmp_path / "state", VERSION)
    assert any("is already managed by hierarchy.app.resource.db" in note for note in beginning.config.notes)


def test_damaged_saved_configuration_is_ignored(tmp_path: Path) -> None:
    path = write_accepted_config(tmp_path)
    (tmp_path / "state" / SAVED_CONFIG_FILE).write_bytes(b"")
    assert select_startup_config(path, tmp_path / "state", VERSION).config.text == path.read_text()


def test_startup_uses_file_if_saved_configuration_lacks_running_hierarchy(tmp_path: Path) -> None:
    path = write_accepted_config(tmp_path)
    rewrite(tmp_path, ("hierarchy.app", "hierarchy.shop"))
    save_registers(tmp_path / "state", Register(hierarchy=HierarchyId("shop"), term=1, owner=PEER))
    assert select_startup_config(path, tmp_path / "state", VERSION).config.text == path.read_text()


@pytest.mark.parametrize("mistake", ["", "nam = 1"])
def test_stale_owner_of_deleted_hierarchy_does_not_block_startup(tmp_path: Path, mistake: str) -> None:
    """The hierarchy never started on its owner, or this node missed that it was taken out of service."""
    path = write_accepted_config(tmp_path)
    save_registers(tmp_path / "state", Register(hierarchy=HierarchyId("app"), term=1, owner=ME))
    for names in (("hierarchy.app", "hierarchy.shop"), ("hierarchy.shop", "hierarchy.store")):
        rewrite(tmp_path, names)
        save_config(tmp_path / "state", read_config(path), 2.0)
    text = path.read_text()
    path.write_text(text + mistake)
    assert select_startup_config(path, tmp_path / "state", VERSION).config.text == text


@pytest.mark.parametrize("mistake", ["", "nam = 1"])
def test_startup_fails_if_no_configuration_defines_running_hierarchy(tmp_path: Path, mistake: str) -> None:
    path = write_accepted_config(tmp_path)
    path.write_text(path.read_text() + mistake)
    save_registers(tmp_path / "state", Register(hierarchy=HierarchyId("shop"), term=1, owner=ME))
    with pytest.raises(ConfigError if mistake else MissingHierarchyError):
        select_startup_config(path, tmp_path / "state", VERSION)


# Keys


def test_startup_uses_saved_keys_if_key_file_is_damaged(tmp_path: Path) -> None:
    config = read_config(write_accepted_config(tmp_path))
    Keyring([KEY]).save(tmp_path / "state" / SAVED_KEYS_FILE)
    config.key_file.chmod(0o600)
    config.key_file.write_text("")
    assert select_startup_keys(config, tmp_path / "state").ids == Keyring([KEY]).ids
    (tmp_path / "state" / SAVED_KEYS_FILE).unlink()
    with pytest.raises(KeyFileError, match="contains 0 words"):
        select_startup_keys(config, tmp_path / "state")


@pytest.mark.parametrize("heard", [True, False])
def test_startup_uses_unrelated_key_only_if_no_peer_uses_saved_key(tmp_path: Path, heard: bool) -> None:
    config = config_with_remote_peer(tmp_path)
    (tmp_path / "state").mkdir()
    Keyring([KEY]).save(tmp_path / "state" / SAVED_KEYS_FILE)
    other = Keyring([b"\x02" * KEY_BYTES])
    other.save(config.key_file)
    with peer_heartbeats(config, "") if heard else nullcontext():
        assert select_startup_keys(config, tmp_path / "state").ids == (Keyring([KEY]) if heard else other).ids


# Configurations that the owner already uses


def config_with_remote_peer(home: Path) -> Config:
    """Write and return a configuration in which the peer's addresses are not local to this host."""
    path = write_config(home)
    rewrite(home, ('b = "127.92.1.2"', 'b = "198.51.100.1"'), ('b = "127.92.2.2"', 'b = "198.51.100.2"'))
    return read_config(path)


@contextmanager
def peer_heartbeats(config: Config, digest: str, source: str = "") -> Iterator[None]:
    """Send heartbeats from the peer on one comm path during the block, with `digest` as its configuration."""
    path, stop = config.paths[0], threading.Event()
    frame = HeartbeatFrame(
        sequence=1, challenge=bytes(CHALLENGE_BYTES), echoes=(), leaving=False, version=VERSION,
        config_digest=digest, known=None, revision=None, report=NO_REPORT, keys=Keyring([KEY]).ids,
    )  # fmt: skip
    sealer, to = FrameEncryptor(Keyring([KEY]), PEER, 1), (str(path.addresses[ME]), path.port)

    def send() -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.bind((source, 0))
            while not stop.wait(0.01):
                sender.sendto(
                    sealer.encrypt(node_hash(ME), path_hash(path.name), encode_heartbeat(frame)), to
                )

    thread = threading.Thread(target=send)
    thread.start()
    try:
        # Listening ends early once a heartbeat arrives.
        with patch.object(startup, "LISTEN_INTERVALS", 400):
            yield
    finally:
        stop.set()
        thread.join()


CHANGES = {
    "comm paths": (('a = "127.92.1.1"', 'a = "127.92.1.11"'), ('a = "127.92.2.1"', 'a = "127.92.2.11"')),
    "name of the hierarchy, interval": (("hierarchy.app", "hierarchy.shop"), ('"50ms"', '"60ms"')),
}


@pytest.mark.parametrize("changes", CHANGES.values(), ids=CHANGES)
def test_standby_starts_with_new_file_only_if_owner_uses_it(
    tmp_path: Path, changes: tuple[tuple[str, str], ...]
) -> None:
    before = config_with_remote_peer(tmp_path)
    save_registers(tmp_path / "state", register_owned_by_peer())
    save_config(tmp_path / "state", before, 1.0)
    rewrite(tmp_path, *changes)
    new = read_config(before.source)
    for digest, begun_with in (("another", before), (new.digest, new)):
        with peer_heartbeats(new, digest):
            assert (
                select_startup_config(new.source, tmp_path / "state", VERSION).config.digest
                == begun_with.digest
            )


def test_startup_accepts_new_voters_only_if_no_peer_uses_old_ones(tmp_path: Path) -> None:
    config_with_remote_peer(tmp_path)
    arbiter = '[arbiter]\nkind = "dynamodb"\ntable = "votes"\n[comm_path.lo1]'
    rewrite(tmp_path, ('quorum = "none"\n', 'quorum = "majority"\n'), ("[comm_path.lo1]", arbiter))
    before = read_config(tmp_path / "cluster.toml")
    save_registers(tmp_path / "state", Register(hierarchy=HierarchyId("app"), term=1, held=True))
    save_config(tmp_path / "state", before, 1.0)
    rewrite(tmp_path, ('"votes"', '"others"'))
    new = read_config(before.source)
    with peer_heartbeats(new, before.digest):
        beginning = select_startup_config(new.source, tmp_path / "state", VERSION)
        assert beginning.config.digest == before.digest
        assert "kage config apply" in beginning.rejection_reason
    for others in (nullcontext(), peer_heartbeats(new, new.digest)):
        with others:
            assert select_startup_config(new.source, tmp_path / "state", VERSION).config.digest == new.digest


@on_loop
async def test_missing_file_at_startup_is_reported_once(tmp_path: Path) -> None:
    path = write_accepted_config(tmp_path)
    path.unlink()
    beginning = await asyncio.to_thread(select_startup_config, path, tmp_path / "state", VERSION)
    agent = await make_agent(tmp_path, beginning.config)
    reloader = build_reloader(agent, beginning)
    async with running(agent):
        await reloader.start()
        assert reloader.rejection is not None
        assert "does not exist" in reloader.rejection.reason
        assert len(notices_of_kind(agent, "config-refused")) == 1
