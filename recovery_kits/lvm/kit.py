"""The recovery kit for an LVM volume group that is active on one node at a time.

Invariants:
- Each action verifies its result against the kernel's device mapper, because LVM commands also exit with 0
  when they did nothing.
- LVM's devices file is bypassed, so that LVM finds disks that this node has never seen.
- If an LVM query fails or hangs, the quick check reports an unknown state instead of a failure.
"""

import asyncio
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta

from agent.core.model import Thing
from agent.decoding import decode_json
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from agent.system.text import shell_word
from recovery_kits.contract import Check, CommandFailed, Finding, Health, Kit, WorksInPart
from recovery_kits.linux.exhaustion import is_resource_exhaustion, list_matching
from recovery_kits.sdk.output import read_output

BLOCK = Path("/sys/block")
_NO_DEVICES_FILE = ("--devicesfile", "")
_COLUMNS = "lv_name,lv_active,lv_skip_activation"
# The share of `timeouts.quick_check` that a query may take. LVM waits for its locks and reads every disk of
# the host, so a query can hang although this group works.
_QUERY_TIMEOUT_SHARE = 0.75


@dataclass(frozen=True, kw_only=True)
class LvmParameters:
    """The `lvm` kit's parameters."""

    group: Annotated[
        str,
        Meta(
            description="The volume group's name.",
            pattern=r"^[A-Za-z0-9+_.][A-Za-z0-9+_.-]*$",
            examples=["data"],
            extra={"safe": True, "same_on_all_nodes": True},
        ),
    ]


class LvmKit(Kit[LvmParameters]):
    """Activates and deactivates an LVM volume group, such as one that spans several EBS volumes."""

    kind = "lvm"
    brings, looks_at = ("disks",), ("disks",)
    summary = "an LVM volume group, which combines several disks"
    Parameters = LvmParameters
    is_application = False
    by_limits = True

    @classmethod
    def touches(cls, parameters: LvmParameters) -> tuple[Thing, ...]:
        """Return the volume group as a node-local object.

        Another node may have its own group of the same name.
        """
        return (Thing(f"volume group {parameters.group}", local=True),)

    async def restore(self) -> None:
        """Activate all logical volumes of the group. Succeeds if they are already active."""
        await self._set_activation("restore", "y")
        check = await self.quick_check()
        if check.health is Health.FAILED:
            raise self.error("restore", check.why)
        if check.health is Health.UNKNOWN:
            raise WorksInPart(self.tools.tag, "restore", check.why)

    async def recover(self) -> None:
        """Activate the inactive volumes. The others may be in use, so they are not deactivated first."""
        await self.restore()

    async def remove(self) -> None:
        """Deactivate all logical volumes of the group.

        LVM refuses while a volume is mounted or otherwise open.
        """
        try:
            if self._active_volumes():
                await self._set_activation("remove", "n")
            names = self._active_volumes()
        except OSError as error:
            raise self.error("remove", f"cannot list the device-mapper devices: {error}") from error
        if names:
            raise self.error("remove", f"logical volumes are still active after vgchange: {', '.join(names)}")

    async def force_remove(self) -> None:
        """Remove the volumes from the device mapper, which needs neither LVM's locks nor the group's disks.

        The kernel refuses to remove a volume that is open. A volume can be stacked on another one, so the
        passes are repeated while they remove any.
        """
        try:
            while names := self._active_volumes():
                for name in names:
                    with suppress(CommandFailed):  # The output is logged, and the result is verified below.
                        await self.tools.run("dmsetup", "remove", name, log=self.tools.log)
                if len(self._active_volumes()) >= len(names):
                    break
        except OSError as error:
            self.tools.log(f"cannot remove the device-mapper devices: {error}")
        await self.remove()

    async def quick_check(self) -> Check:
        """Check that every logical volume of the group is active, except those marked to skip activation."""
        try:
            if not self._active_volumes():
                return Check.failed(f"volume group {self.parameters.group} is not active")
            async with asyncio.timeout(self.tools.limits.check_ms * _QUERY_TIMEOUT_SHARE / 1_000):
                volumes = await self._report("lvs", _COLUMNS)
        except TimeoutError:
            return Check.unknown("cannot query the state of the logical volumes: lvs did not finish in time")
        except (CommandFailed, OSError, ValueError) as error:
            return Check.unknown(f"cannot query the state of the logical volumes: {error}")
        wanted = [volume for volume in volumes if not volume["lv_skip_activation"]]
        missing = [volume["lv_name"] for volume in wanted if volume["lv_active"] != "active"]
        return Check.failed(f"inactive logical volumes: {', '.join(missing)}") if missing else Check.ok()

    async def validate(self) -> list[Finding]:
        """Check that LVM is installed, that the volume group exists, and that it is not activated at boot."""
        group = self.parameters.group
        if await asyncio.to_thread(find_program, "vgs") is None:
            return [Finding("LVM is not installed", install_hint("lvm"))]
        try:
            (row,) = await self._report("vgs", "vg_autoactivation")
        except (CommandFailed, OSError, ValueError) as error:
            return [
                Finding(
                    f"cannot find volume group {group}: {error}",
                    "attach the volume group's disks, or correct `group`",
                )
            ]
        if row["vg_autoactivation"]:
            return [
                Finding(
                    f"volume group {group} is activated automatically at boot",
                    f"vgchange --setautoactivation n {shell_word(group)}",
                ),
            ]
        return []

    def _active_volumes(self) -> list[str]:
        """Return the device-mapper names of the group's active logical volumes. Raises OSError.

        Such a name has the form GROUP-VOLUME, with each hyphen inside either part doubled.
        """
        prefix = re.compile(rf"{re.escape(self.parameters.group.replace('-', '--'))}-(?!-)")
        return sorted(name for name in map(_mapper_name, list_matching(BLOCK, "dm-*")) if prefix.match(name))

    async def _set_activation(self, action: str, flag: str) -> None:
        argv = ("vgchange", *_NO_DEVICES_FILE, "--activate", flag, self.parameters.group)
        try:
            await self.tools.run(*argv, log=self.tools.log)
        except (CommandFailed, OSError) as error:
            raise self.error(action, str(error)) from error

    async def _report(self, program: str, columns: str) -> list[dict[str, Any]]:
        """Run the LVM reporting command `program` for the volume group, and return the report's rows.

        Raises CommandFailed or OSError if the command fails, and ValueError if its output is not an LVM
        report.
        """
        argv = (program, *_NO_DEVICES_FILE, "--reportformat", "json", "--options", columns)
        output = decode_json(await read_output(self.tools.run, *argv, self.parameters.group))
        try:
            ((rows,),) = (report.values() for report in output["report"])
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"the output of {program} contains no report: {output}") from error
        return list(rows)


def _mapper_name(device: Path) -> str:
    """Return the name of a device-mapper device, or "" if it has just disappeared.

    A backup snapshot, for example, can be removed at any time.
    """
    try:
        return (device / "dm/name").read_text(errors="replace").strip()
    except OSError as error:
        if is_resource_exhaustion(error):
            raise
        return ""
