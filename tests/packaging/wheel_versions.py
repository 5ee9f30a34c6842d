"""Helpers that run git and read the version of a wheel."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from packages.target import ROOT

TIMEOUT_S = 240


def git(*argv: str | Path, cwd: Path = ROOT) -> str:
    identity = (
        "-c",
        "user.name=Tester",
        "-c",
        "user.email=tester@localhost",
        "-c",
        "advice.detachedHead=false",
    )
    argv = ("git", *identity, *(str(argument) for argument in argv))
    return subprocess.run(argv, cwd=cwd, check=True, capture_output=True, text=True, timeout=TIMEOUT_S).stdout


def version_in(tree: Path) -> str:
    """Return the version that hatchling derives for the source tree."""
    argv = [sys.executable, "-m", "hatchling", "version"]
    return subprocess.run(
        argv, cwd=tree, check=True, capture_output=True, text=True, timeout=TIMEOUT_S
    ).stdout.strip()
