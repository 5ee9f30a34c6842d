"""Reports of drills, each beside its picture: this node's on its disk, the others' by asking them.

Keeps: the newest `MOST`, and no more; a disk that is full or hangs costs a report, and no heartbeat.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.comm.rpc import BYTES, EMPTY, Method, compressed, json_of
from agent.runtime.context import ServiceContext
from agent.system.atomic_file import replace_file
from agent.system.blocking import Disk

FOLDER = "drills"  # in the state directory
MOST = 100
SHOWN = 20  # of each node
SHOWN_BYTES = 1 << 20  # of their reports together, in a letter
MOST_BYTES = 2 * SHOWN_BYTES  # of a peer's
DISK_S, WITHIN_S = 3.0, 2.0

REPORTS = Method("drills", EMPTY, compressed(json_of(list[msgspec.Raw]), MOST_BYTES), WITHIN_S)
_ENCODED_REPORTS = Method(REPORTS.topic, EMPTY, BYTES, WITHIN_S)  # the handler encodes in the disk thread


class Kept(NamedTuple):
    """What is known of all nodes' drills."""

    reports: Sequence[bytes]
    silent: dict[str, str]  # who may know of more, and why he doesn't say


class DrillBook:
    """Of one agent."""

    def __init__(self, context: ServiceContext) -> None:
        self._context, self._disk = context, Disk(DISK_S)
        self._folder = context.state_dir / FOLDER
        context.rpc.register(_ENCODED_REPORTS, self._tell)

    def place(self, event: str) -> Path:
        """Where the picture of a drill that is over lies; its report has the same name."""
        return self._folder / f"{time.strftime('%Y%m%d-%H%M%S')}-{event}.svg"

    async def keep(self, picture: Path, drawn: str, report: bytes) -> None:
        """Return when both are on disk; raises OSError."""

        def write() -> None:
            replace_file(picture, drawn.encode())
            replace_file(picture.with_suffix(".json"), report)
            for old in self._reports()[MOST:]:
                old.unlink()
                old.with_suffix(".svg").unlink(missing_ok=True)

        await self._disk.do(write)

    async def all(self) -> Kept:
        """The newest of every node; returns within `WITHIN_S`, or `DISK_S`."""
        replies, failures = await self._context.rpc.call_all(self._context.peers, REPORTS, None)
        known, silent = [*replies.values()], {str(peer): str(failure) for peer, failure in failures.items()}
        try:
            known.append(await self._disk.do(self._newest))
        except OSError as error:
            silent[self._context.me] = f"{self._folder} can't be read: {error.strerror}"
        return Kept([bytes(report) for reports in known for report in reports], silent)

    async def _tell(self, _request: None) -> bytes:
        """Return the newest reports, encoded as the response of `REPORTS`."""
        try:
            return await self._disk.do(lambda: REPORTS.response.encode(self._newest()))
        except OSError:
            return REPORTS.response.encode([])

    def _newest(self) -> list[msgspec.Raw]:
        return [msgspec.Raw(each) for each in self._read()]

    def _read(self) -> Iterator[bytes]:
        room = SHOWN_BYTES
        for each in self._reports()[:SHOWN]:
            report = each.read_bytes()
            room -= len(report)
            if room < 0:
                return
            yield report

    def _reports(self) -> list[Path]:
        """The newest first."""
        return sorted(self._folder.glob("*.json"), reverse=True)
