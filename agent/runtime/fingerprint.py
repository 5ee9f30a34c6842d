"""What something that must be the same on every node is on this one: a version, a digest, a number.

Keeps: disks and user databases are asked in threads, and never hold up the event loop; nothing is changed.
"""

from __future__ import annotations

import grp
import hashlib
import pwd
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path

from agent.system.blocking import Blocking
from agent.system.programs import find_program
from recovery_kits.contract import CommandFailed, Run, Same

ABSENT = "absent"
KINDS = ("file", "program", "user", "group")
LARGEST_BYTES = 64 * 1024 * 1024  # of a file; a larger one counts by its size
_LARGEST_PEM = 1024 * 1024
_LIMIT_S = 3.0


class HostFacts:
    """Looks things up on this host."""

    def __init__(self, run: Run) -> None:
        self._run, self._blocking = run, Blocking("the disk", limit_s=_LIMIT_S)

    async def of(self, things: Iterable[Same]) -> Mapping[Same, str]:
        """What each is here; without those that nobody can tell."""
        found = dict[Same, str]()
        for each in dict.fromkeys(things):
            try:
                found[each] = await (self._program(each.name) if each.kind == "program" else self._ask(each))
            except OSError:
                continue
        return found

    async def stays(self, thing: Same) -> bool:
        """Whether it certainly belongs to this machine, and not to a disk that moves."""
        if thing.kind in {"user", "group"}:
            return True
        try:
            return await self._blocking.do(lambda: _on_system_disk(thing.name))
        except OSError:
            return False

    async def _ask(self, thing: Same) -> str:
        look = {"file": _contents, "user": _user, "group": _group}[thing.kind]
        return await self._blocking.do(lambda: look(thing.name))

    async def _program(self, path: str) -> str:
        """Its package's version; of what no package has, the contents."""
        if (contents := await self._blocking.do(lambda: _contents(path))) == ABSENT:
            return ABSENT
        try:
            if find_program("dpkg-query"):
                owner = (await self._run("dpkg-query", "--search", path)).partition(":")[0]
                return await self._run("dpkg-query", "--show", "--showformat=${Package} ${Version}", owner)
            if find_program("rpm"):
                return await self._run("rpm", "-qf", "--queryformat=%{NAME} %{VERSION}-%{RELEASE}", path)
        except CommandFailed:
            pass
        return contents


def _on_system_disk(path: str) -> bool:
    return Path(path).stat().st_dev in {Path(each).stat().st_dev for each in ("/", "/usr", "/etc")}


def _contents(path: str) -> str:
    file = Path(path)
    if not file.is_file():
        return ABSENT
    if (size := file.stat().st_size) > LARGEST_BYTES:
        return f"{size} bytes"
    if (end := _certificate_end(file)) is not None:  # each node may have its own
        return f"valid until {end:%Y-%m-%d}"
    with file.open("rb") as opened:
        return f"contents {hashlib.file_digest(opened, 'sha256').hexdigest()[:12]}"


def days_left(path: Path) -> int | None:
    """For how many days a certificate is valid; None where there is none."""
    try:
        end = _certificate_end(path)
    except OSError:
        return None
    return None if end is None else (end - datetime.now(UTC)).days


def _certificate_end(path: Path) -> datetime | None:
    """Of the first to end in a PEM file."""
    with path.open("rb") as opened:
        text = opened.read(_LARGEST_PEM)
    if b"-----BEGIN CERTIFICATE-----" not in text:
        return None
    from cryptography import x509  # noqa: PLC0415 (few have certificates compared)

    try:
        return min(each.not_valid_after_utc for each in x509.load_pem_x509_certificates(text))
    except ValueError:
        return None


def _user(name: str) -> str:
    try:
        found = pwd.getpwnam(name)
    except KeyError:
        return ABSENT
    return f"uid {found.pw_uid}"


def _group(name: str) -> str:
    try:
        return f"gid {grp.getgrnam(name).gr_gid}"
    except KeyError:
        return ABSENT
