"""Scenarios for the `filesystem` kit that mount and unmount each kind of source, and handle foreign
mounts.
"""

import asyncio
import os
from functools import partial
from typing import Any

from agent.core.enums import Health
from recovery_kits.contract import KitError
from recovery_kits.filesystem import FilesystemKit
from recovery_kits.filesystem.features import make_filesystem
from recovery_kits.testing import Faulty, tools
from tests.kits.fakes import command_failure
from tests.kits.filesystem.sandbox import (
    MountSandbox,
    assert_actions_are_idempotent,
    expect_kit_error,
    scenario,
    sh,
)
from tests.support.unprivileged import give, plant_link


@scenario
async def tmpfs(place: MountSandbox) -> None:
    await assert_actions_are_idempotent(place, place.tmpfs())


@scenario
async def block_device(place: MountSandbox) -> None:
    with place.ext4() as loop:
        await assert_actions_are_idempotent(place, place.kit(loop, "ext4", fsck=True))


@scenario
async def rejected_option_is_named(place: MountSandbox) -> None:
    with place.ext4() as loop:
        for kind in ("ext4", "auto"):
            assert "notanoption" in await expect_kit_error(place.kit(loop, kind, "notanoption").restore())


@scenario
async def new_ext4_ignores_newer_defaults(place: MountSandbox) -> None:
    async def mounted_features() -> list[str]:
        await kit.restore()
        found = await kit.disk_format()
        await kit.remove()
        assert found is not None
        return [feature.name for feature in found.features]

    defaults = place.folder / "mke2fs.conf"
    defaults.write_text("[fs_types]\next4 = {\nfeatures = has_journal,extent,orphan_file\n}\n")
    with place.ext4() as loop:
        kit = place.kit(loop, "ext4")
        run = partial(kit.tools.run, env={"MKE2FS_CONFIG": str(defaults)})
        await run("mkfs.ext4", "-q", "-F", loop)
        assert await mounted_features() == ["the ext4 feature orphan_file"]
        await make_filesystem("ext4", loop, run)
        assert await mounted_features() == []


@scenario
async def label(place: MountSandbox) -> None:
    with place.ext4(f"k{os.getpid()}"):
        kit = place.kit(f"LABEL=k{os.getpid()}")
        await assert_actions_are_idempotent(place, kit)
        await kit.restore()
        missing = place.kit("LABEL=no-such-label")
        assert "no block device matches LABEL=no-such-label" in await expect_kit_error(missing.restore())
        await kit.remove()
        await missing.remove()


@scenario
async def image_file(place: MountSandbox) -> None:
    await assert_actions_are_idempotent(place, place.kit(str(place.image()), "ext4", "loop"))


@scenario
async def bind(place: MountSandbox) -> None:
    source = place.folder / "a source"  # The kernel escapes the space in octal in mountinfo.
    source.mkdir()
    await assert_actions_are_idempotent(place, place.kit(str(source), "none", "bind"))


@scenario
async def bind_of_a_folder_inside_another_mount(place: MountSandbox) -> None:
    data = place.folder / "data"
    data.mkdir()
    sh("mount", "-t", "tmpfs", "tmpfs", str(data))
    (data / "inner").mkdir()
    kit = place.kit(str(data / "inner"), "none", "bind")
    await assert_actions_are_idempotent(place, kit)
    sh("mount", "--bind", str(data), str(place.mount_point))
    assert "is mounted on" in (await kit.quick_check()).why


@scenario
async def retry_completes_action_after_any_command_fails(place: MountSandbox) -> None:
    faults = [command_failure("mount"), asyncio.CancelledError(), FileNotFoundError(2, "none", "mount")]
    with place.ext4() as loop:
        kit = place.kit(loop, "ext4")
        for action, expect_mounted in (
            ("restore", True),
            ("remove", False),
            ("recover", True),
            ("force_remove", False),
        ):
            for fault in faults:
                for after in (False, True):
                    await _fail_each_call(place, kit, action, expect_mounted, fault, after)


async def _fail_each_call(
    place: MountSandbox,
    kit: FilesystemKit,
    action: str,
    expect_mounted: bool,
    fault: BaseException,
    after: bool,
) -> None:
    for at in range(20):
        await (kit.remove() if expect_mounted else kit.restore())
        faulty = Faulty(place.run, at, fault, after=after)
        trying = FilesystemKit(kit.parameters, tools(faulty))
        try:
            await getattr(trying, action)()
        except KitError, asyncio.CancelledError:
            await getattr(kit, action)()
        assert place.mounted is expect_mounted
        if faulty.count <= at:
            return
    raise AssertionError("it never got through")


@scenario
async def actions_thaw_frozen_filesystem_with_blocked_writer(place: MountSandbox) -> None:
    for action, expect_mounted in (("recover", True), ("remove", False), ("force_remove", False)):
        with place.ext4() as loop:
            kit = place.kit(loop, "ext4")
            await kit.restore()
            sh("fsfreeze", "--freeze", str(place.mount_point))
            with place.holder("echo; echo written >file"):
                await getattr(kit, action)()
                assert place.mounted is expect_mounted
                assert "had been frozen" in "".join(place.lines)
                await kit.remove()
            place.lines.clear()


@scenario
async def foreign_mount_fails_restore_and_survives_remove(place: MountSandbox) -> None:
    with place.ext4() as loop:
        sh("mount", "-t", "tmpfs", "tmpfs", str(place.mount_point))
        kit = place.kit(loop)
        assert f"tmpfs (tmpfs) is mounted on {place.mount_point} instead of {loop}" in await expect_kit_error(
            kit.restore()
        )
        assert (await kit.quick_check()).health is Health.FAILED
        await kit.remove()  # The resource is inactive, and the foreign mount is left alone.
        assert place.mounted


@scenario
async def device_mounted_elsewhere_needs_force_remove(place: MountSandbox) -> None:
    other = place.folder / "other"
    other.mkdir()
    with place.ext4() as loop:
        sh("mount", loop, str(other))
        kit = place.kit(loop)
        assert f"is also mounted on {other}" in await expect_kit_error(kit.restore())
        assert f"is also mounted on {other}" in await expect_kit_error(kit.remove())
        await kit.force_remove()
        await kit.restore()
        sh(
            "mount", "--bind", str(place.mount_point), str(other)
        )  # An application may create such a bind mount.
        await kit.restore()
        await kit.force_remove()
        await kit.remove()


@scenario
async def remove_unmounts_nested_and_covering_mounts(place: MountSandbox) -> None:
    with place.ext4() as loop:
        kit = place.kit(loop)
        await kit.restore()
        for name in ("a", "a/b"):
            (place.mount_point / name).mkdir()
            sh("mount", "-t", "tmpfs", "tmpfs", str(place.mount_point / name))
        await kit.remove()
        assert not place.mounted
        await kit.restore()
        sh("mount", "-t", "tmpfs", "tmpfs", str(place.mount_point))
        assert (await kit.quick_check()).health is Health.FAILED
        await kit.remove()
        assert not place.mounted


@scenario
async def restore_error_includes_mount_output(place: MountSandbox) -> None:
    problem = await expect_kit_error(place.kit("/dev/no-such-device", "ext4").restore())
    assert "does not exist" in problem
    place.mount_point.rmdir()
    problem = await expect_kit_error(place.tmpfs().restore())
    assert "mount point does not exist" in problem


@scenario
async def validate_reports_wrong_type_hidden_files_and_missing_device(place: MountSandbox) -> None:
    with place.ext4() as loop:
        assert await place.kit(loop, "ext4").validate() == []
        (finding,) = await place.kit(loop, "xfs").validate()
        assert (finding.problem, finding.remedy) == (
            f"the filesystem on {loop} has the type ext4, not xfs",
            'set type = "ext4"',
        )
        await place.kit(loop, "ext4").restore()
        assert await place.kit(loop, "ext4").validate() == []
        await place.kit(loop, "ext4").remove()
    (place.mount_point / "hidden").touch()
    (finding,) = await place.tmpfs().validate()
    assert "contains files" in finding.problem
    (finding, _) = await place.kit("UUID=none").validate()
    assert finding.problem == "no block device matches UUID=none"


@scenario
async def mount_point_below_directory_of_user(place: MountSandbox) -> None:
    give(place.folder)
    (source := place.folder / "source").mkdir()
    for options in ("bind", "bind,nosuid"):
        await assert_actions_are_idempotent(place, place.kit(str(source), "none", options))
    with place.ext4("kageuser") as loop:
        for device, options in ((loop, "noatime,nofail"), ("LABEL=kageuser", "defaults"), (loop, "private")):
            await assert_actions_are_idempotent(place, place.kit(device, "ext4", options))


@scenario
async def link_of_user_redirects_no_mount(place: MountSandbox) -> None:
    give(place.folder)
    for name in ("source", "victim"):
        (place.folder / name).mkdir()
    (place.folder / "source/planted").touch()

    async def run_after_swap(*argv: str, **options: Any) -> str:
        if not place.mount_point.is_symlink():
            place.mount_point.rmdir()
            plant_link(place.mount_point, place.folder / "victim")
        return await place.run(*argv, **options)

    parameters = place.kit(str(place.folder / "source"), "none", "bind").parameters
    # The link appears between the kit's check and its command, and is already there at the second attempt.
    for kit in (FilesystemKit(parameters, tools(run_after_swap)), place.tmpfs()):
        assert "symbolic link" in await expect_kit_error(kit.restore())
        assert not (place.folder / "victim/planted").exists()
        assert not (place.folder / "victim").is_mount()
