"""Copies the user's own kits to the directory in which the new package's Python finds them.

Usage: user_kits.py PYTHON_VERSION BUNDLED_DISTRIBUTIONS STANDARD_MODULES

The last two arguments are lists of names, which describe the new package. A package of 0.8.0 or earlier keeps
the kits beside its own libraries, in a directory that only its Python reads. Like preflight.py, this program
runs before the package is unpacked, so it may import only the standard library of Python 3.9.

Invariants:
- The installed package's directory is never changed, so a downgrade finds its kits again.
- If a kit or one of its libraries cannot load under the new Python, nothing is copied, and the
  installation is refused.
- A distribution's metadata is copied last, so the next run repeats an interrupted copy.
"""

from __future__ import annotations

import ast
import json
import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.metadata import PathDistribution
from pathlib import Path
from urllib.parse import unquote

REFUSED = 3  # The exit code. Python itself exits with 1 or 2.
INSTALLATION = Path("/opt/kagemusha")
KITS = INSTALLATION / "kits"
GROUP = "kagemusha.recovery_kits"

INCOMPATIBLE = """\
This package has Python {python}, under which your own kits would not load:
{reasons}
Install versions that support Python {python} with this package's pip, and then repeat the installation:
  dpkg-deb --extract FILE new    # For an RPM: mkdir new && rpm2cpio FILE | cpio -idD new
  new/opt/kagemusha/bin/python -m pip install --no-deps --upgrade --target {kits} {sources}"""
NOT_COPIED = "Your own kits cannot be copied to {kits}: {error}\nResolve that, and repeat the installation."


class Distribution:
    """A Python package that pip has installed in a directory."""

    def __init__(self, metadata: Path) -> None:
        self.metadata = metadata
        self._details = PathDistribution(metadata)
        self.name = normalize(metadata.stem.partition("-")[0])
        self.installed_at = metadata.stat().st_mtime

    @property
    def entries(self) -> set[Path]:
        """Return the files and directories that it has at the top of its directory."""
        names = {file.parts[0] for file in self._details.files or ()} - {"..", "__pycache__"}
        return {self.metadata, *(self.metadata.parent / name for name in names)}

    @property
    def has_kit(self) -> bool:
        return self.name != "kagemusha" and any(point.group == GROUP for point in self._details.entry_points)

    @property
    def source(self) -> str:
        """Return the argument with which pip installs it again."""
        origin = json.loads(self._details.read_text("direct_url.json") or "{}")
        url = origin.get("url", "")
        if url.startswith("file://") and "dir_info" in origin:
            return unquote(url.removeprefix("file://"))
        return self.name


def normalize(name: str) -> str:
    """Return a distribution's name in the spelling of PEP 503."""
    return re.sub(r"[-_.]+", "-", name).lower()


def find_distributions(directory: Path) -> dict[str, Distribution]:
    """Return the distributions in `directory` by name."""
    found = (Distribution(path) for path in sorted(directory.glob("*.*-info")))
    return {distribution.name: distribution for distribution in found}


def list_files(entry: Path, pattern: str) -> list[Path]:
    """Return the files that match `pattern` in the directory `entry`, or `entry` itself if it is one."""
    return sorted(entry.rglob(pattern)) if entry.is_dir() else [entry] * entry.match(pattern)


def find_foreign_binaries(entry: Path, python: str) -> Iterator[str]:
    """Yield a sentence about each extension module in `entry` that is compiled for another Python."""
    for path in list_files(entry, "*.cpython-*.so"):
        if f".cpython-{python.replace('.', '')}-" not in path.name:
            yield f"{path} is compiled for another Python"


def find_removed_imports(entry: Path, removed: set[str]) -> Iterator[str]:
    """Yield a sentence about each unconditional import of one of the modules `removed` in `entry`."""
    for path in list_files(entry, "*.py"):
        with suppress(
            SyntaxError, ValueError
        ):  # Such a file does not load under the installed Python either.
            for statement in ast.parse(path.read_bytes()).body:
                names = [alias.name for alias in statement.names] if isinstance(statement, ast.Import) else []
                if isinstance(statement, ast.ImportFrom) and not statement.level:
                    names = [statement.module or ""]
                for name in sorted(removed.intersection(name.partition(".")[0] for name in names)):
                    yield f"{path}:{statement.lineno} imports {name}, which is no longer part of Python"


def copy_durably(source: str, destination: str) -> None:
    """Copy a file, and flush the copy to its disk."""
    shutil.copy2(source, destination)
    with Path(destination).open("rb") as copy:
        os.fsync(copy.fileno())


def delete(path: Path) -> None:
    """Delete a file or a directory, if it exists."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)


def copy_entries(entries: set[Path], replaced: set[Path]) -> None:
    """Delete the entries `replaced`, and copy `entries` to `KITS`."""
    for entry in replaced:
        delete(entry)
    staging = KITS / ".incoming"
    for entry in sorted(entries, key=lambda entry: entry.suffix.endswith("-info")):
        KITS.mkdir(exist_ok=True)
        delete(staging)
        if entry.is_dir():
            ignore = shutil.ignore_patterns("__pycache__")
            shutil.copytree(entry, staging, symlinks=True, ignore=ignore, copy_function=copy_durably)
        else:
            copy_durably(str(entry), str(staging))
        delete(KITS / entry.name)
        staging.rename(KITS / entry.name)


def carry_over(python: str, bundled: set[str], standard: set[str]) -> str:
    """Copy the kits that `KITS` lacks, with their libraries. Return the reason for a refusal, or ""."""
    homes = [path.parent for path in INSTALLATION.glob("lib/python*/site-packages/kagemusha-*.dist-info")]
    old = find_distributions(homes[0]) if homes else {}
    present = find_distributions(KITS)
    entries, replaced = set[Path](), set[Path]()
    if any(distribution.has_kit for distribution in old.values()):
        entries = {entry for entry in homes[0].iterdir() if entry.name != "__pycache__"}
        for name, distribution in old.items():
            if name in bundled or (
                name in present and present[name].installed_at >= distribution.installed_at
            ):
                entries -= distribution.entries
            elif name in present:  # It was installed again after a downgrade.
                replaced |= present[name].entries
    kept = set(KITS.glob("*")) - replaced
    provided = standard | {entry.stem for entry in entries | kept}
    removed = set(getattr(sys, "stdlib_module_names", ())) - provided
    reasons = {entry: next(find_foreign_binaries(entry, python), "") for entry in entries | kept}
    for entry in entries:
        reasons[entry] = reasons[entry] or next(find_removed_imports(entry, removed), "")
    if broken := {entry for entry, reason in reasons.items() if reason}:
        sources = {owner.source for owner in (*old.values(), *present.values()) if owner.entries & broken}
        listed = "\n".join(f"  - {reasons[entry]}" for entry in sorted(broken))
        arguments = shlex.join(sorted(sources)) or "PACKAGE"
        return INCOMPATIBLE.format(python=python, reasons=listed, kits=KITS, sources=arguments)
    copy_entries(entries, replaced)
    return ""


def main(python: str, bundled: str, standard: str) -> int:
    """Copy the kits, or print the reason to refuse the installation. Return the exit code."""
    os.umask(0o022)
    try:
        refusal = carry_over(python, set(map(normalize, bundled.split())), set(standard.split()))
    except OSError as error:
        refusal = NOT_COPIED.format(kits=KITS, error=error)
    if not refusal:
        return 0
    text = f"ERROR: the package was not installed. No agent or service was stopped.\n{refusal}"
    sys.stderr.writelines(f"kagemusha: {line}\n" for line in text.splitlines())
    return REFUSED


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
