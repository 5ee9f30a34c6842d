"""Which disk stands behind a name that the kernel gives anew at each boot, such as /dev/nvme1n1.

EBS volumes may change such names with each other. Keeps: a disk is refused only where the one that was in use
before is here under another name; nothing is asked of a disk, only what the kernel knows of it.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

from agent.system.atomic_file import replace_file
from agent.system.blocking import Blocking

LIMIT_S = 0.5  # for the state directory's disk: what isn't remembered in time refuses nothing
_UNSTEADY = re.compile(r"/dev/(nvme\d+n\d+|(sd|xvd|vd)[a-z]+)(p?\d+)?")


def is_unsteady(device: str) -> bool:
    """Whether the name may be another disk's after the next boot."""
    return _UNSTEADY.fullmatch(device) is not None


def note(device: str, *, tags: bool = True) -> str:
    """What people are told of such a name. `tags`: UUID=… and the like will do as well."""
    better = f"{'its UUID=…, or ' if tags else ''}its link in /dev/disk/by-id"
    return f"{device} may be another disk after the next boot: write {better}."


def identity(name: str, sys: Path = Path("/sys")) -> str:
    """The kernel's lasting name of a device such as "nvme1n1p1", with the partition; "" if it has none."""
    try:
        folder = (sys / "class/block" / name).resolve(strict=True)
    except OSError:
        return ""
    part = _text(folder / "partition")
    disk = folder.parent if part else folder
    names = (_text(disk / each) for each in ("wwid", "device/wwid", "device/serial"))
    lasting = next(filter(None, names), "")
    return f"{lasting} {part}".strip() if lasting else ""


class Remembered:
    """The disk that a resource used last, also before the machine's last boot."""

    def __init__(self, path: Path, log: Callable[[str], None], sys: Path = Path("/sys")) -> None:
        self._path, self._log, self._sys = path, log, sys
        self._disk = Blocking(f"the disk of {path}", limit_s=LIMIT_S)

    async def why_not(self, device: str, *, tags: bool = True) -> str:
        """Why the device isn't the one that was used, or ""; `tags` as for `note`."""
        if not is_unsteady(device):
            return ""
        try:
            before = (await self._disk.do(self._path.read_text)).strip()
        except (OSError, UnicodeDecodeError):
            return ""
        if not before or identity(_name(device), self._sys) == before:
            return ""
        there = [each.name for each in (self._sys / "class/block").iterdir()]
        now = next((name for name in there if identity(name, self._sys) == before), None)
        if now is None:
            return ""
        return f"{device} is another disk than before, which is /dev/{now} now: {note(device, tags=tags)}"

    async def keep(self, device: str) -> None:
        """Remember it as the right one."""
        if not (is_unsteady(device) and (now := identity(_name(device), self._sys))):
            return
        try:
            await self._disk.do(lambda: self._write(now))
        except OSError as error:
            self._log(f"the identity of the disk {device} can't be saved for the next start: {error}")

    def _write(self, now: str) -> None:
        if not self._path.exists() or self._path.read_text().strip() != now:
            replace_file(self._path, now.encode())


def _name(device: str) -> str:
    return Path(device).name


def _text(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""
