"""Tests of the `nfs` kit with a fake host. tests/lab/test_nfs.py uses a real kernel."""

import asyncio
import errno
from dataclasses import replace
from pathlib import Path

import pytest

from agent.core.enums import Health
from agent.system.package_hints import install_hint
from recovery_kits.contract import KitError, Limits, Run, Site
from recovery_kits.linux.processes import Process
from recovery_kits.nfs import NfsKit, NfsParameters
from recovery_kits.testing import KitContract, tools
from tests.kits.fakes import ScriptedRunner, command_failure
from tests.kits.nfs.fake_host import FakeNfsHost, mount
from tests.support.capabilities import ROOT, needs
from tests.support.unprivileged import plant_link

SHARE = "/mnt/DIR1/share"
PARAMETERS = NfsParameters(
    exports=(f"{SHARE} 10.0.0.0/16(rw) fd00::/64(ro)", "/mnt/DIR1/docs *"), state=Path("/mnt/DIR1/state")
)


def kit(
    machine: FakeNfsHost, parameters: NfsParameters = PARAMETERS, node: str = "db-01", run: Run | None = None
) -> NfsKit:
    site = Site(cluster="garoon", runtime_dir=machine.runtime_dir)
    return NfsKit(parameters, replace(tools(run or machine), node=node, site=site))


def access(machine: FakeNfsHost) -> dict[str, str]:
    """Return the first option of each export."""
    return {name: options.partition(",")[0] for name, options in machine.exports.items()}


def check(machine: FakeNfsHost) -> str:
    """Run the quick check and return its reason, which is empty if the check passes."""
    found = asyncio.run(kit(machine).quick_check())
    assert (found.health is Health.OK) == (found.why == "")
    return found.why


def test_every_action_is_idempotent(machine: FakeNfsHost) -> None:
    nfs = kit(machine)
    for _ in range(2):
        asyncio.run(nfs.restore())
        assert (machine.threads, len(machine.exports), len(machine.processes)) == (8, 3, 2)
        assert check(machine) == ""
    for action in (nfs.remove, nfs.force_remove):
        for _ in range(2):
            asyncio.run(action())
            assert (machine.threads, machine.exports, machine.processes) == (0, {}, [])
            assert check(machine) == "the NFS server is not running"
        asyncio.run(nfs.restore())
    asyncio.run(nfs.recover())
    assert check(machine) == ""


def test_all_nodes_present_same_server_scope_and_exports(
    machine: FakeNfsHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    asyncio.run(kit(machine).restore())
    first = (machine.scope, dict(machine.exports))
    asyncio.run(kit(machine).remove())
    asyncio.run(kit(machine, node="db-02").restore())
    assert (machine.scope, dict(machine.exports)) == first
    assert machine.scope == "res.garoon"


def test_nfsd_starts_after_daemons_and_stops_before_export_flush(machine: FakeNfsHost) -> None:
    asyncio.run(kit(machine).restore())
    programs = [argv[0] if argv[0] != "unshare" else "rpc.nfsd" for argv in machine.commands]
    order = [programs.index(each) for each in ("modprobe", "nfsdcld", "rpc.mountd", "rpc.nfsd")]
    assert order == sorted(order)
    machine.commands.clear()
    asyncio.run(kit(machine).remove())
    stop, forget = machine.commands.index(("rpc.nfsd", "0")), machine.commands.index(("exportfs", "-f"))
    assert stop < forget


def test_restore_clears_stale_exports(machine: FakeNfsHost) -> None:
    machine.exports["/home  *"] = "rw"
    asyncio.run(kit(machine).restore())
    assert "/home  *" not in machine.exports


@pytest.mark.parametrize("gone", ["nfsdcld", "rpc.mountd", "exports"])
def test_recover_restores_missing_component_without_stopping_nfsd(machine: FakeNfsHost, gone: str) -> None:
    asyncio.run(kit(machine).restore())
    if gone == "exports":
        machine.exports.popitem()
    machine.processes = [each for each in machine.processes if each.argv[0] != gone]
    assert check(machine) != ""
    machine.commands.clear()
    asyncio.run(kit(machine).recover())
    assert check(machine) == ""
    assert ("rpc.nfsd", "0") not in machine.commands


CHANGED = replace(PARAMETERS, exports=(f"{SHARE} 10.0.0.0/16(ro)", "/mnt/DIR1/new 10.0.4.0/24(rw)"))


def test_changed_exports_are_applied_to_running_server_and_manual_ones_stay(machine: FakeNfsHost) -> None:
    asyncio.run(kit(machine).restore())
    machine.exports[f"{SHARE}  10.9.0.0/16"] = "rw"
    before = access(machine)
    machine.commands.clear()
    asyncio.run(kit(machine).attend())
    assert machine.commands == []
    assert asyncio.run(kit(machine, CHANGED).quick_check()).health is Health.OK  # The agent accepts it.
    asyncio.run(kit(machine, CHANGED).attend())
    assert access(machine) == {
        f"{SHARE}  10.0.0.0/16": "ro",
        f"{SHARE}  10.9.0.0/16": "rw",
        "/mnt/DIR1/new  10.0.4.0/24": "rw",
    }
    assert check(machine) == ""  # The agent also accepts a rollback.
    asyncio.run(kit(machine).attend())
    assert access(machine) == before
    assert not {("rpc.nfsd", "0"), ("exportfs", "-au")} & set(machine.commands)
    assert ("exportfs", "-u", f"10.0.0.0/16:{SHARE}") not in machine.commands


@pytest.mark.parametrize("commands", range(1, 8))
def test_rollback_undoes_interrupted_change_of_exports(machine: FakeNfsHost, commands: int) -> None:
    async def run(*argv: str, **_options: object) -> str:
        output = await machine(*argv)
        if len(machine.commands) == commands:
            raise asyncio.CancelledError
        return output

    asyncio.run(kit(machine).restore())
    before = dict(machine.exports)
    machine.commands.clear()
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(kit(machine, CHANGED, run=run).attend())
    assert check(machine) == ""
    asyncio.run(kit(machine).attend())
    assert machine.exports == before


def test_check_that_overlaps_change_of_exports_passes(machine: FakeNfsHost) -> None:
    async def run(*argv: str, **_options: object) -> str:
        await kit(machine, CHANGED).attend()
        return await machine(*argv)

    asyncio.run(kit(machine).restore())
    assert asyncio.run(kit(machine, run=run).quick_check()).health is Health.OK


def test_server_started_by_earlier_release_is_adopted(machine: FakeNfsHost) -> None:
    asyncio.run(kit(machine).restore())
    (machine.runtime_dir / "nfs/res").unlink(missing_ok=True)
    assert asyncio.run(kit(machine, CHANGED).quick_check()).health is Health.FAILED
    for parameters in (PARAMETERS, CHANGED):
        asyncio.run(kit(machine, parameters).attend())
    assert len(machine.exports) == 2


def test_adoption_changes_no_options_under_connected_clients(machine: FakeNfsHost) -> None:
    asyncio.run(kit(machine).restore())
    (machine.runtime_dir / "nfs/res").unlink()
    machine.exports = dict.fromkeys(machine.exports, "fsid=7")  # Release 0.4.0 ignored changed options.
    asyncio.run(kit(machine).attend())
    assert set(machine.exports.values()) == {"fsid=7"}


@pytest.mark.parametrize(
    ("line", "problem", "health"),
    [
        ("/mnt/DIR1/new *(misspelt)", "unknown keyword", Health.OK),
        ("/mnt/DIR1/link *", "does not list", Health.OK),
        ("/home *", "root filesystem", Health.FAILED),  # The agent rejects this change.
    ],
)
def test_export_that_cannot_be_added_is_reported(
    machine: FakeNfsHost, line: str, problem: str, health: Health
) -> None:
    asyncio.run(kit(machine).restore())
    nfs = kit(machine, replace(PARAMETERS, exports=(*PARAMETERS.exports, line)))
    with pytest.raises(KitError, match=problem):
        asyncio.run(nfs.attend())
    assert asyncio.run(nfs.quick_check()).health is health


def test_recover_restarts_unresponsive_server(machine: FakeNfsHost, monkeypatch: pytest.MonkeyPatch) -> None:
    asyncio.run(kit(machine).restore())
    stuck = True

    async def null_call(_host: str) -> None:
        if stuck and ("rpc.nfsd", "0") not in machine.commands:
            raise ConnectionRefusedError("nobody listens")

    monkeypatch.setattr("recovery_kits.nfs.kit.null_call", null_call)
    assert check(machine) == "the NFS server does not respond on port 2049: nobody listens"
    asyncio.run(kit(machine).recover())
    assert check(machine) == ""


@pytest.mark.parametrize("hangs", [True, False])
def test_recover_restarts_hung_server_but_not_after_inconclusive_check(
    machine: FakeNfsHost, monkeypatch: pytest.MonkeyPatch, *, hangs: bool
) -> None:
    async def null_call(_host: str) -> None:
        if hangs:
            await asyncio.Event().wait()
        raise OSError(errno.EMFILE, "Too many open files")

    nfs = NfsKit(PARAMETERS, replace(kit(machine).tools, limits=Limits(check_ms=50 if hangs else 20_000)))
    asyncio.run(nfs.restore())
    monkeypatch.setattr("recovery_kits.nfs.kit.null_call", null_call)
    asyncio.run(asyncio.wait_for(nfs.recover(), 10))
    assert (("rpc.nfsd", "0") in machine.commands) is hangs


def test_foreign_nfs_server_is_neither_used_nor_stopped(machine: FakeNfsHost) -> None:
    machine.mounts.append(mount("/proc/fs/nfsd", "nfsd"))
    machine.threads, machine.exports = 4, {"/home  *": "rw"}
    machine.processes = [Process(7, ("nfsdcld",)), Process(8, ("rpc.mountd",))]
    asyncio.run(kit(machine).remove())
    with pytest.raises(KitError, match="res: restore: another NFS server is running on"):
        asyncio.run(kit(machine).restore())
    assert (machine.threads, machine.exports, len(machine.processes)) == (4, {"/home  *": "rw"}, 2)


def test_restore_exports_nothing_when_filesystem_is_not_mounted(machine: FakeNfsHost) -> None:
    machine.mounts.pop()
    with pytest.raises(KitError, match="/mnt/DIR1/state is on the root filesystem"):
        asyncio.run(kit(machine).restore())
    assert (machine.threads, machine.exports, machine.processes) == (0, {}, [])


def test_restore_fails_when_kernel_cannot_find_nfsdcld(machine: FakeNfsHost) -> None:
    machine.finds_tracker = False
    with pytest.raises(KitError, match="the kernel did not connect to nfsdcld"):
        asyncio.run(kit(machine).restore())
    assert machine.threads == 0
    asyncio.run(kit(machine).remove())
    assert machine.processes == []


@pytest.mark.parametrize(
    "problem", [command_failure("exportfs"), FileNotFoundError(2, "No such file", "exportfs")]
)
def test_failing_exportfs_makes_check_unknown_and_actions_fail(
    machine: FakeNfsHost, table: ScriptedRunner, problem: Exception
) -> None:
    table.respond("exportfs", response=problem)
    nfs = kit(machine, run=table)
    assert asyncio.run(nfs.quick_check()).health is Health.FAILED  # The server refuses the NULL call.
    machine.threads = 8
    assert asyncio.run(nfs.quick_check()).health is Health.UNKNOWN
    for action in (nfs.restore, nfs.remove, nfs.force_remove, nfs.recover):
        with pytest.raises(KitError, match="cannot check the NFS server"):
            asyncio.run(action())


class TestNfs(KitContract):
    kit = NfsKit

    @pytest.fixture
    def parameters(self) -> NfsParameters:
        return PARAMETERS

    @pytest.fixture
    def run(self, machine: FakeNfsHost) -> FakeNfsHost:
        return machine


def test_validate_suggests_remedy_for_each_problem(
    machine: FakeNfsHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shutil.which", lambda name, path: f"/usr/sbin/{name}")
    assert asyncio.run(kit(machine).validate()) == []
    machine.processes.append(Process(7, ("nfsdcld",)))  # The distribution's daemon outlives its server.
    (note,) = asyncio.run(kit(machine).validate())
    assert (note.remedy, note.note) == ("systemctl stop nfsdcld.service", True)
    machine.refused["modprobe"] = "Module nfsd not found"
    machine.enabled = True
    machine.mounts.append(mount("/proc/fs/nfsd", "nfsd"))
    machine.threads = 8
    remedies = [each.remedy for each in asyncio.run(kit(machine).validate())]
    stop = "systemctl disable --now nfs-server.service nfsdcld.service"
    assert remedies == ["install this kernel's modules", stop, stop]
    machine.refused["exportfs"] = "it broke"
    assert "cannot check the NFS server" in asyncio.run(kit(machine).validate())[-1].problem
    monkeypatch.setattr("shutil.which", lambda name, path: None if name == "nfsdcld" else path)
    (finding,) = asyncio.run(kit(machine).validate())
    assert finding.problem == "required programs are not installed: nfsdcld"
    assert install_hint("nfsdcld") in finding.remedy


@needs(ROOT)
def test_directory_behind_link_of_user_is_not_exported(machine: FakeNfsHost, tmp_path: Path) -> None:
    link = plant_link(tmp_path / "share", Path("/etc"))
    server = kit(machine, replace(PARAMETERS, exports=(f"{link} *",)))._server
    with pytest.raises(PermissionError, match="not root's"):
        asyncio.run(server.prepare())


@pytest.mark.parametrize(
    ("export", "is_exposed"),
    [
        ("/mnt/DIR1 10.0.0.0/16(rw)", True),
        ("/mnt/DIR1/state 10.0.1.0/24(ro) 10.0.2.0/24(sync,rw)", True),
        ("/mnt/DIR1 10.0.0.0/16(ro)", False),
        ("/mnt/DIR1 10.0.0.0/16", False),
        ("/mnt/DIR1/stat 10.0.0.0/16(rw)", False),
        ("/mnt/DIR1/state-of-art 10.0.0.0/16(rw)", False),
    ],
)
def test_validate_reports_state_directory_only_inside_writable_export(
    machine: FakeNfsHost, monkeypatch: pytest.MonkeyPatch, export: str, is_exposed: bool
) -> None:
    monkeypatch.setattr("shutil.which", lambda name, path: f"/usr/sbin/{name}")
    findings = asyncio.run(kit(machine, replace(PARAMETERS, exports=(export,))).validate())
    assert [(finding.key, finding.note) for finding in findings] == [(("state",), False)] * is_exposed
