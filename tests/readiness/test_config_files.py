"""Tests the guards of a copy of a configuration file. `tests/systemd` tests copies between two hosts."""

import errno
import os
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from agent.api.requests.files import MAX_FILE_BYTES, Difference, FileContent, FileRequest
from agent.readiness.comparison.scope import Scope
from agent.readiness.files import disk, service
from tests.readiness.test_readiness import certificate, pair
from tests.support.capabilities import ROOT, needs
from tests.support.in_process_agent import ME, PEER
from tests.support.waiting import on_loop


def prepare(home: Path, content: bytes = b"new") -> tuple[Path, Difference, FileContent]:
    """Return a standby's file, its difference from the owner's, and the owner's file."""
    (home / "etc").mkdir()
    (path := home / "etc/app.conf").write_text("old")
    (home / "source").write_bytes(content)
    source = disk.read_content(home / "source", Scope())
    return path, Difference(str(path), source.state, disk.read_file(path, Scope())[0]), source


def test_failed_copy_keeps_old_file_and_can_be_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    path, difference, source = prepare(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fchmod", fail)
        with pytest.raises(OSError, match="full"):
            disk.write_file(path, source.state, source.content, {})
    assert [file.read_text() for file in path.parent.iterdir()] == ["old"]
    backup = Path(service._install(difference, source, Scope(), tmp_path))
    assert (path.read_text(), backup.read_text(), backup.parent.stat().st_mode & 0o77) == ("new", "old", 0)


@pytest.mark.parametrize("reason", ["has changed", "larger than", "is missing", "create the user"])
def test_refused_copy_changes_nothing(tmp_path: Path, reason: str) -> None:
    path, difference, source = prepare(tmp_path, b"x" * (MAX_FILE_BYTES + (reason == "larger than")))
    assert source.state
    if reason == "has changed":
        path.chmod(0o700)
    elif reason == "is missing":
        source = replace(source, state=replace(source.state, link="absent"), needs_target=True)
    elif reason == "create the user":
        source = replace(source, state=replace(source.state, user="no-such-user"))
    with pytest.raises((ValueError, OSError), match=reason):
        service._install(replace(difference, on_owner=source.state), source, Scope(), tmp_path)
    assert [file.read_text() for file in path.parent.iterdir()] == ["old"]


@needs(ROOT)
def test_only_links_of_root_are_followed(tmp_path: Path) -> None:
    path, _, source = prepare(tmp_path)
    (link := tmp_path / "link").symlink_to(path.parent)
    assert disk.read_file(link / path.name, Scope())[1] == b"old"
    os.lchown(link, 1, 1)
    with pytest.raises(PermissionError):
        disk.write_file(link / path.name, source.state, b"new", {})


@pytest.mark.slow
@pytest.mark.parametrize(("days", "is_accepted"), [(60, True), (30, False)])
@on_loop
async def test_own_certificate_is_accepted_only_with_the_same_expiry(
    tmp_path, monkeypatch, days, is_accepted
):
    path = tmp_path / "server.pem"
    certificate(path, 60)
    on_owner = disk.read_content(path, Scope()).state
    async with pair(tmp_path) as (owner, standby):
        (name,) = owner.node.context.machines
        monkeypatch.setattr(owner.readiness.needs, "_files", lambda _name: [path])
        reply = await owner.readiness.needs._describe_needs(name)
        certificate(path, days)
        difference = Difference(str(path), on_owner, disk.read_content(path, Scope()).state)
        files = service.ConfigFiles(standby.context, standby.readiness.application_files)
        monkeypatch.setattr(standby.readiness.needs, "fetch", AsyncMock(return_value=reply))
        assert await files._find_own_certificates(ME, name, [difference]) == [str(path)] * is_accepted


@pytest.mark.slow
@on_loop
async def test_file_that_is_not_compared_is_neither_served_nor_changed(tmp_path: Path) -> None:
    path, difference, _ = prepare(tmp_path)
    async with pair(tmp_path) as agents:
        owner, _ = (service.ConfigFiles(agent.context, agent.readiness.application_files) for agent in agents)
        (name,) = agents[0].node.context.machines
        assert not (await owner.submit(PEER, FileRequest("compare", name))).error
        removal = FileRequest("copy", name, replace(difference, on_owner=None))
        assert "since the comparison" in (await owner.submit(PEER, removal)).error
        assert "not a standby" in (await owner.submit(ME, removal)).error
        served = await agents[1].rpc.call(ME, service.GET_CONTENT, (name, str(path)))
    assert (served.content, path.read_text()) == (b"", "old")
