"""Finds the processes that write to an application's directories, and would keep writing to the originals."""

from __future__ import annotations

import stat
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from agent.cli.guided.steps import StepError


def require_none(directories: Sequence[str], except_in: Collection[str] = ()) -> None:
    """Raise StepError if a process outside the units `except_in` has a file open for writing there."""
    for process in _processes():
        with suppress(OSError):  # The process has exited.
            file = next(_written_files(process, directories), None)
            if file is None:
                continue
            groups = (process / "cgroup").read_text().replace("\n", "/").split("/")
            if set(except_in).isdisjoint(groups):
                unit = next((name for name in groups if name.endswith(".service")), "its unit")
                raise StepError(
                    f"process {process.name} ({(process / 'comm').read_text().strip()}) writes to {file}",
                    f"stop that process, or name {unit} in the command too",
                )


def mapped_files() -> set[Path]:
    """Return the files that are mapped for writing, whose timestamps may not reveal a change."""
    files = set[Path]()
    for process in _processes():
        with suppress(OSError):  # The process has exited.
            lines = (process / "maps").read_text(errors="surrogateescape").splitlines()
            files |= {Path(line.split(None, 5)[-1]) for line in lines if line.split()[1].endswith("s")}
    return files


def _processes() -> Iterator[Path]:
    return (entry for entry in Path("/proc").iterdir() if entry.name.isdigit())


def _written_files(process: Path, directories: Sequence[str]) -> Iterator[Path]:
    for link in (process / "fd").iterdir():
        with suppress(FileNotFoundError):  # The file has been closed or deleted.
            file = link.readlink()
            is_written = any(map(file.is_relative_to, directories)) and link.lstat().st_mode & stat.S_IWUSR
            if is_written and link.samefile(file):  # A container can have another file at the same path.
                yield file
