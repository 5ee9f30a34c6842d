"""Finds the ways in which a host assembles a mirror at boot although its mdadm.conf has `AUTO -all`.

Debian's initramfs uses the host's mdadm.conf only if a line of it starts with ARRAY. Otherwise it gets a
generated file, which has no AUTO line and lists every array on the host's disks. Debian's package of mdadm
generates the host's own file in the same way. The functions block.

Invariants:
- No advice gives a file its first ARRAY line without adding one for each running array of the host itself,
  because the host may need that array to boot.
- No command adds a line for an array that may already have one, because mdadm assembles no array that two
  lines match.
"""

import re
from collections.abc import Collection, Iterable
from pathlib import Path
from uuid import UUID

from agent.system.text import shell_word
from recovery_kits.contract import Finding
from recovery_kits.mirror.md.sysfs import SYS_BLOCK
from recovery_kits.mirror.mdadm_conf import Entry, forbids_assembly, read_auto_line, read_entries

# This line matches no array.
PLACEHOLDER = "ARRAY <ignore> UUID=00000000:00000000:00000000:00000000"
_HOOK = Path("/usr/share/initramfs-tools/hooks/mdadm")
_REBUILD = "update-initramfs -u"
_TAKES_DISK = "mdadm takes the mirror's disk when the host boots"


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


def may_need_auto_assembly(path: Path) -> bool:
    """Return whether the host has arrays of its own, or an AUTO line in `path` that may exist for some."""
    return has_own_arrays() or bool(read_auto_line(path))


def placeholder_command(path: Path) -> str:
    """Return the command that makes the initramfs use `path`, on a host that has no arrays of its own."""
    # The file's last line may lack its line break.
    return f"(echo; echo '{PLACEHOLDER}') >>{shell_word(path)} && {_REBUILD}"


def boot_notes(configurations: Iterable[Path], mirror: UUID, mirrors: Collection[UUID]) -> list[Finding]:
    """Return a note if mdadm takes the disk of `mirror` at boot. `mirrors` are those of the whole cluster."""
    paths = [path for path in configurations if path.exists()]
    # Debian reads only the first file. Other distributions differ in the search order.
    for path in paths[:1] if _HOOK.exists() else paths:
        # The order matters: the last remedy can add an ARRAY line, so the file must already have one.
        if note := _check_auto_line(path) or _check_initramfs(path, mirrors) or _check_listing(path, mirror):
            return [note]
    return []


def _check_auto_line(path: Path) -> Finding | None:
    if forbids_assembly(path):
        return None
    step = "put -all first in its first AUTO line"
    cause = f"the first AUTO line of {path} allows automatic assembly"
    if b"\r\n" in path.read_bytes():
        step = "convert the file to Unix line endings"
        cause = f"{path} has Windows line endings, which spoil its AUTO line"
    remedy = f"make sure that each of this host's own arrays has an ARRAY line, then {step}"
    return Finding(f"{cause}, so {_TAKES_DISK}", _add_rebuild(remedy), note=True)


def _check_initramfs(path: Path, mirrors: Collection[UUID]) -> Finding | None:
    if not is_discarded_by_initramfs(path.read_text(errors="replace")):
        return None
    if not has_own_arrays(mirrors):
        remedy = f"run {placeholder_command(path)}"
    elif entries := read_entries(path, "array"):
        remedy = _add_rebuild(
            f"give each of this host's own arrays one line in {path} that starts with ARRAY in capitals, "
            f"in place of any line that it has in {entries[0].path}"
        )
    else:
        remedy = f"run {_own_arrays_command(path, mirrors)}"
    problem = f"the initramfs ignores {path}, which has no ARRAY line, so {_TAKES_DISK}"
    return Finding(problem, remedy, note=True)


def _own_arrays_command(path: Path, mirrors: Collection[UUID]) -> str:
    """Return the command that lists the host's own arrays. A repetition adds nothing.

    The placeholder replaces each mirror, because an inactive mirror passes for one of the host's own arrays
    in sysfs, and may be the only array. If mdadm fails, the command adds no ARRAY line.
    """
    patterns = "|".join(f"{mirror.hex[:8]}:{mirror.hex[8:16]}" for mirror in mirrors)
    scan = f"mdadm --detail --scan | sed -E 's/^INACTIVE-//; /UUID=({patterns})/c {PLACEHOLDER}'"
    file = shell_word(path)
    return f"grep -q ^ARRAY {file} || (echo; {scan}) >>{file}; {_REBUILD}"


def _check_listing(path: Path, mirror: UUID) -> Finding | None:
    for entry in read_entries(path, "array"):
        for listed in (word.removeprefix("uuid=") for word in entry.words if word.startswith("uuid=")):
            if re.sub("[:.-]", "", listed) == mirror.hex and entry.words[1] != "<ignore>":
                problem = f"{entry.path} lists the mirror, so {_TAKES_DISK}"
                return Finding(problem, _describe_unlisting(entry, listed), note=True)
    return None


def _describe_unlisting(entry: Entry, listed: str) -> str:
    if listed not in entry.text.partition("\n")[0].lower():
        return _add_rebuild(f"replace all lines of the entry that has UUID={listed} with {PLACEHOLDER}")
    script = f"/^ARR[^#]*{listed}/Ic {PLACEHOLDER}"
    edit = f"sed -i --follow-symlinks {shell_word(script)} {shell_word(entry.path)}"
    return f"run {edit} && {_REBUILD}" if _HOOK.exists() else f"run {edit}"


def _add_rebuild(remedy: str) -> str:
    return f"{remedy}, and run {_REBUILD}" if _HOOK.exists() else remedy
