"""Tests the owner's responses to a standby, with real files and a fake systemd."""

import json
import os
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.api.requests.follow import Listing, Query
from agent.config.load import parse
from agent.core.enums import Phase
from agent.readiness.comparison.compared_list import ComparedList
from agent.readiness.comparison.packages import Package
from agent.readiness.comparison.scope import Scope
from agent.readiness.comparison.versions import Version
from agent.readiness.follow import bindings, coverage, loads, proof
from agent.readiness.follow.methods import GET_FILE, GET_LISTING, GET_PROOF
from agent.readiness.follow.owner import SettingsOwner
from agent.readiness.follow.placements import Placements
from agent.runtime.view import LocalHierarchy
from recovery_kits.contract import Check, Same
from recovery_kits.registry import kits
from tests.support.small_cluster import cluster_tables
from tests.support.waiting import on_loop

WEB = "shop-web.service"
SERVICE = f'kit = "systemd"\nunit = "{WEB}"'
GROUP = 'kit = "systemd"\nunit = "shop.target"'
SCRIPT = 'kit = "generic"\nid = "app"\nrestore = "/bin/true"\nremove = "/bin/true"'
DATABASE = 'kit = "postgresql"\ndata = "/srv/shop"'
CONFIG = """
[hierarchy.app]
nodes = ["db-01", "db-02"]
follow = {follow}
compare = {compare}
[hierarchy.app.resource.web]
{resource}
[hierarchy.app.resource.helper]
kit = "generic"
id = "helper"
restore = "/bin/true"
remove = "/bin/true"
[hierarchy.mail]
nodes = ["db-01", "db-02"]
[hierarchy.mail.resource.smtp]
kit = "systemd"
unit = "shop-mail.service"
"""
RUNNING = LocalHierarchy(
    spec=None, phase=Phase.RUNNING, held=False, since=0, in_service=True, all_active=True
)
STARTED = "InactiveExitTimestampMonotonic"
AT_BOOT = {STARTED: 1}


class Owner:
    """The owner of `app`, whose unit has been started and checked since the last change of its files."""

    def __init__(self, home):
        self.home = home
        for name in ("web.conf", "mail.conf", "extra.conf"):
            (home / name).write_text(name)
        later = {STARTED: int((time.monotonic() + 600) * 1e6)}
        self.units = {
            WEB: {"EnvironmentFiles": f"{home}/web.conf (ignore_errors=no)", **later},
            "shop-mail.service": {"EnvironmentFiles": f"{home}/mail.conf (ignore_errors=no)", **later},
            "shop.target": {"ConsistsOf": WEB, "Wants": WEB, **AT_BOOT},
        }
        self.local = RUNNING
        self.checks = {"web": SimpleNamespace(time=time.time() + 3_600, took_ms=1, outcome="ok")}
        self.handlers = {}
        self.context = Mock(me="db-01", rpc=SimpleNamespace(register=self.handlers.__setitem__))
        self.context.cluster.owner_of.return_value = "db-01"
        self.context.cluster.local_hierarchies = lambda: {"app": self.local}
        self.configure()
        self.readiness = Mock(scope=lambda _name: Scope(), run_command=self.run)
        self.uses = []
        self.kit_items = []
        self.readiness.needs.compared_on_owner = AsyncMock(
            side_effect=lambda name: ComparedList(
                self.context.config.compare.get(name, ()), self.uses, kit_items=self.kit_items
            )
        )
        self.readiness.history.versions = AsyncMock(return_value={})
        self.readiness.packages = AsyncMock(
            **{f"{query}.return_value": {} for query in ("owners", "installed", "conffiles", "files")}
        )
        prover = proof.Prover(self.context, self.run, SimpleNamespace(checks=self.checks), dict)
        self.service = SettingsOwner(self.context, self.readiness, prover)

    def configure(self, resource=SERVICE, *, compare=(), follow=True):
        text = cluster_tables() + CONFIG.format(
            resource=resource, compare=json.dumps(self.paths(*compare)), follow=json.dumps(follow)
        )
        self.context.config = parse(text, Path("cluster.toml"), kits(), None)

    def paths(self, *names):
        return [str(self.home / name) for name in names]

    async def run(self, *command):
        unit = command[-1]
        values = {"Id": unit, "LoadState": "loaded", "ActiveState": "active", **self.units[unit]}
        return "\n".join(f"{key}={value}" for key, value in values.items())

    async def call(self, method, token="", *names):
        return await self.handlers[method](Query("app", token, self.paths(*names)))

    async def prove(self, name="web.conf"):
        return await self.call(GET_PROOF, (await self.call(GET_LISTING)).token, name)

    async def find_gap(self, name="web.conf"):
        evidence = await self.prove(name)
        assert (evidence.error, evidence.is_current) == ("", True)
        return evidence.lacks and evidence.lacks["id"]


@pytest.fixture
def owner(tmp_path):
    return Owner(tmp_path)


DISTURBANCES = {
    "follow is switched off": lambda owner: owner.configure(follow=False),
    "another node owns it": lambda owner: owner.context.cluster.owner_of.configure_mock(return_value="db-02"),
    "starting": {"in_service": False},
    "resource is stopped": {"all_active": False},
    "leaving": {"is_leaving": True},
    "failed": {"failure": "web: HTTP 500"},
    "failed during maintenance": {"unrepaired": "web: HTTP 500"},
}


@pytest.mark.parametrize("name", DISTURBANCES)
@on_loop
async def test_disturbed_hierarchy_has_neither_a_listing_nor_a_proof(owner, name):
    token = (await owner.call(GET_LISTING)).token
    assert (await owner.call(GET_PROOF, token, "web.conf")).is_current
    if callable(disturbance := DISTURBANCES[name]):
        disturbance(owner)
    else:
        owner.local = replace(RUNNING, **disturbance)
    assert await owner.call(GET_LISTING) == Listing()
    assert not (await owner.call(GET_PROOF, token, "web.conf")).is_current


@on_loop
async def test_listing_omits_the_files_of_other_hierarchies_and_is_not_repeated(owner):
    listing = await owner.call(GET_LISTING)
    assert (listing.covered, listing.needed) == (owner.paths("web.conf"), [])
    assert await owner.call(GET_LISTING, listing.token) == Listing(token=listing.token)


@pytest.mark.parametrize("is_included", [False, True])
@on_loop
async def test_listing_has_a_copy_only_if_the_settings_include_it(owner, is_included):
    original, copy = owner.paths("site/app.conf", "site/app.conf.20270103")
    (owner.home / "site").mkdir()
    (owner.home / "site/app.conf").write_text("include app.conf.*;" * is_included)
    (owner.home / "site/app.conf.20270103").touch()
    owner.configure(compare=["site/**"])
    owner.readiness.history.versions.return_value = {original: Version("digest", is_agreed=True)}
    listing = await owner.call(GET_LISTING)
    assert original in listing.covered
    assert (copy in listing.covered, listing.needed) == (is_included, [])


@on_loop
async def test_listing_is_renewed_after_a_change_of_a_file_or_of_the_configuration(owner):
    owner.configure(compare=["extra.conf"])
    first = await owner.call(GET_LISTING)
    assert first.covered == owner.paths("extra.conf", "web.conf")
    owner.configure()
    second = await owner.call(GET_LISTING, first.token)
    assert second.covered == owner.paths("web.conf")
    (owner.home / "web.conf").write_text("a longer text")
    assert (await owner.call(GET_LISTING, second.token)).token not in {"", second.token}


@on_loop
async def test_listing_has_a_deleted_file_only_if_it_would_be_covered(owner):
    owner.configure(compare=["gone.conf"])
    recorded = owner.paths("gone.conf", "unrelated.conf")
    owner.readiness.history.versions.return_value = dict.fromkeys(recorded, Version())
    assert (await owner.call(GET_LISTING)).covered == owner.paths("gone.conf", "web.conf")


@pytest.mark.parametrize(
    ("kind", "directory", "is_covered"),
    [("file", "etc", True), ("file", "opt", False), ("program", "etc", False), ("link", "etc", False)],
)
@on_loop
async def test_item_of_a_kit_is_covered_only_if_it_is_a_file_in_etc(
    owner, monkeypatch, kind, directory, is_covered
):
    monkeypatch.setattr(coverage, "ETC", owner.home / "etc")
    (owner.home / directory).mkdir()
    (item := owner.home / directory / "item").touch()
    owner.kit_items = [Same(kind, str(item)), Same("user", "shop")]
    listing = await owner.call(GET_LISTING)
    assert (str(item) in listing.covered) == is_covered
    assert listing.needed == [str(item)] * (not is_covered)


@pytest.mark.parametrize(
    ("names", "is_served"),
    [(["web.conf"], True), (["mail.conf"], False), (["web.conf", "mail.conf"], False), ([], False)],
)
@on_loop
async def test_file_is_served_only_alone_and_after_it_was_listed_as_covered(owner, names, is_served):
    assert (await owner.call(GET_FILE, "", *names)).error
    file = await owner.call(GET_FILE, (await owner.call(GET_LISTING)).token, *names)
    assert (file.content, bool(file.error)) == (b"web.conf" * is_served, not is_served)


@pytest.mark.parametrize("is_during_proof", [False, True])
@on_loop
async def test_proof_is_outdated_by_an_edit_after_the_listing(owner, is_during_proof):
    def edit(*_arguments):
        (owner.home / "web.conf").write_text("a longer text")
        return {}

    token = (await owner.call(GET_LISTING)).token
    if is_during_proof:
        owner.readiness.history.versions.side_effect = edit
    else:
        edit()
    assert not (await owner.call(GET_PROOF, token, "web.conf")).is_current


@pytest.mark.parametrize(
    ("properties", "gap"),
    [
        ({}, None),
        ({"ActiveState": "inactive", "Result": "success"}, None),  # A job has run.
        ({"NeedDaemonReload": "yes"}, None),  # The changed file is no unit file.
        (AT_BOOT, "follow-not-started"),
        ({"ActiveState": "activating"}, "follow-not-started"),
        ({"ActiveState": "inactive", "Result": "exit-code"}, "follow-not-started"),
    ],
)
@on_loop
async def test_change_is_proved_only_by_a_later_start_that_has_succeeded(owner, properties, gap):
    owner.units[WEB] |= properties
    assert await owner.find_gap() == gap


@on_loop
async def test_unit_that_has_never_run_has_no_start_time(owner):
    owner.units[WEB] |= {"ActiveState": "inactive", STARTED: 0}
    assert (await loads.inspect_unit(owner.run, WEB)).started_at == 0


@on_loop
async def test_restart_of_a_member_proves_its_file_without_a_restart_of_the_group(owner):
    owner.configure(GROUP)
    assert await owner.find_gap() is None
    owner.units[WEB] |= AT_BOOT
    assert await owner.find_gap() == "follow-not-started"


@pytest.mark.parametrize(
    ("resource", "gap"), [(SERVICE, None), (SCRIPT, "follow-no-reader"), (DATABASE, "follow-not-started")]
)
@on_loop
async def test_named_file_is_proved_only_by_a_running_reader(owner, resource, gap):
    owner.configure(resource, compare=["extra.conf"])
    assert await owner.find_gap("extra.conf") == gap


@pytest.mark.parametrize(("tag", "gap"), [("helper", "follow-unchecked"), ("smtp", None)])
@on_loop
async def test_failed_check_prevents_a_proof_only_in_its_own_hierarchy(owner, tag, gap):
    owner.checks[tag] = SimpleNamespace(outcome="failed")
    assert await owner.find_gap() == gap


@on_loop
async def test_reader_that_was_never_checked_proves_nothing(owner):
    owner.checks.clear()
    assert await owner.find_gap() == "follow-unchecked"


@pytest.mark.parametrize(("is_tracked", "gap"), [(False, "follow-unchecked"), (True, None)])
@on_loop
async def test_failing_health_check_prevents_a_proof_unless_it_is_only_tracked(
    owner, monkeypatch, is_tracked, gap
):
    probe = SimpleNamespace(tracked=is_tracked, run=AsyncMock(return_value=Check.failed("HTTP 500")))
    monkeypatch.setattr(proof, "build_probes", lambda *_: {"helper": probe})
    assert await owner.find_gap() == gap


@on_loop
async def test_proof_has_the_versions_of_the_installed_packages(owner):
    owner.readiness.packages.owners.return_value = {"/etc/a": "shop", "/etc/b": "removed"}
    owner.readiness.packages.installed.return_value = {"shop": Package("1.2", "shop")}
    assert (await owner.prove()).packages == {"shop": "1.2"}


def test_dynamic_user_is_not_required_of_a_standby(monkeypatch):
    users = {0: "root", 61_200: "dynamic"}
    monkeypatch.setattr(bindings, "user_of", lambda process: {"1": 0, "2": 61_200}.get(process.name))
    monkeypatch.setattr(
        bindings, "pwd", SimpleNamespace(getpwuid=lambda uid: SimpleNamespace(pw_name=users[uid]))
    )
    assert bindings.find_users([1, 2, 3]) == ["root"]


@pytest.mark.parametrize(
    ("tls", "has_errors", "is_valid"), [("off", False, True), ("off", True, False), ("on", False, False)]
)
@on_loop
async def test_postgresql_reload_needs_its_key_only_if_tls_is_on(
    tmp_path, monkeypatch, tls, has_errors, is_valid
):
    (tmp_path / "postmaster.pid").write_text(f"1\n{tmp_path}\n0\n5432\n{tmp_path}\n")
    monkeypatch.chdir(tmp_path)  # This process stands for the server.
    monkeypatch.setattr(loads, "executable_of", lambda _pid: tmp_path / "postgres")
    monkeypatch.setattr(loads, "user_of", lambda _process: 0)
    run = AsyncMock(return_value=json.dumps([5.0, has_errors, {"ssl": tls, "ssl_key_file": "missing.key"}]))
    assert await loads.find_reload(run, loads.Instance(main_pid=os.getpid()), 0) == (5.0, is_valid)


@pytest.mark.parametrize(("digest", "gap"), [("", None), ("former", "follow-not-started")])
@on_loop
async def test_deletion_is_dated_by_the_history_only_if_that_has_recorded_it(owner, monkeypatch, digest, gap):
    monkeypatch.setattr(Placements, "find_latest", lambda *_: 0.0)  # The test's directory is new.
    owner.configure(compare=["gone.conf"])
    owner.units[WEB] |= AT_BOOT
    recorded = dict.fromkeys(owner.paths("gone.conf"), Version(digest, changed_at=1.0))
    owner.readiness.history.versions.return_value = recorded
    assert await owner.find_gap("gone.conf") == gap


def test_address_of_another_program_does_not_bind_the_application(monkeypatch):
    listeners = [SimpleNamespace(address=f"192.0.2.{inode}", inode=inode) for inode in "12"]
    monkeypatch.setattr(bindings, "tcp_listeners", lambda: listeners)
    monkeypatch.setattr(bindings, "socket_inodes", lambda _pids: {"1"})
    assert bindings.find_addresses([7], ()) == ["192.0.2.1"]


@on_loop
async def test_path_that_settings_name_beside_an_inline_certificate_is_a_prerequisite(owner):
    (script,) = owner.paths("extra.conf")
    certificate = "-----BEGIN CERTIFICATE-----\n/bin/sh\n-----END CERTIFICATE-----\n"  # This is valid Base64.
    (owner.home / "web.conf").write_text(f"up {script}\n{certificate}")
    owner.configure(compare=["web.conf"])
    await owner.call(GET_LISTING)
    assert owner.service._cache["app"].coverage.mentions[str(owner.home / "web.conf")] == {script}
