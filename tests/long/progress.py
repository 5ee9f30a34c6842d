"""The record of a slice's passed tests, from which an interrupted or failed run resumes."""

import hashlib
import json
import os
import subprocess
from dataclasses import asdict, dataclass, field
from pathlib import Path


@dataclass
class Progress:
    """The number of tests in a slice, if it is known, and the duration in seconds of each passed test."""

    total: int | None = None
    passed: dict[str, float] = field(default_factory=dict)

    @classmethod
    def load(cls, path: Path) -> Progress:
        """Read a record, or return an empty one if the file does not exist."""
        return cls(**json.loads(path.read_text())) if path.exists() else cls()

    def save(self, path: Path) -> None:
        """Replace the record atomically, because the run can be killed at any time."""
        path.parent.mkdir(parents=True, exist_ok=True)
        new = path.with_suffix(".new")
        with new.open("w") as file:
            json.dump(asdict(self), file, indent=1)
            file.flush()
            os.fsync(file)
        new.replace(path)

    @property
    def complete(self) -> bool:
        """Return whether every test of the slice has passed."""
        return len(self.passed) == self.total

    def describe(self) -> str:
        """Return the slice's state for the summary."""
        if self.total is None:
            return "not started"
        state, minutes = "passed" if self.complete else "INCOMPLETE", sum(self.passed.values()) / 60
        return f"{state}: {len(self.passed)} of {self.total} tests in {minutes:.1f} min"


def digest_sources(checkout: Path) -> str:
    """Return a digest of all files in a git checkout that are not ignored, whether committed or not."""
    argv = ("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    names = subprocess.run(argv, cwd=checkout, stdout=subprocess.PIPE, timeout=60, check=True).stdout
    digest = hashlib.sha256()
    for name in sorted(names.split(b"\0")):
        if (path := checkout / os.fsdecode(name)).is_file():
            digest.update(name + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:12]
