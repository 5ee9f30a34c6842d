"""Tests for the host checks of a mirror in `kage check`, which report every problem in a single run."""

import shutil
import socket
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock
from uuid import UUID

import pytest

from agent.process.runner import Runner
from recovery_kits.contract import Finding
from recovery_kits.linux import selinux
from recovery_kits.mirror import chunk_check, validation
from recovery_kits.mirror.convert.filesystems import Filesystem
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.spec import MirrorSpec
from recovery_kits.testing import tools
from tests.kits.fakes import ScriptedRunner, command_failure
from tests.kits.mirror.nbd_servers import NbdSandbox
from tests.support.ports import free_port
from tests.support.waiting import on_loop

UNASSIGNED_ADDRESS = "192.0.2.1"  # A documentation address (RFC 5737) that no host has.


@pytest.fixture
def place(tmp_path: Path) -> MirrorSpec:
    return MirrorSpec(
        tag="mirror-dir1",
        node="db-01",
        uuid=UUID(int=1),
        name="dir1",
        disk="/dev/vda",
        port=free_port(),
        own_addresses=("127.0.0.1",),
        peers={"db-02": ("127.0.0.2",)},
        dead_after_ms=2_000,
        runtime=tmp_path,
        slow_after_ms=500,
    )


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> ScriptedRunner:
    """Simulate a host that has all required programs and kernel modules, and a blank, unused disk."""
    monkeypatch.setattr(validation, "_is_block_device", lambda _path: True)
    monkeypatch.setattr(shutil, "which", lambda program, path: f"/usr/sbin/{program}")
    monkeypatch.setattr(validation, "users", lambda _name: [])
    monkeypatch.setattr(validation.boot_assembly, "_HOOK", Path("/nonexistent"))
    run = ScriptedRunner()
    run.respond("modprobe")
    return run


async def run_checks(
    place: MirrorSpec, run: ScriptedRunner, disk: FoundDisk | None = None, conf: str = "AUTO -all\n"
) -> list[Finding]:
    path = place.runtime / "mdadm.conf"
    path.write_text(conf)

    async def classify_disk() -> FoundDisk:
        return disk or FoundDisk(DiskContent.BLANK)

    return await validation.findings(place, tools(run), classify_disk, (path, path.with_name("other.conf")))


@pytest.mark.parametrize("was_forced", [False, True])
@on_loop
async def test_mirror_without_peers_is_only_a_note_after_quorum_was_forced(
    place: MirrorSpec, run: ScriptedRunner, *, was_forced: bool
) -> None:
    kit_tools = tools(run)
    kit_tools = replace(kit_tools, site=replace(kit_tools.site, quorum_was_forced=was_forced))
    blank = AsyncMock(return_value=FoundDisk(DiskContent.BLANK))
    found = await validation.findings(replace(place, peers={}), kit_tools, blank, ())
    assert [finding.note for finding in found if "only one" in finding.problem] == [was_forced]


@on_loop
async def test_fully_equipped_host_has_no_findings(place: MirrorSpec, run: ScriptedRunner) -> None:
    assert await run_checks(place, run) == []


@on_loop
async def test_instance_store_volume_is_only_a_note(place, run, monkeypatch):
    monkeypatch.setattr(validation, "is_instance_store", lambda disk: disk == place.disk)
    (finding,) = await run_checks(place, run)
    assert (finding.note, "instance store" in finding.problem) == (True, True)


@on_loop
async def test_all_missing_prerequisites_are_reported_together(
    place: MirrorSpec, run: ScriptedRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "which", lambda _program, path: None)
    monkeypatch.setattr(validation, "_MODULES", {"md-mod": "CONFIG_A", "no-such-module": "CONFIG_B"})
    run.respond("modprobe", response=command_failure("modprobe"))
    told = await run_checks(place, run, conf="# nothing\n")
    problems = [each.problem for each in told]
    assert problems[:3] == [f"{program} is not installed" for program in ("mdadm", "wipefs", "dd")]
    assert "the kernel module no-such-module is not available" in problems
    assert "mdadm may assemble the mirror automatically when the host boots" in problems
    assert all(each.remedy for each in told)


@on_loop
async def test_unrecognised_content_is_a_note_that_blocks_no_configuration_change(
    place: MirrorSpec, run: ScriptedRunner
) -> None:
    (finding,) = await run_checks(place, run, FoundDisk(DiskContent.UNRECOGNISED, "/dev/vda is unrecognised"))
    assert finding.note
    assert finding.remedy.endswith("kage mirror wipe mirror-dir1 db-01")


@pytest.mark.parametrize(
    ("disk", "remedy"),
    [
        (FoundDisk(DiskContent.FOREIGN, "/dev/vda holds ext4"), "kage mirror wipe mirror-dir1 db-01"),
        (FoundDisk(DiskContent.UNREADABLE, "/dev/vda cannot be read"), "check the disk"),
    ],
)
@on_loop
async def test_foreign_or_unreadable_disk_is_reported_with_remedy(
    place: MirrorSpec, run: ScriptedRunner, disk: FoundDisk, remedy: str
) -> None:
    (told,) = await run_checks(place, run, disk)
    assert told.problem == disk.problem
    assert remedy in told.remedy


@pytest.mark.parametrize(("disk_mib", "note"), [(108, False), (109, True)])
@on_loop
async def test_filesystem_points_to_convert_and_is_only_a_note_once_its_disk_is_enlarged(
    place: MirrorSpec, run: ScriptedRunner, monkeypatch: pytest.MonkeyPatch, disk_mib: int, note: bool
) -> None:
    monkeypatch.setattr(validation, "device_size_bytes", lambda _path: disk_mib << 20)
    filesystem = Filesystem(type="xfs", size_bytes=100 << 20, superblock_offset=0, clean=None)
    (finding,) = await run_checks(
        place, run, FoundDisk(DiskContent.FOREIGN, "holds xfs", filesystem=filesystem)
    )
    assert "kage mirror convert mirror-dir1 db-01" in finding.remedy
    assert (finding.note, "enlarge the disk by at least 1 MiB" in finding.remedy) == (note, not note)


@on_loop
async def test_disk_in_use_is_reported_without_being_read(
    place: MirrorSpec, run: ScriptedRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validation, "users", lambda _name: ["md7", "mounted at /srv"])
    (told,) = await run_checks(place, run, FoundDisk(DiskContent.UNREADABLE, "was read"))
    assert told.problem == "/dev/vda is in use: mounted at /srv"


@pytest.mark.parametrize(
    ("conf", "left_alone"),
    [
        ("AUTO -all\n", True),
        ("auto -1.x +all\n", True),
        ("AUTO +1.x -all\n", False),  # The first matching rule applies.
        ("AUTO homehost -all\n", False),
        ("AUTO +imsm\n  -all\n", True),  # An indented line continues the previous one.
        ("# AUTO -all\n", False),
        ("AUTO +imsm\nARRAY -all\n", False),
        ("", False),
    ],
)
@on_loop
async def test_mdadm_conf_that_allows_auto_assembly_is_reported(
    place: MirrorSpec, run: ScriptedRunner, conf: str, left_alone: bool
) -> None:
    told = await run_checks(place, run, conf=conf)
    assert any("may assemble" in each.problem for each in told) is not left_alone


@on_loop
async def test_every_existing_mdadm_conf_is_checked(place: MirrorSpec, run: ScriptedRunner) -> None:
    """Red Hat's mdadm reads /etc/mdadm.conf and ignores Debian's configuration file, even if both exist."""
    other = place.runtime / "other.conf"
    other.write_text("AUTO +imsm +1.x -all\n")
    (told,) = await run_checks(place, run)
    assert f"add the line AUTO -all to {other} in place of any other AUTO line" in told.remedy


@on_loop
async def test_mdadm_conf_that_the_initramfs_ignores_is_only_a_note(
    place: MirrorSpec, run: ScriptedRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validation.boot_assembly, "_HOOK", place.runtime)
    (told,) = await run_checks(place, run)
    assert told.note
    assert told.problem.startswith("the initramfs ignores")


@on_loop
async def test_array_name_too_long_for_mdadm_is_reported(place: MirrorSpec, run: ScriptedRunner) -> None:
    (told,) = await run_checks(replace(place, name="m" * 33), run)
    assert told.remedy == "set the `name` parameter to a shorter name"


@on_loop
async def test_port_used_by_another_program_is_reported(place: MirrorSpec, run: ScriptedRunner) -> None:
    with socket.create_server(("127.0.0.1", place.port)):
        (told,) = await run_checks(place, run)
    assert told.problem == f"cannot listen on 127.0.0.1 port {place.port}: Address already in use"
    assert told.remedy == "configure a different `port` on all nodes"


@on_loop
async def test_address_not_assigned_to_host_is_reported(place: MirrorSpec, run: ScriptedRunner) -> None:
    (told,) = await run_checks(replace(place, own_addresses=(UNASSIGNED_ADDRESS,)), run)
    assert (
        told.problem
        == f"cannot listen on {UNASSIGNED_ADDRESS} port {place.port}: Cannot assign requested address"
    )
    assert told.remedy == "correct this node's address in the comm path"


@on_loop
async def test_port_used_by_own_disk_server_is_not_reported(place: MirrorSpec, run: ScriptedRunner) -> None:
    (place.runtime / place.tag).mkdir()
    with socket.create_server(("127.0.0.1", place.port)):
        assert await run_checks(place, run) == []


@pytest.mark.parametrize(("export", "conflicts"), [("mirror-dir1", 0), ("mirror-other", 1)])
@on_loop
async def test_listener_with_another_runtime_directory_conflicts_only_if_it_serves_another_mirror(
    place: MirrorSpec, run: ScriptedRunner, real_run: Runner, export: str, conflicts: int
) -> None:
    agent = NbdSandbox(place.runtime, real_run)
    try:
        await agent.server(agent.export(export, port=place.port)).start()
        problems = [finding.problem for finding in await run_checks(place, run)]
        assert (
            problems == [f"cannot listen on 127.0.0.1 port {place.port}: Address already in use"] * conflicts
        )
    finally:
        await agent.stop_servers()


@on_loop
async def test_own_listener_does_not_hide_a_conflict_on_another_address_or_port(
    place: MirrorSpec, run: ScriptedRunner, real_run: Runner
) -> None:
    agent = NbdSandbox(place.runtime, real_run)
    try:
        await agent.server(agent.export(place.tag, port=place.port)).start()
        for address, port in (("127.0.0.3", place.port), ("127.0.0.1", free_port())):
            with socket.create_server((address, port)):
                (finding,) = await run_checks(replace(place, own_addresses=(address,), port=port), run)
            assert finding.problem == f"cannot listen on {address} port {port}: Address already in use"
    finally:
        await agent.stop_servers()


@pytest.mark.parametrize(("in_sync", "note"), [((), False), (("db-02",), True)])
@on_loop
async def test_small_chunk_is_only_a_note_once_the_mirror_exists(
    place: MirrorSpec,
    run: ScriptedRunner,
    monkeypatch: pytest.MonkeyPatch,
    in_sync: tuple[str, ...],
    note: bool,
) -> None:
    monkeypatch.setattr(chunk_check, "device_size_bytes", lambda _disk: 100 << 30)
    used = replace(tools(run), replicas=Mock(in_sync=lambda: in_sync))
    look = AsyncMock(return_value=FoundDisk(DiskContent.BLANK))
    (finding,) = await validation.findings(place, used, look, (), chunk_kib=64)
    assert finding.problem.startswith("bitmap_chunk_kib = 64 is too small")
    assert finding.note is note


@on_loop
async def test_enforcing_selinux_needs_no_note_before_creation(
    place: MirrorSpec, run: ScriptedRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selinux, "is_enforcing", lambda: True)
    assert await run_checks(place, run) == []


@on_loop
async def test_kernel_without_md_bitmap_is_reported(
    place: MirrorSpec, run: ScriptedRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validation, "lacks_option", lambda option: option == "CONFIG_MD_BITMAP")
    (finding,) = await run_checks(place, run)
    assert "built without CONFIG_MD_BITMAP" in finding.problem
