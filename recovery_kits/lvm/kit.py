"""An LVM volume group, active on one node.

Invariants:
- what is active is what the kernel's device mapper has: LVM's commands end well also where they did nothing;
- disks that this node has never seen are found: LVM's list of known devices isn't used;
- where LVM doesn't answer, nobody can tell.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from agent.core.model import Thing
from agent.system.programs import find_program
from recovery_kits.contract import Check, CommandFailed, Finding, Kit
from recovery_kits.linux.exhaustion import entries, is_shortage

BLOCK = Path("/sys/block")
_EVERY_DEVICE = ("--devicesfile", "")
_COLUMNS = "lv_name,lv_active,lv_skip_activation"


@dataclass(frozen=True, kw_only=True)
class LvmParameters:
    """The `lvm` kit's parameters."""

    group: Annotated[
        str,
        Meta(
            description="The volume group's name.",
            pattern=r"^[A-Za-z0-9+_.][A-Za-z0-9+_.-]*$",
            examples=["data"],
        ),
    ]


class LvmKit(Kit[LvmParameters]):
    """A volume group, such as one of several EBS volumes."""

    kind = "lvm"
    brings, looks_at = ("disks",), ("disks",)
    summary = "an LVM volume group: several disks as one"
    Parameters = LvmParameters
    is_application = False

    @classmethod
    def touches(cls, parameters: LvmParameters) -> tuple[Thing, ...]:
        """The group. Another node may have one of that name on disks of its own."""
        return (Thing(f"volume group {parameters.group}", local=True),)

    async def restore(self) -> None:
        """Activate all of its volumes; active already is success."""
        await self._activate("restore", "y")
        check = await self.quick_check()
        if check.why:
            raise self.error("restore", check.why)

    async def remove(self) -> None:
        """Deactivate them; refused by LVM while one is open, such as by a mount."""
        try:
            if self._active():
                await self._activate("remove", "n")
            names = self._active()
        except OSError as problem:
            raise self.error("remove", f"the kernel doesn't tell: {problem}") from problem
        if names:
            raise self.error("remove", f"still active: {', '.join(names)}")

    async def quick_check(self) -> Check:
        """Look whether each volume is active."""
        try:
            if not self._active():
                return Check.failed(f"volume group {self.parameters.group} isn't active")
            volumes = await self._tell("lvs", _COLUMNS)
        except (CommandFailed, OSError, ValueError) as problem:
            return Check.unknown(f"LVM doesn't answer: {problem}")
        wanted = [each for each in volumes if not each["lv_skip_activation"]]
        missing = [each["lv_name"] for each in wanted if each["lv_active"] != "active"]
        return Check.failed(f"not active: {', '.join(missing)}") if missing else Check.ok()

    async def validate(self) -> list[Finding]:
        """The group is here, and no boot activates it."""
        group = self.parameters.group
        if find_program("vgs") is None:
            return [Finding("LVM isn't installed", "apt install lvm2")]
        try:
            (found,) = await self._tell("vgs", "vg_autoactivation")
        except (CommandFailed, OSError, ValueError) as problem:
            return [Finding(f"no volume group {group}: {problem}", "attach its disks, or correct `group`")]
        if found["vg_autoactivation"]:
            return [
                Finding(f"{group} is active after each boot", f"vgchange --setautoactivation n {group}"),
            ]
        return []

    def _active(self) -> list[str]:
        """The group's volumes that the kernel has, by its names, with hyphens doubled. Raises OSError."""
        ours = re.compile(rf"{re.escape(self.parameters.group.replace('-', '--'))}-(?!-)")
        return sorted(name for name in map(_name, entries(BLOCK, "dm-*")) if ours.match(name))

    async def _activate(self, action: str, how: str) -> None:
        argv = ("vgchange", *_EVERY_DEVICE, "--activate", how, self.parameters.group)
        try:
            await self.tools.run(*argv, log=self.tools.log)
        except (CommandFailed, OSError) as problem:
            raise self.error(action, str(problem)) from problem

    async def _tell(self, program: str, columns: str) -> list[dict[str, Any]]:
        """Raises CommandFailed, OSError, or ValueError for an answer that isn't LVM's."""
        argv = (program, *_EVERY_DEVICE, "--reportformat", "json", "--options", columns)
        told = msgspec.json.decode(await self.tools.run(*argv, self.parameters.group))
        try:
            ((rows,),) = (each.values() for each in told["report"])
        except (KeyError, TypeError, AttributeError) as problem:
            raise ValueError(f"an answer without a report: {told}") from problem
        return list(rows)


def _name(device: Path) -> str:
    """Of a device of the mapper; "" for one that goes meanwhile, such as a backup's snapshot."""
    try:
        return (device / "dm/name").read_text().strip()
    except OSError as problem:
        if is_shortage(problem):
            raise
        return ""
