"""Finds replicated data that an application has named after its host, and would not find on another node.

RabbitMQ, for example, keeps its queues in mnesia/rabbit@HOSTNAME, and starts empty on a host of another name.
"""

from __future__ import annotations

import os
import re
import socket
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

MAX_ENTRIES = 100_000  # The search is breadth-first, so it omits only the deepest entries of a large tree.
MAX_FOUND, MAX_LISTED = 100, 3
REMEDY = "give the application a name that is the same on every node, such as RabbitMQ's NODENAME"
# Logs, process files and a Maildir's messages are named after the host without harm.
_HARMLESS = re.compile(
    r"\.(log|err|pid|lock|sock)(\.[^/]*)?$|-bin\.(\d+|index)(\.idx)?$|/(cur|new|tmp)/\d+\.[^/]+$"
)


class HostNamedData:
    """The files and directories below `roots` whose names contain this host's name."""

    def __init__(self, roots: Sequence[Path]) -> None:
        self._host = socket.gethostname().partition(".")[0]
        self._pattern = re.compile(rf"(?<![A-Za-z0-9]){re.escape(self._host)}(?![A-Za-z0-9])")
        self.paths = sorted(islice(self._search(roots), MAX_FOUND))

    def describe(self) -> list[str]:
        """Return a note about the data, if there is any."""
        if not self.paths:
            return []
        listed = ", ".join(map(str, self.paths[:MAX_LISTED]))
        note = (
            f"the host name {self._host} is part of {listed}. If the application looks for its data by "
            f"that name, it starts without the data on a standby. In that case, {REMEDY}."
        )
        return [note]

    def counterparts(self, standby: str) -> dict[Path, int]:
        """Return the entries that have another host's name in its place, each with its last change."""
        found = dict[Path, int]()
        for path in self.paths:
            prefix, suffix = self._pattern.split(path.name, maxsplit=1)
            # The standby's host name may differ from its node name.
            name = r"[\w.-]+" if prefix or suffix else re.escape(standby)
            pattern = re.compile(re.escape(prefix) + name + re.escape(suffix))
            for entry in _list(path.parent):
                if pattern.fullmatch(entry.name) and not self._pattern.search(entry.name):
                    with suppress(OSError):  # The application may delete an entry at any time.
                        entries = [entry, *_list(Path(entry))]
                        found[Path(entry)] = max(
                            item.stat(follow_symlinks=False).st_ctime_ns for item in entries
                        )
        return {path: changed for path, changed in found.items() if not _HARMLESS.search(str(path))}

    def _search(self, roots: Sequence[Path]) -> Iterator[Path]:
        pending, seen, remaining = deque(roots), set[tuple[int, int]](), MAX_ENTRIES
        while pending and remaining > 0:
            directory = pending.popleft()
            try:
                status = directory.stat()
            except OSError:
                continue
            if (identity := (status.st_dev, status.st_ino)) in seen:
                continue  # A bind mount shows a directory twice.
            seen.add(identity)
            for entry in _list(directory):
                remaining -= 1
                if self._pattern.search(entry.name) and not _HARMLESS.search(entry.path):
                    yield Path(entry)
                elif entry.is_dir(follow_symlinks=False):
                    pending.append(Path(entry))


def _list(directory: Path) -> list[os.DirEntry[str]]:
    """Return the first entries of a directory, or none if it is unreadable or no directory."""
    with suppress(OSError), os.scandir(directory) as entries:
        return list(islice(entries, MAX_ENTRIES // 10))
    return []
