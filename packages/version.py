"""The version of a build, which needs no Git tag. docs/development/releasing.md describes the scheme.

The build backend runs this file on its own, so it may import only the standard library.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

# The next release, followed by ".dev" in every commit but that of the release itself.
VERSION = "0.9.0.dev"
_ROOT = Path(__file__).parents[1]
_HASH_LENGTH = 8  # Heartbeats limit the whole version to 40 characters.


def build_version(root: Path = _ROOT) -> str:
    """Return the version of the source tree `root`.

    A development build is numbered by the time of its commit, which a shallow clone and an archive also know,
    unlike the number of commits. Two more digits order the commits that a rebase creates within one second.
    """
    if not VERSION.endswith(".dev"):
        return VERSION
    if head := _git(root, "rev-list", "--timestamp", "--max-count=1", "HEAD"):
        time, commit = head.split()
        earlier = len(
            _git(root, "rev-list", f"--max-age={time}", "--skip=1", "--max-count=99", "HEAD").split()
        )
        dirty = ".dirty" if _git(root, "status", "--porcelain", "--untracked-files=no") else ""
        return f"{VERSION}{time}{earlier:02}+g{commit[:_HASH_LENGTH]}{dirty}"
    metadata = root / "PKG-INFO"  # Only an sdist has it.
    if metadata.exists() and (found := re.search(r"(?m)^Version: (.+)", metadata.read_text("utf-8"))):
        return found[1]
    if archived := read_archived_commit(root):
        time, commit = archived
        return f"{VERSION}{time}00+g{commit[:_HASH_LENGTH]}"
    epoch = os.environ.get("SOURCE_DATE_EPOCH") or "0"
    if not re.fullmatch(r"[0-9]{1,10}", epoch):
        raise ValueError(
            f"SOURCE_DATE_EPOCH is {epoch!r}. Set it to a Unix time, such as that of `date +%s`."
        )
    return f"{VERSION}{int(epoch) * 100}"


def read_archived_commit(root: Path) -> tuple[str, str] | None:
    """Return the Unix time and the hash of the commit, or None unless `git archive` has created `root`."""
    archival = root / ".git_archival.txt"  # `git archive` fills it in.
    if archival.exists() and (found := re.match(r"(\d+) ([0-9a-f]+)$", archival.read_text())):
        return found[1], found[2]
    return None


def _git(root: Path, *arguments: str) -> str:
    """Return the output of a git command, or "" if `root` is not itself a usable clone."""
    if not shutil.which("git"):
        return ""
    argv = ("git", "--no-optional-locks", "--git-dir=.git", *arguments)
    done = subprocess.run(argv, cwd=root, capture_output=True, text=True, timeout=60, check=False)
    return done.stdout if done.returncode == 0 else ""
