"""Tests which settings `kage protect` gives the standbys, and what it says about them before the question."""

import asyncio
import time
import tomllib
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.api.reports import ShortfallView, StandbyView
from agent.api.requests.files import Change, Difference, FileReport
from agent.api.requests.follow import Preview
from agent.api.requests.hosts import UnitState
from agent.guided.steps import UNFINISHED
from agent.protect import result
from agent.protect.cluster import Plan
from agent.protect.inspection import advice
from agent.protect.inspection.application import Application, Directory, Unit
from agent.protect.standbys import compared, following, preparation, settings_comparison
from agent.protect.standbys.preparation import Preparation
from agent.readiness.comparison.differences import _mismatch
from agent.readiness.comparison.needs import Fingerprint
from agent.readiness.comparison.scope import Scope
from agent.readiness.files import disk, service
from agent.readiness.follow import bindings, coverage, loads
from agent.readiness.follow.coverage import Reader
from agent.readiness.follow.preview import SettingsPreview
from tests.protect.protect_options import parse_protect

UNIT = "shop-server.service"
OWNERS_ADDRESS = "192.0.2.1"
KEY = "-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n"


class Pair:
    """The owner a and the standby b, whose files take turns at the same path. It also acts as the cluster."""

    me = "a"
    text = ""

    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.etc = folder / "etc"
        self.standby = folder / "standby"
        for root in (self.etc, self.standby):
            (root / "web").mkdir(parents=True)
            (root / "shop").mkdir()
        self.client = self
        self.observer = None
        self.table = None
        self.owner = "a"
        self.observed = []
        self.changes = {}
        self.versions = {}
        self.preview_error = ""
        self.copy_error = ""
        self.started_at = time.time() + 3_600
        self._is_standby = False
        self._replace_hosts(monkeypatch)

    def write(self, name, on_owner, on_standby):
        for root, text in ((self.etc, on_owner), (self.standby, on_standby)):
            if text is not None:
                (root / name).write_text(text)

    def standby_has(self, name):
        return (self.standby / name).read_text() if (self.standby / name).exists() else None

    def plan(self, *arguments, is_restarted=True, is_new=True):
        """Plan the preparation, and return the notes before the question."""
        self.options = parse_protect("shop", f"--state-dir={self.folder}", *arguments)
        unit = Unit(name=UNIT, tag="shop", depends_on=[], state=UnitState(running=True), guarded=True)
        directory = Directory(path=str(self.folder / "data"), copy="", tag="files")
        application = Application(
            name="shop",
            units=[unit] * is_new,
            directories=[directory] * (is_restarted and is_new),
            compare=[f"{self.etc}/web/**"] * is_new,
        )
        self.preparation = Preparation(self, application, standbys=["b"], addresses=["192.0.2.9"], handled=[])
        self.result = []
        self.steps = self.preparation.plan_steps(self.result.extend)
        return self._shorten(self.preparation.notes)

    def apply(self):
        """Apply the planned steps, and return the closing notes."""
        self.preparation.record_pending()
        for step in self.steps:
            step.apply()
        return self._shorten(self.result)

    def hierarchy(self, _name):
        return self.table

    def resources(self, *_kinds):
        return []

    def view(self, name):
        return SimpleNamespace(name=name, owner=self.owner, nodes=["a", "b"])

    def preview_files(self, _node, request):
        if self.preview_error:
            return Preview(error=self.preview_error)
        packages = Mock(refresh=AsyncMock(), installed=AsyncMock(return_value={}))
        with self._on_standby():
            return asyncio.run(SettingsPreview(Mock(), packages).handle(request))

    def files(self, _node, request):
        if request.action == "compare":
            ours = self._read_states()
            with self._on_standby():
                theirs = self._read_states()
            found = [Difference(path, ours.get(path), theirs.get(path)) for path in sorted({*ours, *theirs})]
            changes = {str(self.etc / name): change for name, change in self.changes.items()}
            return FileReport(
                differences=[item for item in found if item.on_owner != item.on_standby], changes=changes
            )
        if self.copy_error:
            return FileReport(error=self.copy_error)
        source = disk.read_content(self.etc / request.difference.path, Scope())
        with self._on_standby():
            scope = Scope(self.options.accept)
            return FileReport(backup=service._install(request.difference, source, scope, self.folder))

    def _read_states(self):
        states = {str(path): disk.read_file(path, Scope())[0] for path in self.etc.rglob("*")}
        return {path: state for path, state in states.items() if state}

    def _shorten(self, notes):
        return "\n".join(notes).replace(f"{self.etc}/", "")

    @contextmanager
    def _on_standby(self):
        aside = self.etc.rename(self.folder / "owner")
        self.standby.rename(self.etc)
        self._is_standby = True
        try:
            yield
        finally:
            self._is_standby = False
            self.etc.rename(self.standby)
            aside.rename(self.etc)

    def _replace_hosts(self, monkeypatch):
        async def inspect_unit(*_):
            return loads.Instance(started_at=self.started_at)

        patch = monkeypatch.setattr
        reader = Reader("shop", UNIT, (self.etc / "web/**",), is_daemon=True)
        patch(coverage, "ETC", self.etc)
        patch(settings_comparison, "find_readers", AsyncMock(return_value=[reader]))
        patch(settings_comparison, "find_package_versions", AsyncMock(return_value=self.versions))
        patch(loads, "inspect_unit", inspect_unit)
        patch(preparation, "parse", lambda *_: SimpleNamespace(cluster=SimpleNamespace(hierarchies=[])))
        patch(compared, "find_usage", lambda *_: ([str(self.etc / name) for name in self.observed], []))
        patch(compared, "compare_entries", lambda *_: [f"{self.etc}/web/**"])
        patch(coverage, "_VOLATILE", Mock(fullmatch=lambda _: None))  # The files are in /tmp.
        patch(
            bindings,
            "_is_configured",
            lambda address: address.startswith("192.0.2.") and not self._is_standby,
        )


@pytest.fixture
def pair(tmp_path, monkeypatch):
    return Pair(tmp_path, monkeypatch)


def test_follow_replaces_creates_and_removes_files_and_keeps_the_former_ones(pair):
    pair.write("web/main.conf", "new", "old")
    pair.write("web/site.conf", "site", None)
    pair.write("web/default.conf", None, "default")
    pair.write("web/same.conf", "same", "same")
    pair.write("web/same.conf.20270103", "spare", None)
    files = "web/default.conf, web/main.conf, web/site.conf"
    assert f"b gets this node's {files}," in pair.plan("--follow", "--yes")
    assert pair.standby_has("web/main.conf") == "old"
    assert f"b now has this node's {files}." in pair.apply()
    found = {path.name: path.read_text() for path in (pair.standby / "web").iterdir()}
    assert found == {"main.conf": "new", "site.conf": "site", "same.conf": "same"}
    assert {path.read_text() for path in (pair.folder / disk.BACKUPS).glob("*/*")} == {"old", "default"}


def test_bare_yes_names_the_differences_beforehand_and_copies_nothing(pair):
    pair.write("web/main.conf", "new", "old")
    pair.write("shop/server.conf", "new", "old")
    notes = pair.plan("--yes")
    assert "b differs in web/main.conf, so it will not be ready" in notes
    assert "b may also need shop/server.conf" in notes
    assert pair.steps == []


def test_equal_standby_yields_no_note(pair):
    pair.write("web/main.conf", "same", "same")
    assert pair.plan("--yes") == ""


def test_setting_that_is_named_like_the_unit_is_copied_only_once_it_is_seen_in_use(pair):
    pair.write("shop/server.conf", "new", "old")
    pair.write("shop/agent.conf", "name=a", "name=b")
    assert "also gets shop/agent.conf, shop/server.conf if" in pair.plan("--follow", "--yes")
    pair.observed.append("shop/server.conf")
    pair.apply()
    assert (pair.standby_has("shop/server.conf"), pair.standby_has("shop/agent.conf")) == ("new", "name=b")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f"listen {OWNERS_ADDRESS}", f"names {OWNERS_ADDRESS}, which only the owner has. To fix that, use"),
        ("root {etc}/pages", "they name pages, which the standby lacks"),
    ],
)
def test_file_that_follow_would_hold_is_reported_and_not_copied(pair, text, reason):
    (pair.etc / "pages").mkdir()
    pair.write("web/site.conf", text.format(etc=pair.etc), "old")
    (pair.etc / "web/enabled.conf").symlink_to("site.conf")
    pair.write("web/main.conf", "listen 192.0.2.9", "old")
    for notes in (pair.plan("--follow", "--yes"), pair.apply()):
        assert "b does not get web/enabled.conf, web/site.conf, because b reports that" in notes
        assert reason in notes
    assert (pair.standby_has("web/site.conf"), pair.standby_has("web/enabled.conf")) == ("old", None)
    assert pair.standby_has("web/main.conf") == "listen 192.0.2.9"


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        (f"listen {OWNERS_ADDRESS}", "which only the owner has (use an address that moves, or"),
        ("root {etc}/pages", "which the standby lacks (create what is missing on the standby)"),
        ("harmless", "then use --copy"),
    ],
)
def test_closing_error_advises_no_plain_copy_of_a_held_file(pair, monkeypatch, capsys, text, remedy):
    (pair.etc / "pages").mkdir()
    pair.write("web/site.conf", text.format(etc=pair.etc), "old")
    pair.plan("--yes")
    found = _mismatch(Fingerprint("", "file", f"{pair.etc}/web/site.conf", "1"), "2", "a", "shop")
    shortfall = ShortfallView(about="compare", problem=found.problem, remedy=found.remedy, check=found.code)
    standby = StandbyView(node="b", ready=False, shortfalls=[shortfall])
    monkeypatch.setattr(result, "_await_standbys", lambda *_, **__: ([standby], ""))
    view = SimpleNamespace(name="shop", owner="a", resources=[], nodes={})
    cluster = Mock(me="a", options=pair.options, view=lambda _: view, resources=lambda *_, **__: [])
    result.report_result(cluster, Plan(hierarchy="shop", steps=[], port=None, held=pair.preparation.held))
    error = capsys.readouterr().err
    assert remedy in error
    assert ("then use --copy" in error) == (text == "harmless")


def test_nothing_is_copied_to_a_standby_with_another_version_of_a_package(pair):
    pair.write("web/main.conf", "new", "old")
    pair.versions["shop"] = "2.0"
    assert "the package shop (2.0)" in pair.plan("--follow", "--yes")
    pair.apply()
    assert pair.standby_has("web/main.conf") == "old"


@pytest.mark.parametrize(("is_restarted", "expected"), [(False, "old"), (True, "new")])
def test_edit_since_the_start_is_copied_only_if_the_run_restarts_the_unit(pair, is_restarted, expected):
    pair.started_at = time.time() - 3_600
    pair.write("web/main.conf", "new", "old")
    notes = pair.plan("--follow", "--yes", is_restarted=is_restarted)
    assert ("has not been restarted since web/main.conf was changed" in notes) is not is_restarted
    pair.apply()
    assert pair.standby_has("web/main.conf") == expected


@pytest.mark.parametrize("change", [Change.CONFLICT, Change.FORMER_OWNER, Change.STANDBY, Change.UNAGREED])
def test_conflict_is_reported_and_not_copied(pair, change):
    pair.write("web/main.conf", "new", "old")
    pair.changes["web/main.conf"] = change
    pair.plan("--follow", "--yes")
    assert "b does not get web/main.conf, because it has a change of its own" in pair.apply()
    assert pair.standby_has("web/main.conf") == "old"


def test_accepted_file_and_file_of_the_host_are_reported_and_not_copied(pair):
    pair.write("web/main.conf", f"key {pair.etc}/web/ssl-cert-snakeoil.key", "old")
    pair.write("web/ssl-cert-snakeoil.key", "a", "b")
    pair.write("web/node.conf", "a", "b")
    notes = pair.plan("--follow", "--yes", f"--accept={pair.etc}/web/node.conf")
    assert "each node keeps its own web/node.conf, web/ssl-cert-snakeoil.key." in notes
    pair.apply()
    assert (pair.standby_has("web/node.conf"), pair.standby_has("web/ssl-cert-snakeoil.key")) == ("b", "b")
    assert pair.standby_has("web/main.conf") != "old"


def test_observed_code_is_reported_and_not_copied(pair):
    pair.write("shop/hook.py", "new", "old")
    pair.observed.append("shop/hook.py")
    assert "b does not get shop/hook.py, because code" in pair.plan("--follow", "--yes")
    pair.apply()
    assert pair.standby_has("shop/hook.py") == "old"


@pytest.mark.parametrize("own_key", [None, KEY.format("b")], ids=["missing", "own"])
def test_credentials_are_copied_unless_the_standby_has_its_own_named_key(pair, own_key):
    pair.write("web/main.conf", f"key {pair.etc}/site.key", "old")
    pair.write("site.key", KEY.format("a"), own_key)
    pair.write("web/other.pem", KEY.format("c"), KEY.format("d"))
    pair.plan("--follow", "--yes")
    pair.apply()
    expected = (own_key, KEY.format("d")) if own_key else (KEY.format("a"), KEY.format("c"))
    assert (pair.standby_has("site.key"), pair.standby_has("web/other.pem")) == expected


def test_only_an_unfinished_run_lets_a_repetition_copy(pair):
    pair.write("web/main.conf", "new", "old")
    pair.plan("--follow", "--yes", is_new=False)
    assert pair.steps == []
    pair.copy_error = "the disk is full"
    pair.plan("--follow", "--yes")
    assert "the disk is full" in pair.apply()
    pair.plan("--yes", is_new=False)
    assert pair.steps == []
    pair.copy_error = ""
    pair.plan("--follow", "--yes", is_new=False)
    pair.apply()
    assert pair.standby_has("web/main.conf") == "new"
    pair.plan("--follow", "--yes", is_new=False)
    assert pair.steps == []


@pytest.mark.parametrize(("answer", "expected"), [("y", "new"), ("n", "old")])
def test_repetition_of_a_killed_run_on_a_terminal_asks_again(pair, monkeypatch, answer, expected):
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr(following, "read_line", iter(["y", answer]).__next__)
    pair.write("web/main.conf", "new", "old")
    pair.plan()
    pair.preparation.record_pending()
    pair.plan(is_new=False)
    for step in pair.steps:
        step.apply()
    assert pair.standby_has("web/main.conf") == expected


def test_nothing_is_copied_after_the_service_has_moved(pair):
    pair.write("web/main.conf", "new", "old")
    pair.plan("--follow", "--yes")
    pair.owner = "b"
    assert "were not copied, because shop has moved" in pair.apply()
    assert pair.standby_has("web/main.conf") == "old"


@pytest.mark.parametrize("error", ["", "the disk is full"])
def test_step_is_unfinished_only_if_a_copy_fails(pair, error):
    pair.write("web/main.conf", "new", "old")
    pair.plan("--follow", "--yes")
    pair.copy_error = error
    pair.preparation.record_pending()
    assert (pair.steps[0].apply() is UNFINISHED) == bool(error)


def test_failed_comparison_is_a_note(pair):
    pair.preview_error = "the request timed out"
    assert "could not be compared with those on b: the request timed out" in pair.plan("--yes")
    assert not pair.preparation.is_compared


@pytest.mark.parametrize(
    ("arguments", "table", "answer", "follow"),
    [
        ([], "", "y", True),
        ([], "", "", False),
        ([], "follow = true", "", None),
        ([], "follow = false", "y", None),
        (["--yes"], "", "y", None),
        (["--dry-run"], "", "y", None),
        (["--no-follow"], "", "y", False),
    ],
)
def test_answer_on_a_terminal_stands_for_the_option(
    pair, monkeypatch, capsys, arguments, table, answer, follow
):
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr(following, "read_line", lambda: answer)
    pair.table = tomllib.loads(table)
    pair.write("web/main.conf", "new", "old")
    pair.plan(*arguments)
    assert (pair.options.follow, bool(pair.steps)) == (follow, bool(follow))
    is_asked = not arguments and table != "follow = false"
    assert ("web/main.conf" in capsys.readouterr().err) is is_asked


def test_directory_of_a_deployed_archive_is_proposed_unless_it_is_replicated(pair, monkeypatch):
    webapps = pair.folder / "webapps"
    webapps.mkdir()
    (webapps / "orders.war").touch()
    properties = {"WorkingDirectory": "", "ReadWritePaths": f"-{webapps}/"}
    monkeypatch.setattr(advice, "read_properties", AsyncMock(return_value=properties))
    monkeypatch.setattr(advice, "query_unit", AsyncMock(return_value=Mock()))
    monkeypatch.setattr(advice.holdings, "find_holdings", lambda *_: SimpleNamespace(archives=[]))
    monkeypatch.setattr(advice, "is_scratch", lambda _: False)  # The files are in /tmp.
    monkeypatch.setattr(advice, "_has_unpackaged_file", AsyncMock(return_value=True))
    cluster = Mock(resources=lambda *_, **__: [], hierarchy=lambda _: None, options=Mock(accept=[]))
    served = advice.list_served([UNIT], [])
    (note,) = advice.CodeProposals(cluster, "shop", ["/var/lib/mysql"]).describe(served)
    assert f"add --data {webapps}." in note
    assert advice.CodeProposals(cluster, "shop", [str(webapps)]).describe(served) == []


@pytest.mark.parametrize(
    ("files", "is_proposed"),
    [
        ({"index.nginx-debian.html": "Welcome"}, False),
        ({"index.nginx-debian.html": "Our own"}, True),
        ({"index.nginx-debian.html": "Welcome", "shop.html": "Shop"}, True),
    ],
)
def test_document_root_with_only_the_default_page_is_not_proposed(tmp_path, monkeypatch, files, is_proposed):
    root = tmp_path / "html"
    pages = {root / name: text for name, text in files.items()}
    for path, text in {**pages, tmp_path / "share/nginx/html/index.html": "Welcome"}.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    packages = AsyncMock(all_owners=AsyncMock(return_value={}))
    monkeypatch.setattr(advice, "PackageDatabase", lambda _: packages)
    monkeypatch.setattr(advice, "_SHARED_DATA", tmp_path / "share", raising=False)
    monkeypatch.setattr(advice, "code_directory", lambda path: path)
    cluster = Mock(resources=lambda *_, **__: [], hierarchy=lambda _: None, options=Mock(accept=[]))
    assert (
        bool(advice.CodeProposals(cluster, "shop", ["/var/lib/mysql"]).describe([str(root)])) == is_proposed
    )


def test_hierarchy_that_follows_asks_nothing_if_no_setting_differs(pair, monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr(following, "read_line", lambda: "")
    pair.table = {"follow": True}
    pair.write("web/main.conf", "same", "same")
    pair.plan()
    assert capsys.readouterr().err == ""
