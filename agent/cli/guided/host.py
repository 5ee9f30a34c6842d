"""Runs programs on the local host, and queries and changes its systemd units."""

from __future__ import annotations

import subprocess
from pathlib import Path

from agent.cli.guided.steps import StepError
from agent.system.programs import find_program
from recovery_kits.sdk.results import last_lines

TIMEOUT_S = 3_600.0  # A large database can take this long to shut down, or to be flushed to disk.
ENABLED = frozenset({"enabled", "enabled-runtime"})
_PROPERTIES = (
    "Id",
    "LoadState",
    "ActiveState",
    "UnitFileState",
    "FragmentPath",
    "MainPID",
    "TriggeredBy",
    "PartOf",
)


def run(program: str, *arguments: str) -> str:
    """Run a program and return its output. Raise StepError if it is missing, fails or times out."""
    if (path := find_program(program)) is None:
        raise StepError(f"{program} is not installed", f"install {program}, and run the same command again")
    command = " ".join((program, *arguments))
    try:
        done = subprocess.run(
            (path, *arguments),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise StepError(f"`{command}` did not finish within {TIMEOUT_S:g} s") from error
    if done.returncode:
        raise StepError(f"`{command}` failed: {last_lines(done.stderr or done.stdout)}")
    return done.stdout


def systemctl(*arguments: str) -> str:
    """Run systemctl without prompting for a password, and return its output."""
    return run("systemctl", "--no-ask-password", *arguments)


def show_unit(unit: str) -> dict[str, str]:
    """Return the main properties of a unit. A property that the unit lacks is an empty string."""
    output = systemctl("show", f"--property={','.join(_PROPERTIES)}", "--", unit)
    return dict.fromkeys(_PROPERTIES, "") | dict(line.partition("=")[::2] for line in output.splitlines())


def is_running(unit: str) -> bool:
    """Return whether a unit is active, or is starting or stopping."""
    return show_unit(unit)["ActiveState"] not in {"inactive", "failed"}


def starts_at_boot(unit: str) -> bool:
    """Return whether a unit is enabled."""
    return show_unit(unit)["UnitFileState"] in ENABLED


def disable(unit: str) -> None:
    """Keep a unit from starting at boot, without stopping it."""
    before = show_unit(unit)
    file = Path(before["FragmentPath"]).resolve()
    systemctl("disable", *(["--runtime"] if before["UnitFileState"] == "enabled-runtime" else []), "--", unit)
    # `disable` also deletes the link to a unit file that is outside systemd's search path.
    if before["FragmentPath"] and show_unit(unit)["LoadState"] == "not-found":
        systemctl("link", "--", str(file))
