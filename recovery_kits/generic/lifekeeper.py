"""Detection of scripts that depend on LifeKeeper's own libraries or commands."""

import re
from pathlib import Path

from recovery_kits.contract import Finding

INSTALLATION = (Path("/etc/default/LifeKeeper"), Path("/opt/LifeKeeper"))
_MAX_BYTES = 1 << 20
_FILE = rb"(?:/etc/default/LifeKeeper|/opt/LifeKeeper|\$(?:ENV)?\{?['\"]?LK(?:ROOT|BIN)\b)"
_MODULE = rb"(?:use|require)\s+(?:LK|RKActionHandler)\b"
_MENTION = re.compile(rb"%b|^%b" % (_FILE, _MODULE))
# A shell or Perl statement that loads a library. It is not indented, and has no alternative after it.
_LOAD = re.compile(
    rb"(?!.*(?:\|\|| or ))(?:(?:\.|source|(?:BEGIN\s*\{\s*)?require)\s+['\"]?%b|%b)" % (_FILE, _MODULE)
)


def lifekeeper_findings(script: Path) -> list[Finding]:
    """Return a finding for the first line of a script that needs LifeKeeper. The function blocks.

    The finding never prevents a move, because a script may ignore the error or never reach that line.
    """
    try:
        with script.open("rb") as file:
            text = file.read(_MAX_BYTES)
    except OSError:
        return []  # `script_findings` reports an unreadable script.
    if not text.startswith(b"#!"):
        return []
    lines = {
        number: line
        for number, line in enumerate(text.removeprefix(b"#!").splitlines(), 1)
        if _MENTION.search(line.lstrip()) and not line.lstrip().startswith(b"#")
    }
    if not lines:
        return []
    remedy = "replace LifeKeeper's functions, settings and commands in the script with your own"
    loads = [number for number, line in lines.items() if _LOAD.match(line)]
    if loads and not any(path.exists() for path in INSTALLATION):
        problem = f"{script}:{loads[0]} loads a library of LifeKeeper, which is not installed"
        return [Finding(problem, remedy, certain=False)]
    problem = f"{script}:{min(loads or lines)} uses LifeKeeper's files, so it may fail without LifeKeeper"
    return [Finding(problem, remedy, note=True)]
