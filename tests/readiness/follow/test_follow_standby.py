"""Tests what a standby installs and reports, with real files and a scripted owner."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from agent.api.requests.files import Change, FileContent
from agent.api.requests.follow import Listing, Proof
from agent.core.enums import Phase
from agent.i18n import in_english
from agent.readiness.comparison.history import Verdict, read_files
from agent.readiness.comparison.scope import Scope
from agent.readiness.comparison.versions import Side, Version
from agent.readiness.files import disk
from agent.readiness.follow import staging, standby
from agent.readiness.follow.methods import GET_FILE, GET_LISTING, GET_PROOF
from tests.support.waiting import on_loop

OLD = {"main": "old", "site": "old"}
NEW = {"main": "new", "site": "new"}


class Standby:
    """The node b with the files `OLD`. The owner a has proved the files `NEW`."""

    def __init__(self, home):
        self.etc = home / "etc"
        self.owners_etc = home / "owner"
        for directory, files in ((self.etc, OLD), (self.owners_etc, NEW)):
            directory.mkdir()
            for name, text in files.items():
                (directory / name).write_text(text)
        self.changes = dict.fromkeys(NEW, Change.OWNER)
        self.listing = Listing(token="1", covered=self.paths(*NEW))
        self.proof = Proof()
        self.file_error = ""
        self.during_fetch = lambda: None
        self.specs = [
            SimpleNamespace(name=name, nodes=["a", "b"], resources=[SimpleNamespace(tag=tag)])
            for name, tag in (("app", "web"), ("mail", "smtp"))
        ]
        self.config = SimpleNamespace(
            follow={"app"}, digest="1", cluster=SimpleNamespace(hierarchies=self.specs)
        )
        self.view = SimpleNamespace(owner="a", phase=Phase.RUNNING, maintenance=None, node_maintenance=None)
        cluster = SimpleNamespace(
            owner_of=lambda _name: self.view.owner,
            phase_on=lambda _node, _name: self.view.phase,
            hierarchy_maintenance=lambda _name: self.view.maintenance,
            node_maintenance=lambda _node: self.view.node_maintenance,
            incarnation_of=lambda _node: 1,
        )
        self.context = Mock(me="b", config=self.config, cluster=cluster, state_dir=home)
        self.context.rpc.call = AsyncMock(side_effect=self.respond)
        self.readiness = Mock(scope=lambda _name: Scope(), packages=AsyncMock(), history=AsyncMock())
        self.readiness.history.compare = self.compare
        self.readiness.essentials.find_differing_code = AsyncMock(return_value=[])
        self.readiness.differences.held = {}
        self.staging = staging.StagedSets(self.context, self.readiness)
        self.follower = standby.SettingsFollower(self.context, self.readiness, self.staging)

    def paths(self, *names):
        return [str(self.etc / name) for name in names]

    def read_owners(self, path):
        file = self.owners_etc / path.removeprefix(f"{self.etc}/")
        return disk.read_content(file, Scope())

    async def compare(self, *_arguments):
        changes = dict(zip(self.paths(*self.changes), self.changes.values(), strict=True))
        return {
            path: Verdict(changes[path], Side("new", Version("new")), Side(reading.digest))
            for path, reading in read_files(changes, Scope()).items()
        }

    async def respond(self, _owner, method, query):
        if method is not GET_FILE:
            return {GET_LISTING: self.listing, GET_PROOF: self.proof}[method]
        self.during_fetch()
        return FileContent(error=self.file_error) if self.file_error else self.read_owners(query.paths[0])

    async def poll(self):
        with suppress(standby._OutdatedError):
            await self.follower._poll("app", is_interrupted=False)

    async def commit(self):
        journal = staging.Journal(self.context.state_dir, "app", Scope())
        journal.prepare(
            "a", {path: self.read_owners(path) for path in self.paths(*NEW)}, await self.compare()
        )
        journal.commit()

    def files(self):
        return {path.name: path.read_text() for path in self.etc.iterdir() if path.is_file()}

    @property
    def held(self):
        return self.readiness.differences.held.get("app")

    @property
    def reason(self):
        return in_english(self.held.reason) if self.held else ""


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _descriptor: None)
    return Standby(tmp_path)


# Each function ends the conditions under which the node follows the owner.
INTERRUPTIONS = {
    "takeover": lambda node: setattr(node.view, "owner", "b"),
    "no owner": lambda node: setattr(node.view, "owner", None),
    "owner is stopping": lambda node: setattr(node.view, "phase", Phase.STOPPING),
    "hierarchy in maintenance": lambda node: setattr(node.view, "maintenance", object()),
    "node in maintenance": lambda node: setattr(node.view, "node_maintenance", object()),
    "follow is switched off": lambda node: node.config.follow.clear(),
    "node has left the hierarchy": lambda node: setattr(node.specs[0], "nodes", ["a"]),
}


@on_loop
async def test_proved_change_is_installed_and_not_fetched_again(node):
    await node.poll()
    assert (node.files(), node.held) == (NEW, None)
    node.context.rpc.call.reset_mock()
    await node.poll()
    assert [call.args[1] for call in node.context.rpc.call.call_args_list] == [GET_LISTING]


@pytest.mark.parametrize("name", INTERRUPTIONS)
@on_loop
async def test_node_that_must_not_follow_sends_no_request(node, name):
    INTERRUPTIONS[name](node)
    await node.poll()
    assert (node.files(), node.context.rpc.call.call_count) == (OLD, 0)


@pytest.mark.parametrize("name", INTERRUPTIONS)
@on_loop
async def test_interruption_during_the_transfer_prevents_the_installation(node, name):
    node.during_fetch = lambda: INTERRUPTIONS[name](node)
    await node.poll()
    assert (node.files(), node.held) == (OLD, None)


@on_loop
async def test_set_that_a_maintenance_has_interrupted_is_installed_after_it(node):
    node.during_fetch = lambda: setattr(node.view, "maintenance", object())
    await node.poll()
    node.during_fetch = lambda: None
    node.view.maintenance = None
    await node.poll()
    assert node.files() == NEW


@on_loop
async def test_new_configuration_during_the_transfer_prevents_the_installation(node):
    node.during_fetch = lambda: setattr(node.config, "digest", "2")
    await node.poll()
    assert node.files() == OLD


@pytest.mark.parametrize(
    ("responses", "reason"),
    [
        ({"listing": Listing(error="cannot list")}, "a: cannot list"),
        ({"listing": Listing()}, ""),
        ({"proof": Proof(error="systemctl has failed")}, "a: systemctl has failed"),
        ({"proof": Proof(is_current=False)}, ""),
        ({"file_error": "permission denied"}, "/main: permission denied"),
    ],
    ids=["listing fails", "owner is disturbed", "proof fails", "proof is outdated", "file is unreadable"],
)
@on_loop
async def test_files_stay_intact_if_the_owner_cannot_list_prove_or_read_its_own(node, responses, reason):
    vars(node).update(responses)
    await node.poll()
    assert node.files() == OLD
    assert node.reason.endswith(reason) if reason else node.held is None


@on_loop
async def test_edit_on_the_owner_after_the_proof_is_not_installed(node):
    def edit():
        (node.owners_etc / "site").write_text("unproved")
        node.listing = replace(node.listing, token="2")

    node.during_fetch = edit
    await node.poll()
    assert (node.files(), node.held) == (OLD, None)


@on_loop
async def test_edit_on_the_standby_during_the_transfer_is_kept_and_holds_the_set(node):
    node.during_fetch = lambda: (node.etc / "site").write_text("mine")
    await node.poll()
    assert node.files() == OLD | {"site": "mine"}
    assert "site has just been changed on this node" in node.reason


@on_loop
async def test_file_that_becomes_unreadable_during_the_staging_holds_the_set(node, monkeypatch):
    monkeypatch.setattr(staging, "read_files", lambda *_: {})
    await node.poll()
    assert node.files() == OLD
    assert "has just been changed on this node" in node.reason


@pytest.mark.parametrize(("limit", "files"), [(5, OLD), (6, NEW)])
@on_loop
async def test_set_is_installed_only_up_to_the_size_limit(node, monkeypatch, limit, files):
    monkeypatch.setattr(standby, "MAX_SET_BYTES", limit)
    await node.poll()
    assert (node.files(), "exceed" in node.reason) == (files, files == OLD)


@pytest.mark.parametrize("is_link", [False, True])
@on_loop
async def test_file_replaces_a_link_to_a_directory_but_no_directory(node, is_link):
    (node.etc / "site").unlink()
    (directory := node.etc / ("sites" if is_link else "site")).mkdir()
    (directory / "page").write_text("mine")
    if is_link:
        (node.etc / "site").symlink_to(directory)
    await node.poll()
    assert node.files() == (NEW if is_link else {"main": "old"})
    assert ("is a directory on this node" in node.reason) != is_link
    assert (directory / "page").read_text() == "mine"


@pytest.mark.parametrize(
    ("required", "is_installed"), [("logs", True), ("conf.d", True), ("conf.d/new", True), ("cache", False)]
)
@on_loop
async def test_newly_named_path_must_exist_or_arrive_with_the_set(node, required, is_installed):
    (node.etc / "logs").mkdir()
    (node.owners_etc / "conf.d").mkdir()
    (node.owners_etc / "conf.d/new").write_text("new")
    read_owners = node.read_owners
    parents = {str(node.etc / "conf.d"): disk.describe_parents(node.etc / "main")[str(node.etc)]}
    node.read_owners = lambda path: replace(read_owners(path), parents=parents)
    node.changes["conf.d/new"] = Change.OWNER
    node.listing = replace(node.listing, covered=node.paths(*node.changes))
    node.proof = Proof(prerequisites={path: path for path in node.paths(required)})
    await node.poll()
    assert node.files() == (NEW if is_installed else OLD)
    assert ("which the standby lacks" in node.reason) != is_installed


@pytest.mark.parametrize(
    ("changes", "reason", "offered"),
    [
        ({"site": Change.CONFLICT}, "is not an earlier one", ["site", "main"]),
        ({"key": Change.OWNER}, "also needs the changed", ["key", "main", "site"]),
    ],
)
@on_loop
async def test_held_set_offers_to_copy_only_files_that_the_owner_has_changed(node, changes, reason, offered):
    node.changes |= {"edited-here": Change.STANDBY, "key": Change.UNKNOWN} | changes
    node.listing = Listing(
        token="1", covered=node.paths(*NEW, "edited-here", "same"), needed=node.paths("key")
    )
    await node.poll()
    assert (node.files(), node.held.paths) == (OLD, node.paths(*offered))
    assert reason in node.reason


@pytest.mark.parametrize(("tag", "files"), [("web", NEW), ("smtp", OLD)])
@on_loop
async def test_start_completes_only_the_committed_set_of_its_own_hierarchy(node, tag, files):
    await node.commit()
    await node.staging.before_start(tag)
    assert {name: node.files()[name] for name in files} == files


@on_loop
async def test_damaged_journal_is_set_aside_and_the_set_is_installed_again(node):
    await node.commit()
    (journal,) = node.context.state_dir.glob("staged-files/*.committed")
    journal.write_bytes(b'{"owner": "\xff')
    await node.staging.before_start("web")
    assert await node.staging.find_interrupted() == set()
    await node.poll()
    assert node.files() == NEW


@on_loop
async def test_catch_up_installs_a_change_and_calls_only_the_available_peers(node):
    node.context.peers = ["a", "c"]
    node.context.rpc.unavailable_reason = {"a": "", "c": "the node is down"}.get
    node.context.rpc.call_all = AsyncMock()
    task = asyncio.create_task(node.follower.run())
    await node.follower.catch_up("app")
    task.cancel()
    assert (node.files(), node.context.rpc.call_all.call_args.args[0]) == (NEW, ["a"])


@on_loop
async def test_round_without_a_change_requests_no_proof(node):
    node.changes.clear()
    node.proof = Proof(error="systemctl has failed")
    await node.poll()
    assert (node.files(), node.held) == (OLD, None)


@pytest.mark.parametrize(("target", "is_installed"), [("present", True), ("main", True), ("absent", False)])
@on_loop
async def test_link_is_installed_only_if_its_target_exists_or_arrives(node, target, is_installed):
    (node.etc / "main").rename(node.etc / "present")
    (node.owners_etc / target).touch()
    (node.owners_etc / "site").unlink()
    (node.owners_etc / "site").symlink_to(target)
    await node.poll()
    assert ((node.etc / "site").is_symlink(), "is missing" in node.reason) == (is_installed, not is_installed)


@on_loop
async def test_file_that_is_edited_after_the_commit_is_not_recorded_as_the_owners_version(node):
    await node.commit()
    (node.etc / "site").write_text("mine")
    await node.staging.complete("app")
    assert node.files() == NEW | {"site": "mine"}
    assert list(node.readiness.history.adopt.call_args.args[1]) == node.paths("main")


@on_loop
async def test_link_is_not_installed_if_the_set_only_deletes_below_its_missing_target(node):
    (node.owners_etc / "sites").mkdir()
    (node.owners_etc / "site").unlink()
    (node.owners_etc / "site").symlink_to("sites")
    node.changes["sites/deleted"] = Change.OWNER
    node.listing = replace(node.listing, covered=node.paths(*node.changes))
    await node.poll()
    assert node.files() == OLD
    assert "the target of the link" in node.reason


@on_loop
async def test_installed_set_requests_a_readiness_check(node):
    await node.poll()
    node.readiness.check_soon.assert_called_once_with("app")


@on_loop
async def test_readiness_check_is_requested_once_when_a_set_is_held_and_once_when_that_ends(node):
    conditions = node.context.conditions
    conditions.get = lambda *_: conditions.set.call_args
    node.listing = replace(node.listing, needed=node.paths("key"))
    for changes, checks in ((node.changes | {"key": Change.OWNER}, 1), ({}, 2)):
        node.changes = changes
        node.listing = replace(node.listing, token=str(checks))
        await node.poll()
        await node.poll()
        assert (bool(node.held), node.readiness.check_soon.call_count) == (bool(changes), checks)


@on_loop
async def test_start_needs_no_disk_once_the_last_set_is_complete(node, monkeypatch):
    await node.poll()
    monkeypatch.setattr(node.staging, "_installer", installer := Mock())
    await node.staging.complete("app")
    assert installer.mock_calls == []
