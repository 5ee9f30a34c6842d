"""Helpers that run git, read the version of a source tree and compare versions."""

import shutil
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

from packaging.version import Version

from packages.target import ROOT, native_version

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


def unpacked(archive: Path, to: Path) -> Path:
    """Extract `archive` into the new directory `to`."""
    shutil.unpack_archive(archive, to)
    return to


def assert_rising(versions: list[str]) -> None:
    """Assert that pip, dpkg and rpm each regard every version as an upgrade of the one before it."""
    assert all(older < newer for older, newer in pairwise(map(Version, versions))), versions
    for older, newer in pairwise(map(native_version, versions)):
        subprocess.run(["dpkg", "--compare-versions", older, "lt", newer], check=True, timeout=TIMEOUT_S)
        # Use rpm's own comparison through its Lua interpreter, in which -1 means older.
        asked = f'%{{lua:print(rpm.vercmp("{older}", "{newer}"))}}'
        done = subprocess.run(
            ["rpm", "--eval", asked], check=True, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        assert done.stdout.strip() == "-1", (older, newer)
