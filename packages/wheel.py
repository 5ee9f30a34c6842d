"""Build the wheel and the source archive reproducibly: the same commit always gives the same bytes."""

import os
import sys
from pathlib import Path

from packages.target import ROOT, call
from packages.version import read_archived_commit


def source_date_epoch(root: Path = ROOT) -> str:
    """Return the Unix timestamp for all built files: SOURCE_DATE_EPOCH if set, otherwise the last
    commit's.
    """
    configured = os.environ.get("SOURCE_DATE_EPOCH")
    if configured:
        return configured
    if (root / ".git").exists():
        return call("git", "log", "-1", "--format=%ct", cwd=root).strip()
    if archived := read_archived_commit(root):
        return archived[0]
    raise SystemExit(
        "packages: the source tree is not a git clone, so the build has no timestamp; "
        "set one with: export SOURCE_DATE_EPOCH=$(date +%s)"
    )


def build_wheel(out: Path, epoch: str, root: Path = ROOT) -> Path:
    """Build the wheel of the source tree `root` into `out`."""
    return _build("wheel", out, epoch, root)


def build_sdist(out: Path, epoch: str, root: Path = ROOT) -> Path:
    """Build the source archive of the source tree `root` into `out`."""
    return _build("sdist", out, epoch, root)


def _build(target: str, out: Path, epoch: str, root: Path) -> Path:
    output = call(
        sys.executable,
        *("-m", "hatchling", "build", "--target", target, "--directory", out.absolute()),
        env={**os.environ, "SOURCE_DATE_EPOCH": epoch},
        cwd=root,
    )
    return out / Path(output.split()[-1]).name


def wheel_version(wheel: Path) -> str:
    """Return the version in a wheel's file name."""
    return wheel.name.split("-")[1]
