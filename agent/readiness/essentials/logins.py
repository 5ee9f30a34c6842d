"""Finds and digests the files that decide a login through PAM. The functions block.

An application reads these only at a login, so neither an inspection nor an observation is likely to see them.
They belong to the whole host, so they never follow, and `--copy` takes them only by name.
"""

import hashlib
import os
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from agent.readiness.comparison.links import find_included_files, read_settings
from agent.system.processes import procfs

PAM_DIRECTORY = Path("/etc/pam.d")
SHELLS = Path("/etc/shells")
PASSWD = Path("/etc/passwd")  # Listing the users of a directory service could take minutes.
_SERVICE_SETTING = re.compile(r"\w*pam_?service(?:_name)?\W+([\w.-]+)", re.IGNORECASE)
_SUBSTACK = re.compile(r"\bsubstack[ \t]+([\w./-]+)")


class Logins(msgspec.Struct, frozen=True):
    """The PAM files of a hierarchy on its owner."""

    digests: dict[str, str] = {}  # The results of `compute_digest`, by path.
    shells: list[str] = []  # The login shells of the owner's accounts.


def find_pam_names(unit: str, pids: Iterable[int]) -> list[str]:
    """Return the likely PAM service names of a unit, or none unless its processes have loaded libpam."""
    names = set[str]()
    for pid in pids:
        with suppress(OSError):  # The process has exited.
            if any("/libpam.so" in mapping.target for mapping in procfs.read_mappings(pid)):
                names |= {procfs.read_name(pid), re.split(r"@|\.service$", unit)[0]}
    return sorted(names)


def describe_logins(names: Collection[str], files: Collection[Path]) -> Logins:
    """Describe the PAM files of the services `names`, and those that an application's `files` are or name.

    Many programs link to libpam without using it, so nothing counts unless one of these PAM files exists.
    """
    named = [name for file in files for name in _SERVICE_SETTING.findall(_read(file))]
    own = {PAM_DIRECTORY / name for name in (*names, *named) if "/" not in name}
    own.update(file for file in files if file.parent == PAM_DIRECTORY)
    found = set(filter(Path.is_file, own))
    if not found:
        return Logins()
    found.add(PAM_DIRECTORY / "other")
    pending = set(found)
    while pending:
        pending |= find_included_files(pending)
        found |= pending
        stacks = (PAM_DIRECTORY / name for file in pending for name in _SUBSTACK.findall(_read(file)))
        pending = {Path(os.path.normpath(stack)) for stack in stacks} - found
    found.add(SHELLS)
    shells = sorted({line.rpartition(":")[2] for line in _read(PASSWD).splitlines()})
    return Logins(
        {str(file): compute_digest(file, shells) for file in sorted(found) if file.is_file()}, shells
    )


def compute_digest(file: Path, shells: Collection[str]) -> str:
    """Return the digest of a PAM file or of /etc/shells, without comments and spacing.

    Unrelated packages such as tmux add themselves to /etc/shells, so only the lines in `shells` count there.
    """
    lines = [" ".join(line.split()) for line in _read(file).splitlines() if line.strip()]
    if file == SHELLS:
        lines = sorted(set(lines).intersection(shells))
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()


def _read(file: Path) -> str:
    return "".join(read_settings(file))
