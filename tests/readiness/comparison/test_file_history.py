"""Tests the history of compared files on three nodes, each of which has its files in its own directory."""

import shutil
import time
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.api.requests.files import Change
from agent.readiness.comparison import history
from agent.readiness.comparison.scope import Scope
from tests.support.waiting import on_loop

pytestmark = pytest.mark.slow

FILE = "/app.conf"
TICK_S = 0.02  # The kernel stamps files with a clock that lags by up to 10 ms.


@dataclass(frozen=True)
class RootedScope(Scope):
    root: Path = Path("/")


class Nodes:
    """The histories of the nodes a, b and c, which call each other directly. At first, a is the owner."""

    def __init__(self, home):
        self.home = home
        self.register = SimpleNamespace(owner="a", previous=None)
        self.peers = {name: SimpleNamespace(incarnation=1, vocabulary=8) for name in "abc"}
        self.handlers = {}
        self.histories = {}
        self.calls = 0
        self.listed = 0
        for name in "abc":
            (home / name).mkdir()
            self.write(name, "old")
            self.restart(name)

    def restart(self, name):
        async def call(peer, method, request):
            self.calls += 1
            self.listed += len(request.files) if method is history.EXCHANGE else 0
            return await self.handlers[peer, method.topic](
                method.request.decode(method.request.encode(request))
            )

        state = SimpleNamespace(me=name, peers=self.peers)
        authority = SimpleNamespace(register=lambda _name: self.register)
        context = SimpleNamespace(machines={"app": None}, authority=authority, state=state)
        rpc = SimpleNamespace(
            call=call, register=lambda method, handle: self.handlers.update({(name, method.topic): handle})
        )
        node = SimpleNamespace(state=state, context=context)
        scope = RootedScope(root=self.home / name)
        self.histories[name] = history.FileHistory(
            node, rpc, lambda _name: scope, self.home / f"{name}.state"
        )
        self.histories[name].note_roles()

    def write(self, name, text, path=FILE):
        time.sleep(TICK_S)
        file = Path(f"{self.home / name}{path}")
        file.unlink() if text is None else file.write_text(text)
        time.sleep(TICK_S)

    def move(self, owner, alive="abc"):
        self.register.previous = self.register.owner
        self.register.owner = owner
        for name in alive:
            self.histories[name].note_roles()

    async def change(self, standby, path=FILE):
        verdicts = await self.histories[standby].compare(self.register.owner, "app", [path])
        return verdicts[path].change if path in verdicts else Change.NONE

    async def agree(self):
        assert [await self.change(standby) for standby in "bc"] == [Change.NONE] * 2


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    read_files = history.read_files

    def read_below_root(paths, scope):
        readings = read_files([f"{scope.root}{path}" for path in paths], scope)
        return {path.removeprefix(str(scope.root)): reading for path, reading in readings.items()}

    monkeypatch.setattr(history, "read_files", read_below_root)
    return Nodes(tmp_path)


@pytest.mark.parametrize(("path", "text"), [(FILE, "new"), (FILE, None), ("/added.conf", "new")])
@on_loop
async def test_change_just_before_a_switchover_stays_the_newer_one(nodes, path, text):
    await nodes.agree()
    nodes.write("a", text, path)
    nodes.move("b")
    assert await nodes.change("a", path) is Change.FORMER_OWNER


@on_loop
async def test_change_during_an_ownership_without_a_comparison_stays_the_newer_one(nodes):
    await nodes.agree()
    nodes.move("b")
    nodes.write("b", "new")
    nodes.move("a")
    assert await nodes.change("b") is Change.FORMER_OWNER


@pytest.mark.parametrize("was_compared", [False, True])
@on_loop
async def test_owners_change_of_a_file_that_was_never_agreed_on_needs_an_override(nodes, was_compared):
    await nodes.agree()
    for name in "ab":
        nodes.write(name, "old", "/other.conf")
    if was_compared:
        (nodes.home / "b/other.conf").chmod(0o640)
        await nodes.change("b", "/other.conf")
    nodes.write("a", "new", "/other.conf")
    nodes.move("b")
    assert await nodes.change("a", "/other.conf") is Change.FORMER_OWNER


@on_loop
async def test_owner_that_crashes_returns_with_the_newer_file(nodes):
    await nodes.agree()
    nodes.write("a", "new")
    nodes.move("b", alive="bc")
    nodes.restart("a")
    assert await nodes.change("a") is Change.FORMER_OWNER
    nodes.write("b", "other")
    assert await nodes.change("a") is Change.CONFLICT


@on_loop
async def test_edit_while_the_hierarchy_is_stopped_is_the_owners(nodes):
    await nodes.agree()
    nodes.move(None)
    nodes.write("a", "new")
    nodes.move("a")
    assert await nodes.change("b") is Change.OWNER


@on_loop
async def test_edit_just_after_a_switchover_is_attributed_to_the_new_role(nodes):
    await nodes.agree()
    nodes.move("b")
    nodes.write("a", "damaged")
    assert await nodes.change("a") is Change.STANDBY
    nodes.write("b", "new")
    assert await nodes.change("c") is Change.OWNER


@pytest.mark.parametrize("damage", ["damaged", None])
@on_loop
async def test_damage_on_a_standby_does_not_become_an_owners_change_by_a_takeover(nodes, damage):
    await nodes.agree()
    nodes.write("b", damage)
    nodes.move("b")
    assert await nodes.change("a") is Change.UNKNOWN
    nodes.write("b", "new", "/other.conf")
    assert await nodes.change("a") is Change.UNKNOWN


@on_loop
async def test_third_node_learns_of_a_change_from_the_node_that_has_copied_it(nodes):
    await nodes.agree()
    nodes.write("a", "new")
    nodes.write("b", "new")
    assert await nodes.change("b") is Change.NONE
    nodes.move("b")
    assert await nodes.change("c") is Change.OWNER
    nodes.move("c")
    assert await nodes.change("b") is Change.FORMER_OWNER


@pytest.mark.parametrize("loss", ["deleted", "damaged"])
@on_loop
async def test_difference_has_no_cause_without_a_history(nodes, loss):
    await nodes.agree()
    nodes.write("a", "new")
    nodes.move("b")
    stored = nodes.home / "a.state/file-history/app.json"
    assert (stored.stat().st_mode & 0o77, stored.parent.stat().st_mode & 0o77) == (0, 0)
    if loss == "deleted":
        shutil.rmtree(stored.parent)
    else:
        stored.write_text("{")
    nodes.restart("a")
    assert await nodes.change("a") in {Change.UNKNOWN, Change.NONE}


@on_loop
async def test_unchanged_files_cost_no_further_request(nodes):
    for states in ("same", "same", "same", "changed"):
        await nodes.histories["b"].compare_if_new("a", "app", [FILE], caller="check", states=states)
    assert nodes.calls == 2


@on_loop
async def test_long_list_is_exchanged_in_pages_and_then_only_where_it_differs(nodes, monkeypatch):
    monkeypatch.setattr(history, "PATHS_PER_REQUEST", 50)
    monkeypatch.setattr(history.list_digests, "ENTRIES_PER_BUCKET", 4)
    paths = [f"/site{number}" for number in range(120)]
    for name in "ab":
        for path in paths:
            (nodes.home / name / path[1:]).write_text("old")
    standby = nodes.histories["b"]
    assert (await standby.compare("a", "app", paths), nodes.listed) == ({}, 120)
    nodes.listed = 0
    assert (await standby.compare("a", "app", paths), nodes.listed) == ({}, 0)
    nodes.listed = 0
    nodes.write("a", "new", paths[-1])
    nodes.write("b", "edited", paths[0])
    verdicts = await standby.compare("a", "app", paths)
    assert {path: found.change for path, found in verdicts.items()} == {
        paths[-1]: Change.OWNER,
        paths[0]: Change.STANDBY,
    }
    assert nodes.listed < 30


@on_loop
async def test_more_files_than_the_history_can_record_are_an_error(nodes, monkeypatch):
    monkeypatch.setattr(history, "MAX_RECORDS", 2)
    with pytest.raises(OSError, match="more than 2 files"):
        await nodes.histories["b"].compare("a", "app", ["/1", "/2", "/3"])
