"""What would keep a script from running, or let somebody else put words into the agent's mouth."""

from __future__ import annotations

import codecs
import os
import stat
from pathlib import Path

from recovery_kits.contract import Finding


def script_findings(script: Path, key: str = "") -> list[Finding]:
    """What is wrong with a script, and the parameter that names it; touches the disk: not for the loop."""
    try:
        status = script.stat()
    except OSError as problem:
        named = f"`{key}`" if key else "the path"
        remedy = (
            f"correct {named}, or put it on every node's own disk: the service's disk is mounted on "
            "one node only"
        )
        return [Finding(f"{script}: {problem.strerror}", remedy)]
    if not stat.S_ISREG(status.st_mode):
        return [
            Finding(
                f"{script} is not a file",
                f"name the script itself in `{key}`" if key else "name the script itself",
            )
        ]
    findings = _writers(script)
    if not os.access(script, os.X_OK):
        findings.append(Finding(f"{script} is not executable", f"chmod +x {script}"))
    return findings + interpreter_findings(script)


def interpreter_findings(script: Path) -> list[Finding]:
    """What is wrong with the line that says what runs the script."""
    try:
        with script.open("rb") as file:
            first = file.readline(256)
    except OSError as problem:
        return [Finding(f"{script} can't be read: {problem.strerror}", f"chmod u+r {script}")]
    if first.startswith(b"\x7fELF"):
        return []
    if first.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        remedy = "save it as UTF-8 without a byte order mark (BOM), with the line ends of Unix"
        return [Finding(f"{script} begins with a byte order mark, which hides its #! line", remedy)]
    if not first.startswith(b"#!"):
        return [Finding(f"{script} doesn't name its interpreter", "begin it with a line such as #!/bin/sh")]
    if first.endswith(b"\r\n"):
        return [Finding(f"{script} has DOS line ends", f"sed -i 's/\\r$//' {script}")]
    words = first[2:].split()
    if not words or not Path(os.fsdecode(words[0])).exists():
        named = os.fsdecode(b" ".join(words))
        return [Finding(f"{script} is run by {named!r}, which doesn't exist", "correct its first line")]
    return []


def _writers(script: Path) -> list[Finding]:
    """Whoever can write to the script, or replace it, acts with the agent's rights."""
    findings = []
    for path in (script.resolve(), *script.resolve().parents):
        status = path.stat()
        if status.st_uid not in {0, os.geteuid()}:
            findings.append(Finding(f"{path} belongs to user {status.st_uid}", f"chown root {path}"))
        sticky = stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX  # /tmp: not others' files
        if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not sticky:
            findings.append(Finding(f"{path} can be written to by others", f"chmod go-w {path}"))
    return findings
