"""`kage mirror restore --new-filesystem` with real agents in virtual time, and directories as disks."""

import asyncio
import shutil
import time
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import msgspec
import pytest

from agent.api.client import AgentClient
from agent.api.reports.backup_view import Backup
from agent.backups.restore import command, copies, formatting, sandbox, staging
from agent.backups.restore.copies import Copy
from agent.backups.restore.exchange import Exchange
from agent.backups.restore.fresh import FreshRestore
from agent.backups.restore.layout import MirrorDevice
from agent.backups.restore.procedure import Restore
from agent.guided.steps import StepError
from recovery_kits.contract import KitError
from recovery_kits.registry import kits
from tests.guided.virtual_application import UNIT, VirtualApplication
from tests.support.virtual_cluster import simulate
from tests.support.virtual_cluster.kernel import current_process

pytestmark = pytest.mark.timeout(600)

FRESH, PLAIN = "mirror restore app --new-filesystem --yes", "mirror restore app --yes"


def run_without_threads(work, chunks):
    for chunk in chunks:
        work(chunk)
        yield chunk


class Disks:
    """The account and the mirror's device. An erased device is empty, but would mount if it were tried."""

    cluster = "virtual"

    def __init__(self, app, monkeypatch):
        self.app = app
        self.undo = {}  # Whether each backup of the old disk is complete.
        self.erasures = 0
        self.is_mountable = True
        self.verdict = ("passed", "")
        layout = app._layout
        devices = {"app-mirror": MirrorDevice("/dev/null", "/dev/null", "xfs")}
        mount = kits()["filesystem"].restore

        async def mount_if_possible(kit):
            if not (self.is_mountable or kit.parameters.is_bind):
                raise KitError("app-filesystem", "restore", "bad superblock")
            await mount(kit)

        patch = monkeypatch.setattr
        patch(kits()["filesystem"], "restore", mount_if_possible)
        patch(command, "read_layout", lambda *_: replace(layout(), devices=devices))
        patch(command, "Account", lambda *_, **__: self)
        patch(copies, "open_copies", lambda *_: nullcontext({"app-mirror": Copy("/dev/null", "xfs")}))
        patch(copies, "mount_copies", self._mount_backup)
        patch(sandbox, "run_test", lambda *_, **__: self.verdict)
        patch(staging, "_run", run_without_threads)
        patch(formatting, "require_mkfs", lambda _: None)
        patch(formatting, "erase", self._erase)
        patch(formatting, "create", self._create)
        running = Restore._running
        patch(Restore, "_running", lambda *arguments: {"app-mirror", *running(*arguments)})
        give_up = FreshRestore._give_up_formatting
        patch(FreshRestore, "_give_up_formatting", lambda run: current_process().is_alive and give_up(run))

    def choose(self, wanted, _cluster, **_options):
        name = wanted or "snap-1"
        return Backup(id=name, hierarchy="app", region="", taken_time=0, state="complete", snapshots={})

    def begin_undo_backup(self, _client):
        self.undo[name := f"snap-undo-{len(self.undo)}"] = False
        return name

    def await_backup(self, name):
        self.undo[name] = True

    def delete_undo_backup(self, name):
        del self.undo[name]

    def tag(self, *_arguments):
        pass

    attach = release_holds = delete_abandoned = tag

    def _mount_backup(self, _layout, _opened, base, _purpose):
        directory = copies.below(base, self.app.copies[self.app.first])
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "log").write_text("backup")

    def _erase(self, _device):
        assert list(self.undo.values())[-1], "the disk was erased without a complete backup"
        assert not any(f"{node}:{self.app.mirror}" in self.app.cluster[node].running for node in "ab")
        self.erasures += 1
        self.is_mountable = self.app.has_backup = True
        for path in self.app.mirror.iterdir():
            shutil.rmtree(path)

    def _create(self, _device, _type, files, _directories, *, inodes):
        for name, content in files.items():
            (self.app.mirror / name).parent.mkdir(mode=0o700, exist_ok=True)
            (self.app.mirror / name).write_bytes(content)


@pytest.fixture
def disks(tmp_path, monkeypatch):
    return Disks(VirtualApplication(tmp_path, monkeypatch), monkeypatch)


async def protect(app, cluster):
    await app.start(cluster)
    await app.must("a", app.command("protect"))
    del app.acknowledged[app.second]
    await asyncio.sleep(2)


def assert_restored(app, node):
    app.write()
    assert app.cluster.hosts_running(UNIT)
    assert not app.has_backup
    assert app.cluster[node].status().operations == []


@pytest.mark.slow
def test_unmountable_filesystem_names_the_option_which_restores_and_logs_an_event(disks):
    async def scenario(cluster):
        await protect(app := disks.app, cluster)
        await app.must("a", "stop app --hierarchy")
        disks.is_mountable = False
        assert "add --new-filesystem" in (await app.kage("a", PLAIN)).stderr
        assert "ERASED" in await app.must("a", f"{FRESH} --dry-run")
        assert (disks.undo, cluster["a"].status().hierarchies[0].held) == ({}, True)
        assert "--backup snap-undo-0" in await app.must("a", FRESH)
        assert_restored(app, "a")
        assert (await app.must("a", "events")).count("has replaced the data of app with snap-1") == 1

    simulate(scenario)


@pytest.mark.slow
def test_stale_node_is_resynced_behind_the_block_before_it_formats(disks, monkeypatch):
    def view_with_replicas(run):
        view = read_view(run)
        if view.owner == "b":
            in_sync.append("a")
        assert view.owner != "a" or "a" in in_sync
        assert disks.erasures or not disks.app.cluster.hosts_running(UNIT)
        return msgspec.structs.replace(view, in_sync=list(in_sync))

    async def scenario(cluster):
        await protect(app := disks.app, cluster)
        await app.must("a", "stop app --hierarchy")
        monkeypatch.setattr(Restore, "_view", view_with_replicas)
        monkeypatch.setattr(Restore, "_await", await_view)
        monkeypatch.setattr(AgentClient, "mirror", lambda *_: Mock())
        await app.must("a", FRESH)
        assert_restored(app, "a")

    def await_view(run, goal, _hint=""):
        while not goal(run._view()).reached:
            time.sleep(0.2)

    read_view, in_sync = Restore._view, ["b"]
    simulate(scenario)


STEPS = {
    "stop": (FreshRestore, "_start_only_mirrors"),
    "snapshot": (Disks, "await_backup"),
    "erase": (formatting, "erase"),
    "mkfs": (formatting, "create"),
    "mount": (Restore, "_await_mounts"),
    "copy": (Exchange, "stage"),
    "start": (Restore, "_request_start"),
}
QUICK = {("mkfs", "failover"), ("mkfs", "reboot"), ("copy", "kill")}


@pytest.mark.parametrize(
    ("step", "fault"),
    [
        pytest.param(step, fault, marks=pytest.mark.slow if (step, fault) in QUICK else pytest.mark.long)
        for step in STEPS
        for fault in ("kill", "failover", "reboot")
    ],
)
def test_interruption_leaves_the_service_blocked_until_a_repetition_finishes(disks, step, fault):
    async def scenario(cluster):
        await protect(app := disks.app, cluster)
        task = await app.run_until(FRESH, *STEPS[step])
        victims = {"kill": "", "failover": "a", "reboot": "ab"}[fault]
        for node in victims:
            cluster[node].power_off()
        if fault == "kill":
            task.cancel()
        for node in victims if fault == "reboot" else ():
            cluster[node].boot()
        await asyncio.sleep(90)
        node = cluster["b"].status().hierarchies[0].owner
        assert node == "b" or fault != "failover"
        assert not cluster.hosts_running(UNIT) or (step, fault) == ("stop", "kill")
        erasures = disks.erasures
        output = await app.must(node, FRESH if fault == "kill" else PLAIN)
        assert_restored(app, node)
        assert disks.erasures == erasures or step not in {"mount", "copy", "start"}
        first = next(name for name, is_complete in disks.undo.items() if is_complete)
        assert f"--backup {first}" in output, "only the first complete backup is known to have the old disk"

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["failed check", "not confirmed", "failed snapshot"])
def test_nothing_is_erased_without_its_preconditions(disks, monkeypatch, cause):
    def fail(*_arguments):
        raise StepError(cause)

    async def scenario(cluster):
        await protect(app := disks.app, cluster)
        if cause == "failed check":
            disks.verdict = ("failed", cause)
        elif cause == "failed snapshot":
            monkeypatch.setattr(Disks, "await_backup", fail)
        monkeypatch.setattr("agent.backups.restore.procedure.confirm_by_typing", lambda *_: False)
        result = await app.kage("a", FRESH.removesuffix(" --yes") if cause == "not confirmed" else FRESH)
        assert cause in result.stderr
        await cluster.until(lambda: cluster.hosts_running(UNIT))
        assert (disks.erasures, disks.undo, cluster["b"].status().operations) == (0, {}, [])

    simulate(scenario)
