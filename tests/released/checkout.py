"""Access to each release's recordings and to its source code, which is extracted from git to
build/releases/.
"""

import io
import json
import os
import shutil
import subprocess
import tarfile
import tomllib
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
# The version of each release by commit, oldest first. Each has a directory of recordings next to this file.
VERSIONS = {
    "cb45064": "0.1.0",
    "7f8967e2": "0.2.0",
    "6b329d11": "0.3.0",
    "05dac57c": "0.4.0",
    "f90a3c59": "0.5.0",
    "439d0f86": "0.6.0",
    "298fcbfc": "0.7.0",
    "1bcba9c9": "0.8.0",
}
RELEASED = tuple(VERSIONS)
# A cluster may mix this release with the current code. The earlier ones have recordings of stored data only.
PREVIOUS_RELEASE = RELEASED[-1]
FIRST_RELEASE, *LATER_RELEASES = RELEASED  # 0.1.0 has no peer RPC, pools or configuration history.
_PATHSPECS = (".", ":(exclude)tests")  # A release's code runs with the current `tests.released`.


class ReleaseNotFoundError(Exception):
    """The git clone lacks the commit of a release. The message says how to fetch it."""


def require_commit(commit: str) -> None:
    """Raise `ReleaseNotFoundError` if the git clone lacks `commit`."""
    argv = ("git", "-C", ROOT, "cat-file", "-e", f"{commit}^{{commit}}")
    if (
        not shutil.which("git")
        or subprocess.run(argv, capture_output=True, timeout=60, check=False).returncode
    ):
        raise ReleaseNotFoundError(
            f"this source tree has no commit {commit}, a release that the compatibility tests need. "
            "Use a git clone, and run `git fetch --unshallow` if it is shallow."
        )


def checkout(commit: str) -> Path:
    """Return the directory with the source code of the release `commit`, and extract it on first use.

    The directory includes distribution metadata. With it on PYTHONPATH, the release's code runs in the
    current virtual environment but finds its own version and its own kits. Raises `ReleaseNotFoundError` if
    the clone lacks the commit.
    """
    folder = ROOT / "build" / "releases" / commit
    if folder.exists():
        return folder
    require_commit(commit)
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", "--format=tar", commit, *_PATHSPECS],
        check=True, stdout=subprocess.PIPE, timeout=60,
    ).stdout  # fmt: skip
    folder.parent.mkdir(parents=True, exist_ok=True)
    staging = folder.with_name(f"{commit}.{os.getpid()}")
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(staging)
    _write_dist_info(staging, commit)
    try:
        staging.rename(folder)
    except OSError:  # Another process extracted the release first.
        shutil.rmtree(staging)
    return folder


def recorded(commit: str, name: str) -> dict[str, Any]:
    """Load the JSON recording `name` of the release `commit`."""
    found: dict[str, Any] = json.loads((Path(__file__).parent / commit / name).read_text())
    return found


def release_environment(commit: str) -> dict[str, str]:
    """Return the environment variables that make Python import the release's code. Python also needs -P."""
    return {"PYTHONPATH": str(checkout(commit))}


def _write_dist_info(folder: Path, commit: str) -> None:
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    information = folder / "kagemusha-0.dist-info"
    information.mkdir()
    (information / "METADATA").write_text(f"Metadata-Version: 2.1\nName: kagemusha\nVersion: 0+{commit}\n")
    lines = []
    for group, entries in project["entry-points"].items():
        lines += [f"[{group}]", *(f"{name} = {where}" for name, where in entries.items())]
    (information / "entry_points.txt").write_text("\n".join(lines) + "\n")
