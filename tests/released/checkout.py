"""What was recorded of a release; and its own code, unpacked from git into build/releases/, once."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tomllib
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
# Commits, oldest first. Each has a folder of recordings beside this file.
RELEASED = ("cb45064", "7f8967e2")
FIRST_RELEASE, *LATER_RELEASES = RELEASED  # the first has no peer RPC, pools or configuration history
_PARTS = (".", ":(exclude)tests")  # `tests.released` is of this version, also where older code runs it


class NotThere(Exception):
    """git doesn't have a released version; what to do about it is in the text."""


def require(commit: str) -> None:
    """Raise NotThere unless git has that commit."""
    argv = ("git", "-C", ROOT, "cat-file", "-e", f"{commit}^{{commit}}")
    if subprocess.run(argv, capture_output=True, timeout=60, check=False).returncode != 0:
        raise NotThere(
            f"this clone has no commit {commit}, a released version that this one is tried with; "
            "git fetch --unshallow brings it"
        )


def checkout(commit: str) -> Path:
    """The folder that holds `agent` and `recovery_kits` as they were; raises NotThere.

    It names itself as an installed distribution, so that code run with it on PYTHONPATH finds its own
    version and its own kits, in the interpreter environment of this one.
    """
    folder = ROOT / "build" / "releases" / commit
    if folder.exists():
        return folder
    require(commit)
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", "--format=tar", commit, *_PARTS],
        check=True, stdout=subprocess.PIPE, timeout=60,
    ).stdout  # fmt: skip
    folder.parent.mkdir(parents=True, exist_ok=True)
    beside = folder.with_name(f"{commit}.{os.getpid()}")
    beside.mkdir()  # tar fills it: Debian 12's Python has no filter for its own way to
    subprocess.run(["tar", "-x", "-C", beside], input=archive, check=True, timeout=60)
    _name_itself(beside, commit)
    try:
        beside.rename(folder)
    except OSError:  # another process was faster
        shutil.rmtree(beside)
    return folder


def recorded(commit: str, name: str) -> dict[str, Any]:
    """One of its files of JSON."""
    found: dict[str, Any] = json.loads((Path(__file__).parent / commit / name).read_text())
    return found


def on_path(commit: str) -> dict[str, str]:
    """What a program's environment needs for its `agent` to be the released one; `python` needs -P too."""
    return {"PYTHONPATH": str(checkout(commit))}


def _name_itself(folder: Path, commit: str) -> None:
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    information = folder / "kagemusha-0.dist-info"
    information.mkdir()
    (information / "METADATA").write_text(f"Metadata-Version: 2.1\nName: kagemusha\nVersion: 0+{commit}\n")
    lines = []
    for group, entries in project["entry-points"].items():
        lines += [f"[{group}]", *(f"{name} = {where}" for name, where in entries.items())]
    (information / "entry_points.txt").write_text("\n".join(lines) + "\n")
