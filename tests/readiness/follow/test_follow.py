"""Tests the choice, the coverage and the staging of the settings that follow the owner."""

import asyncio
import errno
import os
import time
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.api.requests.files import Change
from agent.readiness.comparison.history import Verdict, read_files
from agent.readiness.comparison.scope import Scope
from agent.readiness.comparison.versions import Side, Version
from agent.readiness.files import disk
from agent.readiness.follow import coverage, plan, staging
from agent.readiness.follow.coverage import Reader, Sources
from agent.readiness.follow.placements import Placements
from tests.support.waiting import on_loop

KEY = "-----BEGIN PRIVATE KEY-----\n"
OLD = {"main.conf": "old", "gone.conf": "old"}
NEW = {"main.conf": "new", "added.conf": "new", "link.conf": "new"}


@pytest.mark.parametrize("seed", range(100))
def test_plan_copies_all_changes_of_the_owner_or_none_and_nothing_else(seed):
    random = Random(seed)
    causes = random.sample(list(Change), random.randint(1, 3))
    changes = {f"/{number}": random.choice(causes) for number in range(random.randint(0, 8))}
    covered = {path for path in changes if random.random() < 0.7}
    needed = {path for path in changes if random.random() < 0.3}
    chosen = plan.choose(changes, covered, needed)
    assert all(path in covered and changes[path] is Change.OWNER for path in chosen.copies)
    by_owner = {path for path in covered | needed if changes[path] in {Change.OWNER, Change.CONFLICT}}
    by_owner |= {path for path in covered if changes[path] is Change.UNAGREED}
    if chosen.conflicts or chosen.uncovered:
        assert not chosen.copies
        assert {*chosen.conflicts, *chosen.uncovered} <= by_owner
    else:
        assert set(chosen.copies) == by_owner


@pytest.mark.parametrize(
    ("text", "paths"),
    [
        (b"ssl_certificate /etc/ssl/a.pem; # was /etc/ssl/b.pem", {"/etc/ssl/a.pem"}),
        (b"#include /etc/app/x\n  ; /etc/app/y\nkey='/etc/app/../z'", {"/etc/z"}),
        (b"include /etc/app/*.conf;\r\nproxy_pass http://host/a/b; root $base/a/b;", {"/etc/app"}),
        (b'\xff\xfe log = "/var/log/\xe6\x9d\xb1\xe4\xba\xac/x"', {"/var/log/東京/x"}),
    ],
)
def test_paths_are_found_outside_comments_and_urls(text, paths):
    assert coverage.find_paths(text) == paths


@pytest.mark.parametrize("seed", range(20))
def test_any_contents_yield_only_absolute_printable_paths(seed):
    content = bytes(Random(seed).choices(b"/ab. #;\n\"'\0\xff\xe6", k=3_000))
    assert all(path.startswith("/") and path.isprintable() for path in coverage.find_paths(content))


def write(directory, files):
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (directory / name).write_text(text)


def test_keys_are_covered_only_by_name_and_files_of_the_host_never(tmp_path):
    app = tmp_path / "app"
    write(
        app, {"main.conf": f"key {tmp_path}/far.key", "own.key": KEY, "node.conf": "", "big": "x" * 300_000}
    )
    write(tmp_path, {"far.key": KEY, "named.key": KEY, "observed": ""})
    named = [tmp_path / "named.key", Path("/etc/passwd"), Path("/etc/nsswitch.conf"), Path("/usr/bin/env")]
    sources = Sources([], named, [app / "**"], [], [tmp_path / "observed"], [])
    found = coverage.survey(sources, Scope([app / "node.conf"]))
    assert {Path(path).name for path in found.covered} == {"main.conf", "named.key"}
    assert {Path(path).name for path in found.needed} == {
        "own.key",
        "big",
        "far.key",
        "observed",
        "nsswitch.conf",
    }


def test_source_of_a_compiled_table_is_needed_but_not_covered(tmp_path):
    write(tmp_path, {"main.cf": "", "virtual": "", "virtual.db": ""})
    found = coverage.survey(Sources([], [], [tmp_path / "**"], [], [], []), Scope())
    assert (found.covered, found.needed) == ({f"{tmp_path}/main.cf"}, {f"{tmp_path}/virtual"})


@pytest.mark.parametrize(
    ("path", "is_pem", "is_own"),
    [
        ("/etc/pam.d/common-auth", False, False),
        ("/etc/login.defs", False, False),
        ("/etc/ssl/openssl.cnf", False, False),
        ("/etc/pam.d/app", False, True),
        ("/etc/letsencrypt/live/shop/cert.pem", False, True),
        ("/etc/letsencrypt/archive/shop/cert2.pem", True, True),
    ],
)
def test_file_in_a_directory_of_the_host_must_be_the_applications(path, is_pem, is_own):
    named = [Path("/etc/pam.d/**"), Path("/etc/login.defs"), Path("/etc/letsencrypt/live/shop/**")]
    reader = Reader("app", "app.service", (Path("/etc/pam.d/app"),), is_daemon=True)
    assert coverage._is_own(path, Sources([reader], named, named, [], [], []), is_pem=is_pem) is is_own


def test_new_file_in_an_empty_directory_outdates_the_coverage(tmp_path):
    (tmp_path / "conf.d").mkdir()
    found = coverage.survey(Sources([], [tmp_path / "**"], [], [], [], []), Scope())
    assert found.is_current()
    while found.is_current():  # The directory's time has a coarse resolution.
        (tmp_path / "conf.d/new.conf").unlink(missing_ok=True)
        (tmp_path / "conf.d/new.conf").touch()
    assert coverage.survey(found.sources, Scope()).token != found.token


def test_certificate_is_read_by_the_unit_whose_settings_name_its_directory(tmp_path):
    write(tmp_path / "web", {"site": "certificate /etc/letsencrypt/live/a/cert.pem"})
    web = Reader("web", "web.service", (tmp_path / "web/**",), is_daemon=True)
    database = Reader("db", "db.service", (), is_daemon=True)
    job = Reader("job", "job.service", (), is_daemon=False)
    found = coverage.survey(Sources([web, database, job], [], web.entries, [], [], []), Scope())
    assert found.readers_of(f"{tmp_path}/web/site") == [web]
    assert found.readers_of("/etc/letsencrypt/archive/a/cert2.pem") == [web]
    assert found.readers_of("/etc/other/file") == [web, database]


def test_certificate_in_a_shared_directory_is_read_by_the_unit_that_names_the_nearest_path(tmp_path):
    write(tmp_path, {"site": "cert /etc/ssl/certs/shop.pem", "db": "cert /etc/ssl/certs/snakeoil.pem"})
    web = Reader("web", "web.service", (tmp_path / "site",), is_daemon=True)
    database = Reader("db", "db.service", (tmp_path / "db",), is_daemon=True)
    found = coverage.survey(Sources([web, database], [], [tmp_path / "**"], [], [], []), Scope())
    assert found.readers_of("/etc/ssl/certs/shop.pem") == [web]
    assert found.readers_of("/etc/ssl/certs/chain.pem") == [web, database]


@pytest.mark.parametrize("swap", ["none", "directory", "directory, then an edit", "link"])
def test_replacement_of_a_directory_or_link_counts_as_a_change_of_its_files(tmp_path, swap):
    for name in ("current", "prepared"):
        write(tmp_path / name / "conf.d", {"site": name})
    (tmp_path / "app").symlink_to("current")
    placements = Placements()
    placements.find_latest(tmp_path / "app/conf.d")
    started_at = time.time()
    time.sleep(0.02)
    if swap == "link":
        (tmp_path / "app").unlink()
        (tmp_path / "app").symlink_to("prepared")
    elif swap != "none":
        (tmp_path / "current").rename(tmp_path / "former")
        (tmp_path / "prepared").rename(tmp_path / "current")
    if swap in {"none", "directory, then an edit"}:
        for directory in ("", "current", "current/conf.d"):
            (tmp_path / directory / ".swp").touch()
    assert (placements.find_latest(tmp_path / "app/conf.d") > started_at) is (swap != "none")


class Standby:
    """A standby's directory with the files `OLD`, and a set that makes them `NEW`."""

    def __init__(self, home):
        self.etc = home / "etc"
        self.state = home / "state"
        self.state.mkdir()
        write(self.etc, OLD)
        write(home / "owner", {"main.conf": "new", "added.conf": "new"})
        (home / "owner/link.conf").symlink_to("added.conf")
        self.sources = {
            str(self.etc / name): disk.read_content(home / "owner" / name, Scope()) for name in {*OLD, *NEW}
        }
        self.journal = staging.Journal(self.state, "app", Scope())
        self.readiness = Mock(scope=lambda _name: Scope(), history=AsyncMock())
        self.emit = Mock()

    def verdicts(self):
        readings = read_files(self.sources, Scope())
        return {
            path: Verdict(Change.OWNER, Side("new", Version("new")), Side(readings[path].digest))
            for path in readings
        }

    def files(self):
        return {path.name: path.read_text() if path.exists() else "" for path in self.etc.iterdir()}

    def start_agent(self):
        spec = SimpleNamespace(name="app", resources=[SimpleNamespace(tag="web")])
        config = SimpleNamespace(follow={"app"}, cluster=SimpleNamespace(hierarchies=[spec]))
        context = SimpleNamespace(config=config, state_dir=self.state, emit=self.emit)
        return staging.StagedSets(context, self.readiness)

    async def install(self, *, may_commit=True):
        await self.start_agent().install(
            "app", "a", self.sources, verdicts=self.verdicts(), may_commit=lambda: may_commit
        )


@pytest.fixture
def standby(tmp_path):
    return Standby(tmp_path)


class Killed(BaseException):
    """Stands for SIGKILL."""


@on_loop
async def test_kill_at_any_write_leaves_the_old_or_the_new_set_for_the_next_start(tmp_path, monkeypatch):
    outcomes = []
    while True:
        (home := tmp_path / str(len(outcomes))).mkdir()
        standby = Standby(home)
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", Mock(side_effect=[*[None] * len(outcomes), Killed]))
            try:
                standby.journal.prepare("a", standby.sources, standby.verdicts())
                standby.journal.commit()
                standby.journal.complete()
                break
            except Killed:
                pass
        agent = standby.start_agent()
        await agent.before_start("web")
        visible = {name: text for name, text in standby.files().items() if not name.startswith(".")}
        await agent.discard("app")
        assert standby.files() == visible
        assert not await agent.find_interrupted()
        outcomes.append(visible)
    assert outcomes == [OLD] * outcomes.count(OLD) + [NEW] * outcomes.count(NEW)
    assert min(outcomes.count(OLD), outcomes.count(NEW)) > 3


@on_loop
async def test_full_disk_changes_nothing_and_a_later_attempt_succeeds(standby, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(os, "symlink", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        with pytest.raises(OSError, match="full"):
            await standby.install()
    assert (standby.files(), list(standby.state.glob(f"{staging.BACKUPS}/app/*"))) == (OLD, [])
    await standby.install()
    assert standby.files() == NEW
    (backup,) = standby.state.glob(f"{staging.BACKUPS}/app/*")
    assert {path.name: path.read_text() for path in backup.rglob("*.conf")} == OLD
    assert backup.stat().st_mode & 0o77 == 0
    standby.emit.assert_called_once()
    assert set(standby.readiness.history.adopt.call_args.args[1]) == set(standby.sources)


@on_loop
async def test_file_with_an_accepted_setting_is_not_removed(standby):
    (deleted,) = OLD.keys() - NEW.keys()
    standby.readiness.scope = lambda _name: scope
    scope = Scope([Path(f"{standby.etc / deleted}:server-id")])
    verdicts = standby.verdicts()
    for path, reading in read_files(verdicts, scope).items():
        verdicts[path] = verdicts[path]._replace(standby=Side(reading.digest))
    standby.verdicts = lambda: verdicts
    with pytest.raises(ValueError, match="accepted setting"):
        await standby.install()
    assert standby.files() == OLD


def test_directory_that_a_kit_lists_is_not_the_hosts():
    sources = Sources([], [], [], [Path("/etc/my.cnf.d/*.cnf")], [], [])
    assert coverage._is_own("/etc/my.cnf.d/server.cnf", sources)
    assert not coverage._is_own("/etc/pam.d/login", sources)


@on_loop
async def test_node_that_has_taken_over_commits_nothing(standby):
    await standby.install(may_commit=False)
    assert standby.files() == OLD


@pytest.mark.parametrize("is_committed", [False, True])
def test_file_that_is_edited_after_the_staging_is_left_alone(standby, is_committed):
    standby.journal.prepare("a", standby.sources, standby.verdicts())
    if is_committed:
        standby.journal.commit()
    (standby.etc / "main.conf").write_text("mine")
    if not is_committed:
        with pytest.raises(ValueError, match="has just been changed"):
            standby.journal.commit()
    standby.journal.discard()
    standby.journal.complete()
    assert standby.files() == (NEW if is_committed else OLD) | {"main.conf": "mine"}


@on_loop
async def test_link_without_its_target_prevents_the_whole_set(standby):
    del standby.sources[str(standby.etc / "added.conf")]
    with pytest.raises(ValueError, match="is missing"):
        await standby.install()
    assert standby.files() == OLD


@on_loop
async def test_only_the_latest_previous_versions_are_kept(standby, monkeypatch):
    monkeypatch.setattr(staging, "MAX_BACKUPS", 2)
    convert = staging.time.gmtime
    monkeypatch.setattr(staging.time, "gmtime", lambda seconds=1: convert(seconds))  # Its own clock can lag.
    for text, now_ns in zip("123", (1_999_000_000, 2_000_000_000, 2_001_000_000), strict=True):
        monkeypatch.setattr(staging.time, "time_ns", lambda now_ns=now_ns: now_ns)  # A second ends.
        (standby.etc / "main.conf").write_text(text)
        await standby.install()
    assert sorted(path.read_text() for path in standby.state.rglob("main.conf")) == ["2", "3"]


@on_loop
async def test_start_waits_only_once_for_a_set_that_cannot_be_completed(standby, monkeypatch):
    monkeypatch.setattr(staging, "START_TIMEOUT_S", 0.01)
    agent = standby.start_agent()
    released = asyncio.Event()
    agent.complete = Mock(side_effect=lambda _name: released.wait())
    await agent.before_start("web")
    await agent.before_start("web")
    released.set()
    agent.complete.assert_called_once()
