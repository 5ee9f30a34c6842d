"""The procedure of `kage mirror restore` on plain directories, with a kill at every step."""

import errno
import os
from collections.abc import Callable
from contextlib import nullcontext
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.api.reports import AnswerReport
from agent.api.reports.backup_view import Backup
from agent.backups.restore import copies, exchange, procedure
from agent.backups.restore.layout import Layout
from agent.backups.restore.options import RestoreOptions
from agent.backups.restore.procedure import Restore, RestoreReport
from agent.cli.common.arguments import read_options
from agent.cli.parser import parse_arguments
from agent.executor.starts.restore_gate import MARKER, WORK_DIRECTORY
from agent.guided import host
from agent.guided.hosts import writers
from agent.guided.outage import Outage
from agent.guided.steps import StepError

ACCEPTED = AnswerReport(accepted=True, text="")
CHANGES = ("rename", "replace", "unlink", "rmdir", "mkdir", "chmod")


def make_options(folder: Path, **choices: Any) -> RestoreOptions:
    """Return the options of a confirmed restore with an agent in `folder`, changed by `choices`."""
    words = ["mirror", "restore", "shop", "--yes", "--json", f"--socket={folder}/agent.sock"]
    arguments = parse_arguments([*words, f"--state-dir={folder}", "--timeout=60s"])
    return read_options(RestoreOptions, arguments, timeout_ms=arguments.timeout, **choices)


class KilledError(BaseException):
    """The process has died, so this and every later call has no effect."""


def write_tree(roots: list[Path], word: str) -> None:
    outer, inner = roots
    for path in (outer / "db/table", outer / f"only-{word}", inner / "log"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(word)
    outer.chmod({"old": 0o750, "new": 0o711}[word])


def read_tree(root: Path) -> object:
    files = (path for path in root.rglob("*") if path.is_file() and WORK_DIRECTORY.name not in path.parts)
    return root.stat().st_mode, {str(path.relative_to(root)): path.read_text() for path in files}


class World:
    """One hierarchy with a mirror inside another, as both the agent and the account."""

    cluster = "shop"

    def __init__(self, folder: Path) -> None:
        self.folder, self.roots = folder, [folder / "data", folder / "data/db/wal"]
        self.backup = copies.below(folder / "restore/shop.backup", self.roots[0])
        write_tree(self.roots, "new")
        write_tree([self.backup, self.backup / "db/wal"], "old")
        self.old, self.new = read_tree(self.backup), read_tree(self.roots[0])
        self.layout = Layout(
            name="shop",
            me="a",
            roots=dict(zip(("data", "wal"), self.roots, strict=True)),
            filesystems=["fs"],
            binds=[],
            users=["db", "route"],
            direct_users=["db"],
            managed=[],
            is_asynchronous=False,
        )
        self.phase, self.state, self.why = "running", "ISP", ""
        self.route = SimpleNamespace(
            state="ISP", why=""
        )  # A probe finds it even while the service is blocked.
        self.undo: dict[str, object] = {}
        self.missing_mirrors = list[str]()
        self.calls_left, self.is_flushed = -1, True

    def run(
        self, backup: str | None = None, from_cluster: str | None = None, **choices: Any
    ) -> RestoreReport | None:
        return self.prepare(backup, from_cluster, **choices).run()

    def prepare(self, backup: str | None = None, from_cluster: str | None = None, **choices: Any) -> Restore:
        options = make_options(self.folder, backup=backup, from_cluster=from_cluster, **choices)
        return Restore(options, self, self.layout, self)  # type: ignore[arg-type]

    def spend_call(self) -> None:
        if self.calls_left == 0:
            raise KilledError
        self.calls_left -= 1

    def take_over(self) -> None:
        self.phase, self.state, self.why = "starting", "unknown", ""
        self._advance()

    def _advance(self) -> None:
        if self.state == "unknown" and not any((root / MARKER).exists() for root in self.roots):
            self.phase, self.state = "running", "ISP"
            assert read_tree(self.roots[0]) in (self.old, self.new), "the service has started on mixed data"

    def status(self) -> Any:
        self._advance()
        on_node = SimpleNamespace(state=self.state, why=self.why)
        resource = SimpleNamespace(tag="db", depends_on=["fs"], nodes={"a": on_node}, is_address=False)
        route = SimpleNamespace(tag="route", depends_on=["db"], nodes={"a": self.route}, is_address=True)
        nodes = {"a": SimpleNamespace(phase=self.phase)}
        view = SimpleNamespace(
            name="shop", owner="a", held=False, maintenance=None, nodes=nodes, resources=[route, resource]
        )
        return SimpleNamespace(hierarchies=[view])

    def stop_alone(self, _tag: str, *, above: bool) -> AnswerReport:
        self.spend_call()
        assert self.phase == "running"
        assert above
        self.state, self.why, self.is_flushed = "OSU", "stopped by an operator", False
        return ACCEPTED

    def start_alone(self, _tag: str) -> AnswerReport:
        self.spend_call()
        self.state, self.why = "unknown", ""
        self._advance()
        return ACCEPTED

    def choose(self, wanted: str | None, cluster: str | None, **_options: bool) -> Backup:
        name = wanted or f"snap-{cluster or 1}"
        return Backup(
            id=name,
            hierarchy="shop",
            region="",
            taken_time=0,
            state="complete",
            snapshots={},
            missing_mirrors=self.missing_mirrors,
            held=True,
        )

    def attach(self, *_: object) -> None:
        self.spend_call()

    def begin_undo_backup(self, _client: object) -> str:
        assert self.state != "ISP"
        assert self.is_flushed, "the snapshot lacks what the service wrote while it stopped"
        self.undo[name := f"snap-undo-{len(self.undo)}"] = read_tree(self.roots[0])
        return name

    def await_backup(self, _name: str) -> None:
        self.spend_call()


@pytest.fixture
def make_world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., World]:
    worlds = list[World]()

    def mortal(function: Callable[..., object]) -> Callable[..., object]:
        return lambda *args, **kwargs: worlds[-1].spend_call() or function(*args, **kwargs)

    def make(*, in_place: bool = False) -> World:
        monkeypatch.setattr(exchange, "RESERVE_SHARE", float(in_place))
        worlds.append(World(tmp_path / str(len(worlds))))
        return worlds[-1]

    make()
    for name in CHANGES:
        monkeypatch.setattr(os, name, mortal(getattr(os, name)))
    monkeypatch.setattr(host, "run", lambda *_: setattr(worlds[-1], "is_flushed", True))
    for owner, name in ((os, "fsync"), (writers, "require_none"), (copies, "mount_copies")):
        monkeypatch.setattr(owner, name, lambda *_: None)
    for owner, name in ((Outage, "begin"), (Restore, "_await"), (procedure, "ignore_signals")):
        monkeypatch.setattr(owner, name, lambda *_: None)
    monkeypatch.setattr(copies, "open_copies", lambda *_: nullcontext())
    monkeypatch.setattr(Path, "is_mount", lambda _: True)
    return make


def kept_trees(world: World) -> list[object]:
    """Return the data that could be restored to undo the restores, with the inner mirror in its place."""
    trees = list(world.undo.values())
    for outer in (world.roots[0] / WORK_DIRECTORY).glob("before-*"):
        (world.roots[1] / WORK_DIRECTORY / outer.name).rename(outer / "db/wal")
        files = {
            str(path.relative_to(outer)): path.read_text() for path in outer.rglob("*") if path.is_file()
        }
        trees.append((outer.stat().st_mode, files))
    return trees


@pytest.mark.parametrize(
    ("in_place", "takeover"),
    [
        pytest.param(False, True, marks=pytest.mark.slow),
        pytest.param(True, False, marks=pytest.mark.slow),
        pytest.param(False, False, marks=pytest.mark.long),
        pytest.param(True, True, marks=pytest.mark.long),
    ],
)
def test_kill_at_any_step_serves_no_mixed_data_and_a_repetition_finishes(
    make_world: Callable[..., World], *, in_place: bool, takeover: bool
) -> None:
    for step in count():
        world = make_world(in_place=in_place)
        world.calls_left = step
        try:
            world.run()
        except KilledError:
            world.calls_left = -1
        else:
            world.calls_left = -1
            break
        if takeover:
            world.take_over()
        assert world.state != "ISP" or read_tree(world.roots[0]) in (world.old, world.new)
        if world.phase == "starting" and not all((root / MARKER).exists() for root in world.roots):
            repeat_after_partial_marking(world)
        else:
            world.run()
        world.status()
        assert (world.state, read_tree(world.roots[0])) == ("ISP", world.old), step
        assert world.new in kept_trees(world), step
        assert bool(world.undo) == in_place
    assert step > 40


def repeat_after_partial_marking(world: World) -> None:
    try:
        world.run()
    except StepError:  # The first repetition only lets the service start on its unchanged data.
        world.run()


def test_kept_data_undoes_a_restore(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world, said = make_world(), list[str]()
    monkeypatch.setattr(Restore, "_say", lambda _, text: said.append(text))
    first = world.run()
    assert first
    second = world.run(first.undo)
    assert f"has finished, and kept the data that it replaced as {first.undo}" in said[-1]
    assert second
    assert read_tree(world.roots[0]) == world.new
    assert [path.name for path in (world.roots[0] / WORK_DIRECTORY).iterdir()] == [second.undo]
    with pytest.raises(StepError, match="has no data named before-"):
        world.run(first.undo)


def test_interrupted_copy_neither_overrides_the_chosen_cluster_nor_keeps_its_hold(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make_world()
    with monkeypatch.context() as patch:
        patch.setattr(exchange.Exchange, "stage", lambda *_: setattr(world, "calls_left", 0))
        with pytest.raises(KilledError):
            world.run()
    world.calls_left = -1
    assert world.run(from_cluster="osaka").backup == "snap-osaka"
    options = make_options(world.folder)
    (restore := Restore(options, world, world.layout, world)).run()
    assert restore.held == [None], "the backup already had a hold"


def test_copy_that_fills_the_disk_is_deleted(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    def fill(self: exchange.Exchange, *arguments: Any) -> None:
        stage(self, *arguments)
        monkeypatch.setattr(exchange, "replace_file", fail)
        fail()

    world, stage = make_world(), exchange.Exchange.stage
    monkeypatch.setattr(exchange.Exchange, "stage", fill)
    with pytest.raises(OSError, match="No space"):
        world.run()
    assert (world.state, read_tree(world.roots[0])) == ("ISP", world.new)
    assert not any((root / WORK_DIRECTORY).exists() for root in world.roots)


@pytest.mark.parametrize(
    "cause", ["writer", "mounted inside", "undo backup", "mixed backup", "not confirmed"]
)
def test_failure_before_the_first_move_leaves_the_service_on_its_data(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    def fail(*_: object) -> None:
        raise StepError(cause)

    world = make_world(in_place=cause == "undo backup")
    places = {"writer": (writers, "require_none"), "undo backup": (world, "await_backup")}
    if place := (places | {"not confirmed": (Restore, "_confirm")}).get(cause):
        monkeypatch.setattr(*place, fail)
    if cause == "mounted inside":
        points = [*world.roots, world.roots[0] / "db/uploads"]
        monkeypatch.setattr(exchange, "read_mounts", lambda: [SimpleNamespace(mount_point=p) for p in points])
    if cause == "mixed backup":
        (world.backup / WORK_DIRECTORY).mkdir()
        (world.backup / exchange.MIXED).touch()
    expected = {"mixed backup": "taken during a restore"}.get(cause, cause)
    with pytest.raises(StepError, match=expected):
        world.run()
    assert (world.state, read_tree(world.roots[0])) == ("ISP", world.new)
    assert not any((root / WORK_DIRECTORY).exists() for root in world.roots)
