"""Checks that a script can be executed, and that no other user can modify it to gain the agent's
privileges.
"""

import codecs
import os
import stat
from pathlib import Path

from agent.system.files import user_paths
from agent.system.text import shell_word
from recovery_kits.contract import Finding


def script_findings(script: Path, key: str = "") -> list[Finding]:
    """Return the problems with the existence, ownership, permissions and interpreter of a script.

    `key` is the configuration key that names the script, for use in the suggested fixes. The function
    performs blocking disk I/O, so do not call it on the event loop.
    """
    code = "cannot-start" if key == "restore" else ""
    try:
        status = script.stat()
    except OSError as error:
        setting = f"`{key}`" if key else "the path"
        remedy = (
            f"correct {setting}, or install the script on every node's local disk, because the service's "
            "disk is mounted on only one node"
        )
        return [Finding(f"{script}: {error.strerror}", remedy, path=str(script), code=code)]
    if not stat.S_ISREG(status.st_mode):
        return [
            Finding(
                f"{script} is not a file",
                f"set `{key}` to the path of the script file"
                if key
                else "specify the path of the script file",
            )
        ]
    findings = write_access_findings(script)
    if not os.access(script, os.X_OK):
        findings.append(Finding(f"{script} is not executable", f"chmod +x {shell_word(script)}", code=code))
    return findings + interpreter_findings(script)


def interpreter_findings(script: Path) -> list[Finding]:
    """Return the problems with a script's shebang (#!) line. An ELF binary needs no such line."""
    try:
        with script.open("rb") as file:
            first_line = file.readline(256)
    except OSError as error:
        return [Finding(f"cannot read {script}: {error.strerror}", f"chmod u+r {shell_word(script)}")]
    if first_line.startswith(b"\x7fELF"):
        return []
    if first_line.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        remedy = "save the script as UTF-8 without a byte order mark (BOM) and with Unix line endings"
        return [Finding(f"{script} begins with a byte order mark, which hides its #! line", remedy)]
    if not first_line.startswith(b"#!"):
        return [
            Finding(
                f"{script} has no #! line that names its interpreter", "add a first line such as #!/bin/sh"
            )
        ]
    if first_line.endswith(b"\r\n"):
        return [Finding(f"{script} has DOS line endings", f"sed -i 's/\\r$//' {shell_word(script)}")]
    arguments = first_line[2:].split()
    if not arguments or not Path(os.fsdecode(arguments[0])).exists():
        interpreter = os.fsdecode(b" ".join(arguments))
        return [
            Finding(
                f"the interpreter {interpreter!r} of {script} does not exist", "correct the script's #! line"
            )
        ]
    return []


def write_access_findings(script: Path) -> list[Finding]:
    """Return a finding for the script and for each parent directory that another user can modify.

    A user who can edit or replace the script can run code with the agent's privileges.
    """
    findings = []
    try:
        user_paths.resolve(script)
    except PermissionError:
        problem = f"another user's symbolic link leads to {script}, so that user could replace the script"
        findings.append(Finding(problem, "name the script by its real path"))
    for path in (script.resolve(), *script.resolve().parents):
        status = path.stat()
        if status.st_uid not in {0, os.geteuid()}:
            findings.append(
                Finding(
                    f"{path} is owned by uid {status.st_uid}, so that user could "
                    "change the script that the agent runs",
                    f"chown root {shell_word(path)}",
                )
            )
        # In a sticky directory such as /tmp, users cannot replace each other's files.
        sticky = stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX
        if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not sticky:
            findings.append(
                Finding(
                    f"{path} is writable by other users, who could change the script that the agent runs",
                    f"chmod go-w {shell_word(path)}",
                )
            )
    return findings
