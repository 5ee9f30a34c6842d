"""Reads and suggests the lines of tmpfiles.d(5) with which a host creates directories at boot."""

import grp
import os
import pwd
import re
from contextlib import suppress
from pathlib import Path

from agent.system.text import one_line

# A file hides those of the same name in the later directories.
CONFIG_DIRECTORIES = tuple(Path(top, "tmpfiles.d") for top in ("/etc", "/run", "/usr/local/lib", "/usr/lib"))
_DIRECTORY_LINE = re.compile(r'^[ \t]*[dDvqQ]\S*[ \t]+(?:"((?:\\.|[^"\\\n])*)"|(\S+))', re.MULTILINE)


def list_directories() -> set[Path]:
    """Return the real paths of the directories that the host creates at boot, with their parents. Blocks."""
    files = {file.name: file for top in reversed(CONFIG_DIRECTORIES) for file in top.glob("*.conf")}
    found = set[Path]()
    for file in files.values():
        with suppress(OSError, ValueError):  # systemd skips such a file too.
            for quoted, bare in _DIRECTORY_LINE.findall(file.read_text(errors="replace")):
                name = re.sub(r"\\(.)", r"\1", quoted or bare)
                name = re.sub("%[%t]", lambda specifier: "%" if specifier[0] == "%%" else "/run", name)
                path = Path(os.path.realpath(name))
                found.update((path, *path.parents))
    return found


def describe_remedy(directory: Path | str, user: str) -> str:
    """Return the advice to have a user's directory created at boot. Blocks to look up the user's group."""
    name = one_line(os.path.realpath(directory)).replace("%", "%%")
    if not re.fullmatch(r"[\w/.@%+-]+", name):
        name = '"' + re.sub(r'(["\\])', r"\\\1", name) + '"'
    group = "-"
    with suppress(KeyError):
        group = grp.getgrgid(pwd.getpwnam(user).pw_gid).gr_name
    return (
        f"add `d {name} 0755 {user} {group} -` to /etc/tmpfiles.d/NAME.conf on every node and run "
        f"`systemd-tmpfiles --create`, if {user} is meant to have that directory"
    )
