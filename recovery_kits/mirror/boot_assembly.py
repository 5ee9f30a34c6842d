"""Finds the ways in which a host assembles a mirror at boot although its mdadm.conf has `AUTO -all`.

Debian's initramfs uses the host's mdadm.conf only if a line of it starts with ARRAY. Otherwise it gets a
generated file, which has no AUTO line and lists every array on the host's disks. Debian's package of mdadm
generates the host's own file in the same way. The functions block.

Invariants:
- No advice gives a file its first ARRAY line without adding one for each running array of the host itself,
  because the host may need that array to boot.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from pathlib import Path
from uuid import UUID

from agent.system.text import shell_word
from recovery_kits.contract import Finding
from recovery_kits.mirror.md.sysfs import SYS_BLOCK

# This line matches no array.
PLACEHOLDER = "ARRAY <ignore> UUID=00000000:00000000:00000000:00000000"
_HOOK = Path("/usr/share/initramfs-tools/hooks/mdadm")
_REBUILD = "update-initramfs -u"
_LISTED_UUID = re.compile(r"(?im)^ARRAY(?![ \t]+<ignore>)[ \t].*?\bUUID=([0-9a-f:.-]+)")


def is_discarded_by_initramfs(configuration: str) -> bool:
    """Return whether this host's initramfs would get a generated file in place of this mdadm.conf."""
    return _HOOK.exists() and not re.search(r"(?m)^ARRAY", configuration)


def has_own_arrays(mirrors: Collection[UUID] = ()) -> bool:
    """Return whether an array other than `mirrors` holds a disk of this host."""
    known = set(map(str, mirrors))
    for directory in {member.parent for member in SYS_BLOCK.glob("md*/md/dev-*")}:
        try:
            if (directory / "uuid").read_text().strip() not in known:
                return True
        except OSError:  # An array that cannot be identified may be the host's.
            return True
    return False


def placeholder_command(path: Path) -> str:
    """Return the command that makes the initramfs use `path`, on a host that has no arrays of its own."""
    return f"echo '{PLACEHOLDER}' >>{shell_word(path)} && {_REBUILD}"


def boot_notes(configurations: Iterable[Path], mirror: UUID, mirrors: Collection[UUID]) -> list[Finding]:
    """Return a note if mdadm takes the disk of `mirror` at boot. `mirrors` are those of the whole cluster."""
    for path in configurations:
        if not path.exists():
            continue
        text = path.read_text(errors="replace")
        for listed in _LISTED_UUID.findall(text):
            if re.sub(r"\W", "", listed).lower() == mirror.hex:
                script = f"/^ARRAY.*{listed}/Ic {PLACEHOLDER}"
                edit = f"sed -i {shell_word(script)} {shell_word(path)}"
                return [
                    Finding(
                        f"{path} lists the mirror, so mdadm takes the mirror's disk when the host boots",
                        f"run {edit} && {_REBUILD}" if _HOOK.exists() else f"run {edit}",
                        note=True,
                    )
                ]
        if is_discarded_by_initramfs(text):
            return [
                Finding(
                    f"the initramfs ignores {path}, which has no ARRAY line, so mdadm takes the mirror's "
                    "disk when the host boots",
                    f"run {_first_lines_command(path, mirrors)}",
                    note=True,
                )
            ]
        break  # The initramfs and mdadm read only one file.
    return []


def _first_lines_command(path: Path, mirrors: Collection[UUID]) -> str:
    if not has_own_arrays(mirrors):
        return placeholder_command(path)
    # mdadm assembles no array that two lines match, so a repeated command must add nothing.
    patterns = " ".join(f"-e UUID={mirror.hex[:8]}:{mirror.hex[8:16]}" for mirror in mirrors)
    file = shell_word(path)
    return f"grep -q ^ARRAY {file} || mdadm --detail --scan | grep -v {patterns} >>{file}; {_REBUILD}"
