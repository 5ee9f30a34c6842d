"""Tests the owner's proof of a change, and the standby's conditions for installing it."""

import os
import socket
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.api.requests.files import FileContent
from agent.api.requests.follow import Proof, Query
from agent.readiness.comparison.packages import Package
from agent.readiness.comparison.scope import Scope
from agent.readiness.follow import bindings, loads, proof, standby
from agent.readiness.follow.coverage import Reader
from agent.readiness.follow.loads import Instance, Reload
from recovery_kits.contract import Check
from tests.support.waiting import on_loop

CONF = "/etc/app/app.conf"
CHANGED_AT = 100.0
BEFORE = Instance(started_at=50.0, main_pid=7)
AFTER = Instance(started_at=101.0, main_pid=7)


async def find_gap(
    monkeypatch, instance, *, reload=None, path=CONF, checked_at=200.0, outcome="ok", answer=None
):
    monkeypatch.setattr(loads, "inspect_unit", AsyncMock(return_value=instance))
    monkeypatch.setattr(loads, "find_reload", AsyncMock(return_value=reload))
    probe = SimpleNamespace(tracked=False, run=AsyncMock(return_value=answer or Check.ok()))
    monkeypatch.setattr(proof, "build_probes", lambda *_: {"web": probe})
    spec = SimpleNamespace(name="app", resources=[SimpleNamespace(tag="web")])
    config = SimpleNamespace(cluster=SimpleNamespace(hierarchies=[spec]))
    context = SimpleNamespace(config=config)
    activity = SimpleNamespace(checks={"web": SimpleNamespace(time=checked_at, took_ms=10, outcome=outcome)})
    coverage = SimpleNamespace(readers_of=lambda _path: [Reader("web", "web.service", (), is_daemon=True)])
    gap = await proof.Prover(context, Mock(), activity, dict).find_gap("app", coverage, {path: CHANGED_AT})
    return gap and gap["id"]


@pytest.mark.parametrize(
    ("instance", "circumstances", "gap"),
    [
        (AFTER, {}, None),
        (BEFORE, {"reload": Reload(101.0)}, None),
        (BEFORE, {}, "follow-not-started"),
        (Instance(), {}, "follow-not-started"),
        (BEFORE._replace(reloaded_at=99.0), {}, "follow-not-started"),
        (BEFORE._replace(reloaded_at=101.0), {}, "follow-untested"),
        (BEFORE, {"reload": Reload(99.0)}, "follow-not-loaded"),
        (BEFORE, {"reload": Reload(101.0, is_valid=False)}, "follow-invalid"),
        (BEFORE, {"reload": Reload(101.0), "path": "/etc/default/app"}, "follow-not-started"),
        (
            AFTER._replace(has_stale_unit=True),
            {"path": "/etc/systemd/system/web.service"},
            "follow-not-started",
        ),
        (AFTER, {"checked_at": 101.5}, "follow-unchecked"),
        (BEFORE, {"reload": Reload(199.0)}, "follow-unchecked"),
        (AFTER, {"outcome": "unknown"}, "follow-unchecked"),
        (AFTER, {"answer": Check.failed("HTTP 500")}, "follow-unchecked"),
    ],
)
@on_loop
async def test_change_is_proved_only_by_a_later_load_and_check(monkeypatch, instance, circumstances, gap):
    assert await find_gap(monkeypatch, instance, **circumstances) == gap


@pytest.mark.parametrize(
    ("installed", "named", "obstacle"),
    [
        ({"app": Package("1", "app")}, "known", None),
        ({"app": Package("1", "app")}, "new", "follow-missing"),
        ({"app": Package("2", "app")}, "known", "follow-package"),
        ({"app": Package("1", "app")}, "code", "follow-uncovered"),
        ({"app": Package("1", "app")}, "user", "follow-user"),
        ({}, "known", "follow-package"),
    ],
)
@on_loop
async def test_standby_needs_the_owners_packages_and_each_newly_named_path(
    tmp_path, installed, named, obstacle
):
    (tmp_path / "app.conf").write_text(f"log {tmp_path}/known")
    path = f"{tmp_path}/{named}"
    users = ["root", *["no-such-user"] * (named == "user")]
    evidence = Proof(packages={"app": "1"}, prerequisites={path: path}, users=users)
    readiness = Mock(
        scope=lambda _name: Scope(), packages=AsyncMock(installed=AsyncMock(return_value=installed))
    )
    readiness.essentials.find_differing_code = AsyncMock(return_value=["/opt/app/lib.py"] * (named == "code"))
    follower = standby.SettingsFollower(Mock(), readiness, Mock())
    found = await follower._find_obstacle("a", Query("app", "token", [f"{tmp_path}/app.conf"]), evidence)
    assert (found and found.reason["id"]) == obstacle


@pytest.mark.parametrize(
    ("added", "word"),
    [
        ("listen 192.0.2.1:80;", "192.0.2.1"),
        ("listen db-01.example:80;", "db-01"),
        ("listen 192.0.2.11:80; # 192.0.2.1", None),
        ("listen 127.0.0.1:80;", None),
        ("bind = 192.0.2.1", None),
    ],
)
def test_added_address_of_the_owner_binds_a_file_unless_it_is_accepted(tmp_path, added, word):
    (path := tmp_path / "app.conf").write_text("allow 192.0.2.1;\n")
    sources = {str(path): FileContent(content=f"allow 192.0.2.1;\n{added}\n".encode())}
    found = bindings.find_bound_file(
        sources, ["192.0.2.1", "127.0.0.1"], "db-01", Scope([Path(f"{path}:bind")])
    )
    assert (found and found[1]) == word


def test_only_specific_addresses_that_do_not_move_are_the_owners_own(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert bindings.find_addresses([os.getpid()], ()) == []
        inode = str(os.fstat(server.fileno()).st_ino)
        addresses = ("0.0.0.0", "::", "192.0.2.1", "192.0.2.2", "::ffff:192.0.2.3")
        listeners = [SimpleNamespace(address=address, inode=inode) for address in addresses]
        monkeypatch.setattr(bindings, "tcp_listeners", lambda: listeners)
        assert bindings.find_addresses([os.getpid()], {"192.0.2.2"}) == ["192.0.2.1", "192.0.2.3"]
