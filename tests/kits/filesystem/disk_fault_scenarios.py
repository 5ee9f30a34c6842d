"""Scenarios for the `filesystem` kit with full, read-only and frozen disks."""

import asyncio
import time
from dataclasses import replace
from unittest.mock import Mock, patch

from agent.core.enums import Health
from recovery_kits.linux import write_stall
from tests.kits.filesystem.sandbox import (
    MountSandbox,
    assert_actions_are_idempotent,
    scenario,
    sh,
)
from tests.support.waiting import until as wait_until


@scenario
async def full_disk_is_unknown_or_failed_as_configured(place: MountSandbox) -> None:
    kit = place.tmpfs()
    await kit.restore()
    sh("sh", "-c", f"cat /dev/zero > {place.mount_point}/all 2> /dev/null || true")
    check = await kit.quick_check()
    assert (check.health, check.why) == (Health.UNKNOWN, f"{place.mount_point} is full")
    assert (await place.tmpfs(full="fail").quick_check()).health is Health.FAILED
    (place.mount_point / "all").unlink()
    assert (await kit.quick_check()).health is Health.OK


@scenario
async def disk_with_only_reserved_blocks_left_is_full(place: MountSandbox) -> None:
    with place.ext4() as loop:
        kit = place.kit(loop)
        await kit.restore()
        nobody = "setpriv --reuid=65534 --regid=65534 --clear-groups"
        for size in ("1M", "1k"):  # The small block size fills the last blocks.
            fill = f"{nobody} dd if=/dev/zero bs={size} >> {place.mount_point}/all 2> /dev/null || true"
            sh("sh", "-c", fill)
        (place.mount_point / "roots").write_text("there is room for root")
        check = await kit.quick_check()
        assert (check.health, check.why) == (Health.UNKNOWN, f"{place.mount_point} is full")
        (place.mount_point / "all").unlink()
        assert (await kit.quick_check()).health is Health.OK
        await kit.remove()


@scenario
async def read_only_remount_fails_check_and_is_recovered(place: MountSandbox) -> None:
    with place.ext4() as loop:
        kit = place.kit(loop)
        await kit.restore()
        with place.holder("echo; exec sleep 600") as user:
            sh("mount", "-o", "remount,ro", str(place.mount_point))
            check = await kit.quick_check()
            assert check.health is Health.FAILED
            assert "has become read-only" in check.why
            await kit.recover()
            assert user.poll() is None  # The repair did not kill the mount's users.
            assert (await kit.quick_check()).health is Health.OK
        await kit.remove()


@scenario
async def configured_read_only_mount_is_healthy(place: MountSandbox) -> None:
    with place.ext4() as loop:
        await assert_actions_are_idempotent(place, place.kit(loop, "ext4", "ro"))


@scenario
async def check_does_not_write_through_symlink(place: MountSandbox) -> None:
    kit = place.tmpfs()
    await kit.restore()
    victim = place.folder / "victim"
    victim.write_text("precious")
    (place.mount_point / ".kagemusha-check").symlink_to(victim)
    assert (await kit.quick_check()).health is Health.OK
    assert victim.read_text() == "precious"


@scenario
async def freeze_is_write_stall_until_it_is_thawed(place: MountSandbox) -> None:
    with place.ext4() as loop, patch.object(write_stall, "MARGIN_MS", 1):
        kit, conditions = place.kit(loop), Mock()
        site = replace(kit.tools.site, dead_after_ms=0)
        kit = type(kit)(kit.parameters, replace(kit.tools, site=site, conditions=conditions))
        await kit.restore()
        sh("fsfreeze", "--freeze", str(place.mount_point))
        check = asyncio.create_task(kit.quick_check())
        try:
            await wait_until(lambda: conditions.set.called)
            assert not conditions.clear.called
        finally:
            sh("fsfreeze", "--unfreeze", str(place.mount_point))
        assert (await check).health is Health.OK
        assert conditions.set.call_args.args[0] == conditions.clear.call_args.args[0] == "writes-stalled"
        await kit.remove()


@scenario
async def frozen_disk_blocks_check_but_not_event_loop(place: MountSandbox) -> None:
    with place.ext4() as loop:
        kit = place.kit(loop)
        await kit.restore()
        sh("fsfreeze", "--freeze", str(place.mount_point))
        try:
            ticks = 0
            check = asyncio.create_task(kit.quick_check())
            for _ in range(50):
                await asyncio.sleep(0.01)
                ticks += 1
            assert not check.done()
            check.cancel()
            # The check returns even if its command is stuck.
            ended, _ = await asyncio.wait([check], timeout=10)
            assert ended
            assert check.cancelled()
            assert ticks == 50
        finally:
            sh("fsfreeze", "--unfreeze", str(place.mount_point))
        until = time.monotonic() + 10
        # An abandoned check may still be exiting.
        while (await kit.quick_check()).health is not Health.OK:
            assert time.monotonic() < until
            await asyncio.sleep(0.05)
        await kit.remove()
