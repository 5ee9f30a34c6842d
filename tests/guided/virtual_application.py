"""An application on the virtual cluster, for the real guided commands and real agents.

The files of the mirror and of the host a are real, and the host b has none of its own. systemd and the mounts
are simulated. Wherever the service runs, a client verifies all acknowledged writes and adds another.
"""

import asyncio
import os
import time
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, Mock

from agent.api.requests.hosts import HostReport
from agent.backups.restore import command as restore
from agent.backups.restore.layout import Layout
from agent.executor.starts.restore_gate import MARKER, WORK_DIRECTORY
from agent.guided.hosts import actions, directories, mirror_setup, removal, system, writers
from agent.guided.outage import Outage
from agent.guided.steps import Step
from agent.protect import command as protect
from agent.protect import tables
from agent.protect.data import growth, migration, storage
from agent.protect.inspection import application, discovery, preflight, trial
from agent.protect.standbys import compared, reobservation
from agent.protect.unprotect import archive, data, destruction
from agent.protect.unprotect.inventory import Inventory
from recovery_kits.contract import Check, Kit, Unanswered
from recovery_kits.registry import kits
from recovery_kits.systemd import guard
from tests.support.virtual_cluster import cluster_toml
from tests.support.virtual_cluster.kernel import current_process

UNIT = "app.service"
BACKUP = "before-20270101T000000Z"


def here():
    return current_process().host


class VirtualApplication:
    """The service `app` with the directories `first` and `second`, which at first runs on a under systemd."""

    def __init__(self, folder, monkeypatch):
        self.cluster = None
        self.mirror = folder / "mirror"
        self.first = folder / "first"
        self.second = folder / "second"
        self.acknowledged = {self.first: "", self.second: ""}
        self.copies = {}  # The source of each bind mount.
        self.has_backup = False
        self.is_paused = False
        self.ignores_stop = False  # Whether systemd has to kill the unit at each stop.
        self.is_mirror_ready = True
        self._delegated = {}
        self._monkeypatch = monkeypatch
        self.mirror.mkdir()
        for directory in self.acknowledged:
            directory.mkdir()
            (directory / "log").touch()
        self._replace_kits()
        self._replace_host()

    async def start(self, cluster):
        self.cluster = cluster
        await cluster.start(cluster_toml(hierarchies={}))
        cluster["a"].start_resource(UNIT)
        self._client = asyncio.create_task(self._keep_writing())

    async def kage(self, node, words):
        host = self.cluster[node]
        is_guided = words.startswith(("protect", "unprotect", "cluster", "mirror restore", "recover"))
        return await host.kage(*words.split(), *[f"--state-dir={host.state_dir}"] * is_guided)

    async def must(self, node, words):
        result = await self.kage(node, words)
        assert result.code == 0, result.stderr
        return result.stdout

    def command(self, operation):
        return {
            "protect": f"protect app --data {self.first} --mirror /dev/none --no-vip --yes",
            "add-directory": f"protect app --data {self.second} --no-vip --yes",
            "unprotect": "unprotect app --yes",
            "destroy": "cluster destroy --yes",
            "restore": f"mirror restore app --backup {BACKUP} --yes",
        }[operation]

    def make_backup(self):
        (self.mirror / WORK_DIRECTORY).mkdir(mode=0o700)
        copy = self.mirror / WORK_DIRECTORY / BACKUP / self.copies[self.first].relative_to(self.mirror)
        copy.mkdir(parents=True)
        (copy / "log").write_text("backup")
        self.has_backup = True

    async def run_until(self, words, owner, name, result=...):
        """Run a command on a, and pause it before its first call of a function, which may be replaced."""
        function = getattr(owner, name)

        def pause(*arguments, **options):
            self._monkeypatch.setattr(owner, name, function)
            self.is_paused = True
            while self.is_paused:
                time.sleep(0.2)
            return function(*arguments, **options) if result is ... else result

        self._monkeypatch.setattr(owner, name, pause)
        task = asyncio.create_task(self.kage("a", words))
        await self.cluster.until(lambda: self.is_paused or task.done())
        assert self.is_paused, task.result().stderr
        return task

    def write(self):
        for node in self.cluster.hosts_running(UNIT):
            for directory, expected in self.acknowledged.items():
                is_mounted = f"{node}:{directory}" in self.cluster[node].running
                log = (self.copies[directory] if is_mounted else directory) / "log"
                found = log.read_text() if (is_mounted or node == "a") and log.exists() else None
                if found == "backup" and self.has_backup:
                    self.has_backup = False
                elif found != expected:
                    self.cluster.fail(f"{node} serves {directory.name} with {found!r}, not {expected!r}")
                    return
                self.acknowledged[directory] = f"{found}x"
                log.write_text(f"{found}x")

    async def _keep_writing(self):
        while True:
            self.write()
            await asyncio.sleep(0.3)

    def _set_running(self, name, is_running):
        (here().start_resource if is_running else here().stop_resource)(name)
        self.write()

    def _stop_units(self, units):
        if units:
            self._set_running(UNIT, False)
        return list(units) if self.ignores_stop else []

    def _remove_unit(self, tools):
        if self._stop_units([UNIT]):
            tools.report_kill("systemd has killed it")

    def _set_mounted(self, point, source, is_mounted):
        self.copies[Path(point)] = Path(source)
        self._set_running(f"{here().name}:{point}", is_mounted)

    def _is_mounted(self, point):
        return f"{here().name}:{point}" in here().running

    def _run_program(self, *argv):
        if "show" in argv and "--value" not in argv:
            state = "active" if UNIT in here().running else "inactive"
            return f"Id={UNIT}\nLoadState=loaded\nActiveState={state}\nUnitFileState=enabled\nType=simple"
        if "start" in argv:
            self._set_running(UNIT, True)
        return ""

    def _replace_kits(self):
        app = self

        class Unit(Kit):
            kind, summary, Parameters = "systemd", "a simulated unit", kits()["systemd"].Parameters

            async def restore(self):
                app._set_running(UNIT, True)

            async def remove(self):
                app._remove_unit(self.tools)

            async def quick_check(self):
                return Check.ok() if UNIT in here().running else Check.failed("it is stopped")

        class Mount(Kit):
            kind, summary, Parameters = "filesystem", "a simulated mount", kits()["filesystem"].Parameters

            async def restore(self):
                if not app.is_mirror_ready:
                    raise Unanswered("app", "restore", "the mirror is being created")
                # The agent looks for the marker only on a real mirror.
                if self.parameters.is_bind and (app.mirror / MARKER).exists():
                    raise Unanswered("app", "restore", "a restore of the data is unfinished")
                app._set_mounted(self.parameters.mount_point, self.parameters.device, True)

            async def remove(self):
                app._set_mounted(self.parameters.mount_point, self.parameters.device, False)

            async def quick_check(self):
                return (
                    Check.ok() if app._is_mounted(self.parameters.mount_point) else Check.failed("unmounted")
                )

        for kit in (Unit, Mount):
            self._monkeypatch.setitem(kits()._loaded, kit.kind, kit)

    def _delegate(self, request, _state_dir):
        if request.attempt not in self._delegated:
            words = f"unprotect app --json {'--dry-run' if request.dry_run else '--yes'}"
            self._delegated[request.attempt] = asyncio.create_task(self.kage(here().name, words))
        if not (task := self._delegated[request.attempt]).done():
            return HostReport()
        return HostReport(exit_code=task.result().code, output=task.result().stdout + task.result().stderr)

    def _storage_tables(self):
        keys = {"kit": "filesystem", "device": "/dev/md/app", "mount_point": self.mirror, "type": "xfs"}
        return tables.hierarchy_table("app", ["a", "b"]) + tables.resource_table(
            "app", "app-filesystem", "", keys
        )

    def _layout(self):
        users = [str(tag) for tag in here().agent.config.resources if tag != "app-filesystem"]
        return Layout(
            name="app",
            me=here().name,
            roots={"app-mirror": self.mirror},
            filesystems=["app-filesystem"],
            binds=[],
            users=users,
            managed=[],
            is_asynchronous=False,
        )

    def _replace_host(self):
        def only_if(condition, function):
            return lambda *arguments: function(*arguments) if condition() else None

        def create_storage(disks, cluster, name):
            vars(disks).update(_cluster=cluster, name=name, filesystem_tag="app-filesystem", _type="xfs")
            vars(disks).update(is_configured=bool(cluster.hierarchy(name)), _disks={}, _estimates=[])

        patch = self._monkeypatch.setattr
        for module in (application, discovery, growth, migration, mirror_setup, storage):
            patch(module, "mount_point", lambda _: self.mirror)
        for owner, names in (
            (guard, "allow_start forbid_start guard_files"),
            (preflight, "require_working require_movable_data"),
            (writers, "_processes"),
            (discovery, "compare_entries data_entries"),
            (restore, "assembly_findings"),
            (restore.copies, "unmount_copies mounted_at"),
            (storage.Storage, "require_usable_disk"),
            (destruction, "_dismiss _release_arbiter"),
            (Outage, "_arrange_repetition"),
            (os, "fsync"),
        ):
            for name in names.split():
                patch(owner, name, lambda *_, **__: [])
        for name in ("_prepare", "_revert"):
            patch(actions, name, only_if(lambda: here().name == "a", getattr(actions, name)))
        patch(
            restore.Restore, "_give_up", only_if(lambda: current_process().is_alive, restore.Restore._give_up)
        )
        patch(removal, "retire", lambda *_: HostReport())
        patch(removal, "delegate", self._delegate)
        patch(guard, "install_guard", AsyncMock())
        patch(guard, "remove_guard", AsyncMock())
        patch(system, "run", self._run_program)
        patch(system, "stop_units", self._stop_units)
        patch(trial, "start_and_verify", lambda _, units: units and self._set_running(UNIT, True))
        patch(trial, "set_mounted", lambda _, item, mounted: self._set_mounted(item.path, item.copy, mounted))
        patch(Path, "is_mount", lambda path: path.is_absolute() and self._is_mounted(path))
        for module in (directories, data):
            patch(module, "mounts_in", lambda path: [str(path)] * self._is_mounted(path))
        patch(compared, "find_usage", lambda *_: ([], []))
        patch(reobservation, "extend_plan", lambda _, plan: plan)  # The observer needs a real thread.
        patch(protect, "report_result", lambda *_: 0)
        patch(protect.Cluster, "has_only_storage", lambda cluster, name: len(cluster.tags(name)) == 1)
        patch(storage.Storage, "__init__", create_storage)
        patch(storage.Storage, "_render", lambda _: self._storage_tables())
        patch(
            storage.Storage,
            "_create",
            lambda disks: disks._cluster.add(disks.tables) or disks._cluster.await_in_service("app"),
        )
        patch(storage.Storage, "_is_created", lambda _: True)
        patch(Inventory, "_is_on_mirror", lambda _, tag: tag == "app-filesystem")
        patch(archive, "step", lambda *_: Step("cluster removed from this host", tuple))
        patch(restore, "read_layout", lambda *_: self._layout())
        patch(restore, "open_session", lambda _: nullcontext())
        patch(restore, "Account", Mock())
