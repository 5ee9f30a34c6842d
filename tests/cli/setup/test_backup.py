"""Tests for `kage backup`, which restores the configuration and the cluster key unless they conflict with a
running cluster.
"""

import os
import pty
import re
import shutil
import stat
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.cli.main import main
from agent.comm import keys
from agent.comm.passive_probe import collect_heartbeats
from agent.config.load import load
from agent.reconfig.active import save_config
from agent.reconfig.history import HISTORY_FILE
from recovery_kits.registry import kits
from tests.support.loopback import Loopback, loopback
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Loopback]:
    with loopback(tmp_path, grace="0s") as made:
        yield made


@pytest.fixture
def backup(cluster: Loopback) -> Path:
    file = cluster.home / "backup.tar.gz"
    assert kage(cluster, "create", str(file)) == 0
    return file


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lengthen the time that a restore listens for a running peer, because a busy host may stall the peer's
    agent.
    """
    monkeypatch.setattr("agent.cli.setup.backup.LISTEN_INTERVALS", 300)


def kage(cluster: Loopback, *argv: str, node: str = "a") -> int:
    """Run `kage backup` with the paths of `node`, whose agent may be running, and return the exit code."""
    home = cluster.home
    places = ("--config", f"{home}/cluster.toml", "--socket", f"{home}/{node}/run/agent.sock")
    here = ("--state-dir", f"{home}/{node}/state", *(("--node", node) if argv[0] == "restore" else ()))
    return main(["backup", *argv, *places, *here])


def edit(cluster: Loopback) -> str:
    """Change the cluster name in the configuration file and return the previous text."""
    file = cluster.home / "cluster.toml"
    before = file.read_text()
    file.write_text(before.replace('name = "loopback"', 'name = "edited"'))
    return before


def test_restore_recreates_config_and_key_with_private_modes(
    cluster: Loopback, backup: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file, key = cluster.home / "cluster.toml", cluster.home / "key"
    text, secret = file.read_text(), key.read_text()
    assert stat.S_IMODE(backup.stat().st_mode) == 0o600
    assert secret.strip() not in capsys.readouterr().out
    file.unlink()
    key.unlink()
    assert kage(cluster, "restore", str(backup)) == 0
    assert (file.read_text(), key.read_text()) == (text, secret)
    assert stat.S_IMODE(key.stat().st_mode) == 0o400
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert kage(cluster, "restore", str(backup)) == 0
    assert capsys.readouterr().out.endswith(
        "the configuration and the cluster key already match the backup.\n"
    )


def test_result_and_help_say_that_the_data_needs_another_command(cluster, capsys):
    assert kage(cluster, "create", str(cluster.home / "new.tar.gz")) == 0
    assert "no application data, which `kage mirror snapshot` backs up" in capsys.readouterr().out
    main(["help"])
    assert re.search(r"mirror .* back up or restore data", capsys.readouterr().out)


def test_restore_warns_that_the_agent_will_reject_the_loss_of_a_directory(cluster, capsys):
    file, archive = cluster.home / "cluster.toml", str(cluster.home / "old.tar.gz")
    before = f"""{file.read_text()}
[hierarchy.shop]
nodes = ["a", "b"]
resource.shop-unit = {{ kit = "systemd", unit = "shop.service" }}
resource.volume = {{ kit = "filesystem", device = "/dev/vdb", mount_point = "/mnt/shop" }}
"""
    mount = '{ kit = "filesystem", device = "/mnt/shop/new", mount_point = "/srv/new", options = "bind" }'
    file.write_text(before)
    assert kage(cluster, "create", archive) == 0
    file.write_text(f"{before}resource.new = {mount}\n")
    save_config(cluster.home / "a/state", load(file, kits(), None), 0.0)
    assert kage(cluster, "restore", archive, "--yes") == 0
    assert "shop-unit would run without its current data in /srv/new" in capsys.readouterr().out


def test_backup_contains_only_config_history_and_key(cluster: Loopback) -> None:
    state, file = cluster.home / "a/state", cluster.home / "with-history.tar.gz"
    agent = cluster.start("a")
    wait_until(lambda: agent.status() is not None and (state / HISTORY_FILE).exists())
    agent.stop()
    assert (state / "state.db").exists()
    assert kage(cluster, "create", str(file)) == 0
    with tarfile.open(file) as archive:
        assert archive.getnames() == ["cluster.key", "cluster.toml", HISTORY_FILE]
    history = (state / HISTORY_FILE).read_bytes()
    for each in (state / HISTORY_FILE, cluster.home / "cluster.toml"):
        each.unlink()
    assert kage(cluster, "restore", str(file)) == 0
    assert (state / HISTORY_FILE).read_bytes() == history


def test_restore_shows_diff_and_replaces_files_only_after_confirmation(
    cluster: Loopback, backup: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    file = cluster.home / "cluster.toml"
    text = edit(cluster)
    edited = file.read_text()
    ours, theirs = pty.openpty()
    with os.fdopen(os.dup(theirs)) as terminal:
        monkeypatch.setattr("sys.stdin", terminal)
        os.write(ours, b"no\n")
        assert kage(cluster, "restore", str(backup)) == 1
        assert file.read_text() == edited
        said = capfd.readouterr().err
        assert '-name = "edited"\n+name = "loopback"\n' in said
        assert "no files were replaced" in said
        os.write(ours, b"yes\n")
        assert kage(cluster, "restore", str(backup)) == 0
    os.close(ours)
    os.close(theirs)
    assert file.read_text() == text


def test_restore_without_terminal_requires_yes_option(
    cluster: Loopback, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = edit(cluster)
    with Path(os.devnull).open() as nothing:
        monkeypatch.setattr("sys.stdin", nothing)
        assert kage(cluster, "restore", str(backup)) == 2
        assert kage(cluster, "restore", str(backup), "--yes") == 0
    assert (cluster.home / "cluster.toml").read_text() == text


def test_restore_under_running_agent_is_rejected_with_instructions(
    cluster: Loopback, backup: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    agent = cluster.start("a")
    wait_until(lambda: agent.status() is not None)
    edit(cluster)
    (cluster.home / "key").unlink()
    keys.generate(cluster.home / "key")
    before = [(cluster.home / name).read_text() for name in ("cluster.toml", "key")]
    assert kage(cluster, "restore", str(backup), "--yes") == 1
    assert [(cluster.home / name).read_text() for name in ("cluster.toml", "key")] == before
    said = capsys.readouterr().err
    assert "this node is running with a different configuration" in said
    assert "kage config apply cluster.toml" in said
    assert "this node is running with a different cluster key" in said


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("what", ["configuration", "key"])
def test_restore_rejects_backup_that_differs_from_running_peer(
    cluster: Loopback,
    backup: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    what: str,
) -> None:
    """The backup is older than the configuration or key that the running peer uses."""
    if what == "key":
        (cluster.home / "key").unlink()
        keys.generate(cluster.home / "key")
    else:
        edit(cluster)
    other = cluster.start("b")
    wait_until(lambda: other.status() is not None)
    shutil.copy(cluster.home / "cluster.toml", cluster.home / "of-b.toml")
    (cluster.home / "cluster.toml").unlink()
    (cluster.home / "key").unlink()
    if what == "key":  # No heartbeat can be decrypted with the old key, so a long wait is useless.
        monkeypatch.setattr(
            "agent.cli.setup.backup.collect_heartbeats", lambda *how: collect_heartbeats(*how[:-1], 0.3)
        )
    assert kage(cluster, "restore", str(backup), "--yes") == 1
    assert re.search(
        rf"a different (cluster )?{what} is (active|in use) on b\. Copy ", capsys.readouterr().err
    )
    assert not (cluster.home / "cluster.toml").exists()


@pytest.mark.usefixtures("patient")
def test_restore_accepts_backup_that_matches_running_peer(cluster: Loopback, backup: Path) -> None:
    other = cluster.start("b")
    wait_until(lambda: other.status() is not None)
    (cluster.home / "cluster.toml").unlink()
    assert kage(cluster, "restore", str(backup)) == 0


@pytest.mark.parametrize("content", [b"", b"no archive", b"\x1f\x8b\x08\x00cut off"])
def test_restore_rejects_file_that_is_not_archive(
    cluster: Loopback, capsys: pytest.CaptureFixture[str], content: bytes
) -> None:
    file = cluster.home / "strange"
    file.write_bytes(content)
    assert kage(cluster, "restore", str(file)) == 2
    assert "strange is not an archive" in capsys.readouterr().err


def test_restore_rejects_archive_without_config_and_key(
    cluster: Loopback, capsys: pytest.CaptureFixture[str]
) -> None:
    file = cluster.home / "other.tar.gz"
    with tarfile.open(file, "w:gz") as archive:
        archive.add(cluster.home / "script", "etc/passwd")
    assert kage(cluster, "restore", str(file)) == 2
    assert "does not contain cluster.key, cluster.toml" in capsys.readouterr().err


def test_create_does_not_overwrite_existing_backup(
    cluster: Loopback, backup: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = backup.read_bytes()
    assert kage(cluster, "create", str(backup)) == 1
    assert backup.read_bytes() == before
    assert "already exists" in capsys.readouterr().err
