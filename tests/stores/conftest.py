"""A disk whose reads a test can delay or fail."""

import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.storage import documents


class Disk:
    """The faults that affect the reads of documents."""

    def __init__(self) -> None:
        self.is_responsive = threading.Event()
        self.is_responsive.set()
        self.is_awaited = threading.Event()
        self.errors: Iterator[int] = iter(())  # The errno of each of the next reads.
        self._read = documents._read

    def read(self, path: Path, max_bytes: int | None) -> bytes:
        self.is_awaited.set()
        assert self.is_responsive.wait(60)
        if path.exists() and (number := next(self.errors, 0)):
            raise OSError(number, os.strerror(number), str(path))
        return self._read(path, max_bytes)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    disk = Disk()
    monkeypatch.setattr(documents, "_read", disk.read)
    monkeypatch.setattr(os, "fsync", lambda _descriptor: None)
    yield disk
    disk.is_responsive.set()
