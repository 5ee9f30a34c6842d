"""Scenarios that compare the obstacles which the `filesystem` kit predicts with the result of a real stop."""

from pathlib import Path
from unittest.mock import patch

from recovery_kits.contract import KitError
from recovery_kits.filesystem import FilesystemKit, obstacles
from recovery_kits.generic.kit import GenericKit, GenericParameters
from recovery_kits.linux.obstacles import StopScope
from tests.kits.filesystem.sandbox import MountSandbox, expect_kit_error, scenario, sh


def in_namespace(propagation: str, setup: str = "true") -> str:
    return f"exec unshare --mount --propagation {propagation} sh -ec '{setup}; echo; exec sleep 600'"


async def problems(kit: FilesystemKit) -> list[str]:
    return [finding.problem for finding in await kit.stop_obstacles(StopScope()) if finding.certain]


async def can_stop(kit: FilesystemKit) -> bool:
    try:
        await kit.force_remove()
    except KitError:
        return False
    return True


@scenario
async def predicted_namespace_obstacles_match_real_stop(place: MountSandbox) -> None:
    sh("mount", "--make-rshared", "/")
    (place.folder / "volume").mkdir()
    with place.ext4() as loop:
        kit = place.kit(loop)
        for propagation, setup, is_obstacle in (
            ("private", "true", True),
            ("private", "cd point", True),
            ("private", "umount point", False),
            ("unchanged", "true", False),
            ("slave", "true", False),
            ("slave", "cd point", False),
            ("slave", "mount --make-rshared /", False),
            ("slave", "mount --make-private point", False),
            ("slave", "mount --rbind . volume", False),
            ("slave", "mount --bind point volume", True),
            ("slave", "mount --bind point/lost+found volume", True),
            ("slave", "mount -t tmpfs none point/lost+found", True),
            ("slave", "mount -t tmpfs none point", False),
        ):
            await kit.restore()
            with place.holder(in_namespace(propagation, setup), cwd=place.folder) as holder:
                found = await problems(kit)
                assert holder.poll() is None
                assert (bool(found), not await can_stop(kit)) == (is_obstacle, is_obstacle), (
                    propagation,
                    setup,
                    found,
                )
                assert all(problem.startswith(f"pid {holder.pid} (") for problem in found)


@scenario
async def holders_that_kit_removes_are_no_obstacles(place: MountSandbox) -> None:
    sh("mount", "--make-rshared", "/")
    with place.ext4() as loop:
        kit = place.kit(loop, holders_grace_ms=10_000)
        await kit.restore()
        sh("mount", "-t", "tmpfs", "none", f"{place.mount_point}/lost+found")
        with (
            place.holder(in_namespace("slave"), cwd=place.folder),
            place.holder("echo; exec sleep 600"),
            place.holder(in_namespace("private")),
        ):
            assert await problems(kit) == []
            assert await can_stop(kit)


@scenario
async def namespace_that_application_may_stop_is_not_certain_obstacle(place: MountSandbox) -> None:
    with place.ext4() as loop:
        kit, script = place.kit(loop), place.folder / "stop"
        app = GenericKit(GenericParameters(id="app", restore=script, remove=script), kit.tools)
        await kit.restore()
        with (
            place.holder(in_namespace("private")) as holder,
            place.holder("echo; exec sleep 600", cwd=Path("/")) as daemon,
        ):
            for pids, text, expected in (
                ([holder.pid], "kill $pid", []),
                ([daemon.pid], "# Stop the service.\nkill $pid", [True]),
                ([daemon.pid], "docker stop app", [False]),
                ([], "kill $pid", [False]),
            ):
                script.write_text(text)
                with patch.object(app, "processes", return_value=pids):
                    found = await kit.stop_obstacles(StopScope([kit, app], [app]))
                assert [finding.certain for finding in found] == expected, text
        await kit.remove()


@scenario
async def loop_device_is_obstacle_unless_unmount_detaches_it(place: MountSandbox) -> None:
    kit, image = place.tmpfs("size=32m"), f"{place.mount_point}/image"
    await kit.restore()
    sh("cp", str(place.image()), image)
    loop = sh("losetup", "--find", "--show", image).strip()
    try:
        assert await problems(kit) == [f"the loop device {loop} uses {image}"]
        assert not await can_stop(kit)
    finally:
        sh("losetup", "--detach", loop)
    sh("mount", "-o", "loop,X-mount.mkdir", image, f"{place.mount_point}/nested")
    assert await problems(kit) == []
    assert await can_stop(kit)


@scenario
async def swap_files_and_nfs_exports_are_obstacles(place: MountSandbox) -> None:
    """Use copies of the kernel's tables, because no namespace would confine a swap file."""
    kit, point = place.tmpfs(), place.mount_point
    swaps, exports = place.folder / "swaps", place.folder / "exports"
    swaps.write_text(f"Filename Type Size\n{point}/my\\040swap file 1024\n{point}2/swap file 1024\n")
    exports.write_text(f"#path domain(flags)\n/\t*(ro,v4root)\n{point}\t*(rw)\n# {point}/old\t*()\n")
    await kit.restore()
    with patch.multiple(obstacles, SWAPS=swaps, NFS_EXPORTS=exports):
        assert await problems(kit) == [
            f"{point}/my swap is an active swap file",
            f"the kernel's NFS server exports {point}",
        ]


@scenario
async def restore_with_fsck_works_after_failed_stop(place: MountSandbox) -> None:
    with place.ext4() as loop:
        kit = place.kit(loop, "ext4", fsck=True)
        await kit.restore()
        (place.mount_point / "data").write_text("kept")
        with place.holder(in_namespace("private"), cwd=place.folder) as holder:
            for _ in range(2):
                assert f"pid {holder.pid} (sleep)" in await expect_kit_error(kit.force_remove())
                await kit.restore()
                assert (place.mount_point / "data").read_text() == "kept"
        await kit.remove()
