"""Tests of the `lvm` kit with fake LVM commands and a fake sysfs.

The commands' output was recorded from LVM 2.03.16. tests/lab/test_lvm.py runs the real commands.
"""

import asyncio
import errno
import json
import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from agent.core.enums import Health
from recovery_kits.contract import CommandFailed, KitError, Limits, WorksInPart
from recovery_kits.lvm import LvmKit
from recovery_kits.lvm import kit as module
from recovery_kits.lvm.kit import LvmParameters
from recovery_kits.testing import KitContract, tools

GROUP = LvmParameters(group="my-data")


class FakeLvm:
    """Fake LVM commands for one volume group with the volumes db and logs, and a snapshot that skips
    activation.
    """

    def __init__(self, block: Path) -> None:
        self.block, self.hanging_program = block, ""
        self.found, self.busy, self.autoactivation = True, False, ""
        self.add_devices("other--my--data-db", "my-data--2-db", "my")  # Unrelated devices with similar names.

    def add_devices(self, *names: str) -> None:
        """Add device-mapper devices with these names to the fake sysfs."""
        for name in names:
            file = self.block / f"dm-{name}/dm/name"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{name}\n")

    def active(self, volume: str) -> bool:
        """Return whether the group's logical volume exists in the fake sysfs."""
        return (self.block / f"dm-my--data-{volume}/dm/name").exists()

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        """Execute one of the LVM commands that the kit uses."""
        if argv[:2] == ("dmsetup", "remove"):
            if self.busy or (argv[2] == "my--data-db" and self.active("logs")):  # logs is stacked on db.
                raise CommandFailed(argv, 1, "Device or resource busy")
            (self.block / f"dm-{argv[2]}/dm/name").unlink()
            return ""
        if argv[0] == self.hanging_program:
            await asyncio.Event().wait()
        assert argv[1:3] == ("--devicesfile", "")
        assert argv[-1] == "my-data"
        if not self.found:
            raise CommandFailed(argv, 5, 'Volume group "my-data" not found')
        if argv[0] == "vgs":
            return json.dumps({"report": [{"vg": [{"vg_autoactivation": self.autoactivation}]}]})
        if argv[0] == "lvs":
            volumes = [
                {
                    "lv_name": name,
                    "lv_active": "active" if self.active(name) else "",
                    "lv_skip_activation": skipped,
                }
                for name, skipped in (("db", ""), ("logs", ""), ("snapshot", "skip activation"))
            ]
            return json.dumps({"report": [{"lv": volumes}]})
        if argv[-2] == "y":
            self.add_devices("my--data-db", "my--data-logs")
        elif not self.busy:
            for file in self.block.glob("dm-my--data-*/dm/name"):
                file.unlink()
        return ""


@pytest.fixture
def lvm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeLvm:
    monkeypatch.setattr(module, "BLOCK", tmp_path)
    return FakeLvm(tmp_path)


class TestLvm(KitContract):
    kit = LvmKit

    @pytest.fixture
    def parameters(self) -> LvmParameters:
        return GROUP

    @pytest.fixture
    def run(self, lvm: FakeLvm) -> FakeLvm:
        return lvm


def test_remove_fails_when_volume_stays_active(lvm: FakeLvm) -> None:
    kit = LvmKit(GROUP, tools(lvm))
    asyncio.run(kit.restore())
    lvm.busy = True
    with pytest.raises(
        KitError,
        match="res: remove: logical volumes are still active after vgchange: my--data-db, my--data-logs",
    ):
        asyncio.run(kit.remove())


def test_check_fails_when_one_volume_is_inactive(lvm: FakeLvm) -> None:
    lvm.add_devices("my--data-db")
    check = asyncio.run(LvmKit(GROUP, tools(lvm)).quick_check())
    assert check.why == "inactive logical volumes: logs"


def test_check_is_unknown_when_lvm_cannot_find_active_group(lvm: FakeLvm) -> None:
    kit = LvmKit(GROUP, tools(lvm))
    asyncio.run(kit.restore())
    lvm.found = False
    assert asyncio.run(kit.quick_check()).health is Health.UNKNOWN


@pytest.mark.parametrize(("number", "health"), [(errno.EIO, Health.OK), (errno.EMFILE, Health.UNKNOWN)])
def test_unreadable_device_name_does_not_fail_check(
    lvm: FakeLvm, monkeypatch: pytest.MonkeyPatch, number: int, health: Health
) -> None:
    """EIO means that the device is being removed. EMFILE means that the agent has no file descriptor left."""
    lvm.add_devices("my--data-db", "my--data-logs", "going")
    read = Path.read_text

    def read_text(file: Path, errors: str | None = None) -> str:
        if "dm-going" in file.parts:
            raise OSError(number, os.strerror(number))
        return read(file, errors=errors)

    monkeypatch.setattr(Path, "read_text", read_text)
    assert asyncio.run(LvmKit(GROUP, tools(lvm)).quick_check()).health is health


def test_validate_reports_autoactivation_and_missing_group(
    lvm: FakeLvm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shutil.which", lambda name, path: name)
    kit = LvmKit(GROUP, tools(lvm))
    assert asyncio.run(kit.validate()) == []
    lvm.autoactivation = "enabled"
    (finding,) = asyncio.run(kit.validate())
    assert finding.remedy == "vgchange --setautoactivation n my-data"
    lvm.found = False
    (finding,) = asyncio.run(kit.validate())
    assert "not found" in finding.problem


def test_recover_activates_missing_volume_while_another_is_in_use(lvm: FakeLvm) -> None:
    lvm.add_devices("my--data-db")
    lvm.busy = True
    asyncio.run(LvmKit(GROUP, tools(lvm)).recover())
    assert lvm.active("logs")


def test_hung_query_fails_neither_restore_nor_check(lvm: FakeLvm) -> None:
    kit = LvmKit(GROUP, replace(tools(lvm), limits=Limits(check_ms=20)))
    lvm.hanging_program = "lvs"
    with pytest.raises(WorksInPart, match="lvs did not finish"):
        asyncio.run(asyncio.wait_for(kit.restore(), 10))
    assert asyncio.run(kit.quick_check()).health is Health.UNKNOWN


def test_force_remove_needs_no_disks_but_fails_for_open_volume(lvm: FakeLvm) -> None:
    kit = LvmKit(GROUP, tools(lvm))
    asyncio.run(kit.restore())
    lvm.found, lvm.busy = False, True
    with pytest.raises(KitError):
        asyncio.run(kit.force_remove())
    lvm.busy = False
    asyncio.run(kit.force_remove())
    assert (lvm.active("db"), lvm.active("logs")) == (False, False)
    assert len(list(lvm.block.glob("*/dm/name"))) == 3  # The unrelated devices remain.
