"""Tests the places outside the database kits at which root handles a path that a user can replace."""

import asyncio
import os
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.backups.restore.exchange import Exchange, Journal
from agent.executor.starts.restore_gate import MARKER, WORK_DIRECTORY
from agent.guided.hosts import directories, system
from agent.guided.hosts.tree_copy import TreeCopy, merge
from agent.guided.steps import StepError
from agent.health.diagnosis import logs
from agent.process.runner import Runner
from agent.protect.inspection import engines
from agent.protect.unprotect import data, moved_database
from agent.readiness.comparison.file_facts import read_facts
from agent.readiness.comparison.links import find_included_files, read_settings
from agent.readiness.jobs import schedules
from agent.system.files.pem import converted_pem
from recovery_kits.filesystem import kit as filesystem
from recovery_kits.haproxy.certificates import pem
from recovery_kits.linux.script_checks import script_findings
from tests.guided.conftest import private_directory
from tests.support.capabilities import ROOT, needs
from tests.support.unprivileged import SECRET, USER, Scene, give, plant_link, scene

__all__ = ["private_directory", "scene"]
pytestmark = [needs(ROOT), pytest.mark.usefixtures("private_directory")]


def create(path: Path, text: str | None = None) -> Path:
    """Create a directory of the user, or a file with `text`."""
    if text is None:
        path.mkdir()
    else:
        path.write_text(text)
    return give(path)


@pytest.mark.parametrize(
    "read",
    [
        lambda path: read_facts(path, follow_links=True).head.decode(),
        lambda path: "".join(read_settings(path)),
        schedules.read_text,
        lambda path: pem._read(path).decode(),
        lambda path: converted_pem(path) or path.read_text(),
    ],
)
def test_reader_follows_link_of_user_only_to_a_file_of_that_user(
    scene: Scene, read: Callable[[Path], str]
) -> None:
    assert read(plant_link(scene.home / "good", create(scene.home / "own", "mine"))) == "mine"
    text = ""
    with suppress(PermissionError):
        text = read(plant_link(scene.home / "bad", scene.secret))
    assert text == ""


def test_settings_include_only_files_that_their_owner_can_read(scene: Scene) -> None:
    own = create(scene.home / "own.conf", "")
    settings = create(scene.home / "main.conf", f"include {own}\ninclude {scene.secret}\n")
    assert find_included_files([settings]) == {own}
    assert find_included_files([give(settings, "root")]) == {own, scene.secret}


def read_logs(run: logs.Run, *locations: Path, user: str = "") -> list[str]:
    return asyncio.run(logs.read_files(run, locations, logs.Period(0, time.time() + 600), [], user=user))


def test_log_that_a_user_has_named_is_read_as_that_user(scene: Scene, tmp_path: Path) -> None:
    own = create(scene.home / "own.log", "mine")
    assert read_logs(Runner(tmp_path), scene.secret, own, user=USER) == ["mine"]


def test_log_directory_that_becomes_a_link_after_the_listing_is_not_read(
    scene: Scene, tmp_path: Path
) -> None:
    directory = create(scene.home / "log")
    create(directory / "secret", "x" * 100)
    runner = Runner(tmp_path)

    async def run(*argv: str, env: dict[str, str]) -> str:
        output = await runner(*argv, env=env)
        if not directory.is_symlink():
            directory.rename(scene.home / "former")
            plant_link(directory, scene.closed)
        return output

    assert read_logs(run, directory) == []


def test_write_test_opens_no_link_that_appears_after_the_deletion(scene: Scene) -> None:
    """A pipe stands in for a device, and a wrapper of rm for the user who wins the race."""
    os.mkfifo(pipe := scene.top / "pipe")
    probe = plant_link(scene.home / filesystem.PROBE_FILE, pipe)
    (wrapper := scene.top / "rm").write_text(f"#!/bin/sh\nln -sfn {pipe} {probe}\n")
    wrapper.chmod(0o755)
    with os.fdopen(os.open(pipe, os.O_RDWR | os.O_NONBLOCK), "rb", buffering=0) as reader:
        command = ["sh", "-c", filesystem._WRITE_SCRIPT, "sh", str(scene.home), probe.name]
        environment = {"PATH": f"{scene.top}:{os.environ['PATH']}", "FULL": "full"}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert (reader.read(1), "File exists" in done.stderr) == (None, True)


def test_script_behind_link_of_user_is_reported(scene: Scene) -> None:
    (finding,) = script_findings(plant_link(scene.home / "start", Path("/bin/true")))
    assert "another user's symbolic link" in finding.problem


def test_start_conf_is_not_written_through_link_of_user(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    (victim := scene.top / "victim").write_text("auto\n")
    monkeypatch.setattr(system, "start_conf", lambda _: plant_link(scene.home / "start.conf", victim))
    monkeypatch.setattr(system, "unit_state", lambda _: Mock(enabled=True))
    for name in ("run", "systemctl", "disable"):
        monkeypatch.setattr(system, name, Mock())
    with pytest.raises(PermissionError):
        system.set_enabled("postgresql@15-main.service", enabled=False)
    assert victim.read_text() == "auto\n"


@pytest.mark.parametrize(
    "act",
    [
        directories.make_mount_point,
        lambda link, _: directories.make_mount_point(link / "new"),
        lambda link, own: directories.rename(own, link / "new"),
        lambda link, own: TreeCopy(own, link / "new", int).copy_idle(),
        lambda link, own: merge(own, link, 0),
        lambda link, _: engines.set_listen_everywhere(link, enabled=True),
    ],
)
def test_move_of_data_follows_no_link_of_user(scene: Scene, act: Callable[[Path, Path], object]) -> None:
    own = create(scene.home / "own")
    own.chmod(0o700)
    create(own / "file", "mine")
    with pytest.raises(PermissionError):
        act(plant_link(scene.home / "link", scene.closed), own)
    assert scene.is_untouched()


def test_move_of_postgresql_settings_copies_only_what_their_user_can_read(scene: Scene) -> None:
    etc, original, copy = (create(scene.home / name) for name in ("etc", "data", "copy"))
    config = create(etc / "postgresql.conf", "port = 1\n")
    plant_link(etc / "taken.conf", scene.secret)
    (etc / "of-root.conf").write_text("public")
    plant_link(copy / "of-root.conf", scene.secret)
    server = engines.Server(
        kit="postgresql", unit="", data=str(original), config=str(config), port=1, listens_everywhere=True
    )
    engines.move_postgresql_config(server, copy, listen_everywhere=False)
    assert scene.is_untouched()
    assert {path.name: (path.read_text(), path.owner()) for path in copy.iterdir()} == {
        "postgresql.conf": ("port = 1\n", USER),
        "of-root.conf": ("public", USER),
    }


def test_return_of_postgresql_settings_replaces_link_of_user_instead_of_its_target(scene: Scene) -> None:
    etc, source = create(scene.home / "etc"), create(scene.home / "data")
    create(source / "pg_hba.conf", "rules")
    target = plant_link(etc / "pg_hba.conf", scene.secret)
    moved_database.restore_postgresql_config(source, etc / "postgresql.conf")
    assert scene.is_untouched()
    assert (target.read_text(), target.owner()) == ("rules", USER)


def test_database_returns_through_link_of_user_only_to_a_directory_of_that_user(scene: Scene) -> None:
    def find_target(name: str, target: Path) -> str:
        link = plant_link(scene.home / name, target)
        return moved_database.Origin(kit="mariadb", unit="", data=str(link)).directory(scene.home).target

    assert find_target("good", own := create(scene.home / "own")) == str(own)
    with pytest.raises(StepError, match="belongs to another user"):
        find_target("bad", scene.closed)


def test_exchange_on_a_volume_gives_away_no_target_of_a_link(scene: Scene) -> None:
    plant_link(scene.home / f"{data.BACKUP_SUFFIX}-partial", scene.closed)
    with pytest.raises(PermissionError):
        data._exchange_entries(create(scene.home / ".unprotect"), scene.home / "backup")
    assert scene.is_untouched()


@pytest.mark.parametrize("is_link", [False, True])
def test_restore_uses_no_work_directory_that_a_user_has_put_in_place(scene: Scene, *, is_link: bool) -> None:
    exchange = Exchange(Mock(roots={"mirror": scene.home}))
    if is_link:
        plant_link(scene.home / WORK_DIRECTORY, scene.closed)
    else:
        create(scene.home / WORK_DIRECTORY)
        plant_link(scene.home / MARKER, scene.secret)
    for act in (
        exchange.mark,
        lambda: exchange.save(Journal(backup="1", from_cluster=None, kept="before-1")),
    ):
        with pytest.raises(PermissionError):
            act()
    assert scene.secret.read_text() == SECRET
    assert scene.is_untouched()
