"""Tests that root accesses an unprivileged user's paths only with that user's rights."""

import ctypes
import os
import pwd
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from agent.system.files import user_paths
from tests.support.capabilities import ROOT, needs
from tests.support.unprivileged import SECRET, USER, Scene, give, plant_link, scene

__all__ = ["scene"]
pytestmark = needs(ROOT)
PR_GET_DUMPABLE = 3


def test_acting_limits_only_the_current_thread_until_the_block_ends(scene: Scene) -> None:
    groups = os.getgroups()
    with ThreadPoolExecutor(1) as other:
        other.submit(int).result()
        with user_paths.acting_as(USER):
            assert other.submit(scene.secret.read_text).result() == SECRET
            assert other.submit(os.getgroups).result() == groups
            (scene.home / "new").touch()
        with pytest.raises(PermissionError):
            user_paths.call_as(USER, scene.secret.read_text)
    assert (scene.secret.read_text(), os.getgroups()) == (SECRET, groups)
    assert (scene.home / "new").owner() == USER
    assert ctypes.CDLL(None).prctl(PR_GET_DUMPABLE) == 0


def test_acting_grants_the_supplementary_groups(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    os.chown(scene.secret, 0, 4_242)
    monkeypatch.setattr(os, "getgrouplist", lambda _name, gid: [gid, 4_242])
    assert user_paths.call_as(USER, user_paths.read_text, scene.secret) == SECRET


@pytest.mark.parametrize("via", ["file", "directory", "root's link", "closed parent"])
def test_link_of_user_leads_to_no_file_that_the_user_cannot_read(scene: Scene, via: str) -> None:
    (scene.top / "alias").symlink_to(scene.secret)
    if via == "closed parent":
        scene.secret.chmod(0o644)
        scene.closed.chmod(0o700)
    target = {"directory": scene.closed, "root's link": scene.top / "alias"}.get(via, scene.secret)
    link = plant_link(scene.home / "link", target)
    with pytest.raises(PermissionError, match=f"belongs to {USER}.*{link}"):
        user_paths.read_bytes(link / "secret" if via == "directory" else link)


def test_link_of_user_permits_reading_but_not_writing_a_public_file(scene: Scene) -> None:
    scene.secret.chmod(0o644)
    link = plant_link(scene.home / "link", Path("../closed/secret"))
    assert user_paths.read_text(link) == SECRET
    with pytest.raises(PermissionError):
        user_paths.open_file(link, writable=True)


def test_links_of_root_are_followed_with_the_rights_of_root(scene: Scene) -> None:
    (link := scene.home / "link").symlink_to("../closed")
    assert user_paths.read_text(link / "secret") == SECRET
    assert user_paths.resolve(link / "new/file") == scene.closed / "new/file"
    assert user_paths.find_owner(link) == 0


def test_user_reaches_no_open_file_or_memory_map_of_this_process(scene: Scene) -> None:
    scene.secret.chmod(0o644)
    scene.closed.chmod(0o700)
    with scene.secret.open() as opened:
        for target in (f"/proc/self/fd/{opened.fileno()}", "/proc/self/maps"):
            with pytest.raises(PermissionError):
                user_paths.call_as(USER, user_paths.read_bytes, target)


def test_pipe_device_and_loop_of_links_are_not_opened(scene: Scene) -> None:
    os.mkfifo(scene.home / "pipe")
    for path in (scene.home / "pipe", "/dev/zero"):
        with pytest.raises(OSError, match="not a regular file"):
            user_paths.read_bytes(path)
    with pytest.raises(OSError, match="Too many levels"):
        user_paths.read_bytes(plant_link(scene.home / "loop", Path("loop")))


def test_work_of_root_follows_no_link_of_a_user(scene: Scene) -> None:
    link = plant_link(scene.home / "link", scene.closed)
    with pytest.raises(PermissionError, match="not root's"):
        user_paths.rename(link / "secret", scene.home / "taken")
    for find in (user_paths.resolve, user_paths.find_owner):
        with pytest.raises(PermissionError, match="not root's"):
            find(link)
    assert scene.is_untouched()
    assert user_paths.find_owner(plant_link(scene.home / "own", scene.home)) == pwd.getpwnam(USER).pw_uid


def test_pinned_directory_ignores_a_later_link_and_errors_name_its_path(scene: Scene) -> None:
    (directory := scene.home / "data").mkdir()
    with user_paths.pin_directory(directory) as pinned:
        directory.rename(scene.home / "moved")
        plant_link(directory, scene.closed)
        (pinned / "new").touch()
    assert scene.is_untouched()
    with (
        pytest.raises(FileExistsError, match="moved/new"),
        user_paths.pin_parent(scene.home / "moved/new") as new,
    ):
        new.mkdir()


def test_path_is_replaceable_only_below_a_directory_that_a_user_can_write(scene: Scene) -> None:
    (inner := scene.home / "outer/inner").mkdir(parents=True)
    assert user_paths.is_replaceable(inner)
    assert not user_paths.is_replaceable(scene.home)
    scene.top.chmod(0o1777)
    assert not user_paths.is_replaceable(scene.closed)
    assert user_paths.is_replaceable(give(scene.closed))
