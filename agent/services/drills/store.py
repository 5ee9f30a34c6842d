"""Stores the reports and SVG timelines of this node's drills, and fetches other nodes' reports by RPC.

Invariants:
- Only the newest `MAX_STORED` reports are kept.
- A full or hung disk can lose a report, but never delays a heartbeat.
"""

import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.comm.rpc import BYTES, EMPTY, Method, compressed, json_of
from agent.runtime.context import ServiceContext
from agent.storage.documents import read_document
from agent.storage.stores import StoreKind
from agent.system.blocking import DiskRunner
from agent.system.files.atomic_file import replace_file

FOLDER = "drills"  # Relative to the state directory.
MAX_STORED = 100
MAX_LISTED = 20  # The maximum number of reports that each node returns.
MAX_LISTED_BYTES = 1 << 20  # The maximum total size of the reports that a node returns.
MAX_RESPONSE_BYTES = 2 * MAX_LISTED_BYTES  # The maximum decompressed size of a peer's response.
DISK_TIMEOUT_S, RPC_TIMEOUT_S = 3.0, 2.0

REPORTS = Method("drills", EMPTY, compressed(json_of(list[msgspec.Raw]), MAX_RESPONSE_BYTES), RPC_TIMEOUT_S)
_ENCODED_REPORTS = Method(
    REPORTS.topic, EMPTY, BYTES, RPC_TIMEOUT_S
)  # Its handler encodes in the disk thread.


class CollectedReports(NamedTuple):
    """The drill reports that were collected from all nodes."""

    reports: Sequence[bytes]
    errors: dict[str, str]  # The error for each node whose reports could not be read.


class DrillStore:
    """Saves this node's drill reports in the state directory and collects the reports of all nodes."""

    def __init__(self, context: ServiceContext) -> None:
        self._context, self._disk = context, DiskRunner(DISK_TIMEOUT_S)
        self._folder = context.state_dir / FOLDER
        context.rpc.register(_ENCODED_REPORTS, self._handle_reports)

    def new_svg_path(self, event: str) -> Path:
        """Return a timestamped path for a finished drill's SVG timeline. Its report has the same stem."""
        return self._folder / f"{time.strftime('%Y%m%d-%H%M%S')}-{event}.svg"

    async def save(self, svg_path: Path, svg: str, report: bytes) -> None:
        """Write a drill's SVG timeline and JSON report, and prune old ones. Raise OSError on failure."""

        def write() -> None:
            replace_file(svg_path, svg.encode())
            replace_file(svg_path.with_suffix(".json"), report)
            for old in self._report_paths()[MAX_STORED:]:
                old.unlink()
                old.with_suffix(".svg").unlink(missing_ok=True)

        await self._disk.run(write)

    async def collect(self) -> CollectedReports:
        """Return the newest reports of every node. The call is bounded by the RPC and disk timeouts."""
        replies, failures = await self._context.rpc.call_all(self._context.peers, REPORTS, None)
        report_lists, errors = (
            [*replies.values()],
            {str(peer): str(failure) for peer, failure in failures.items()},
        )
        try:
            report_lists.append(await self._disk.run(self._newest))
        except OSError as error:
            errors[self._context.me] = f"cannot read {self._folder}: {error.strerror}"
        return CollectedReports([bytes(report) for reports in report_lists for report in reports], errors)

    async def _handle_reports(self, _request: None) -> bytes:
        """Handle a peer's request for this node's newest drill reports, and return the encoded response."""
        try:
            return await self._disk.run(lambda: REPORTS.response.encode(self._newest()))
        except OSError:
            return REPORTS.response.encode([])

    def _newest(self) -> list[msgspec.Raw]:
        return [msgspec.Raw(report) for report in self._read()]

    def _read(self) -> Iterator[bytes]:
        remaining_bytes = MAX_LISTED_BYTES
        for path in self._report_paths()[:MAX_LISTED]:
            if (content := read_document(StoreKind.DRILL_REPORT, path, msgspec.Raw).content) is None:
                continue
            report = bytes(content)
            remaining_bytes -= len(report)
            if remaining_bytes < 0:
                return
            yield report

    def _report_paths(self) -> list[Path]:
        """Return the paths of the stored drill reports, newest first."""
        return sorted(self._folder.glob("*.json"), reverse=True)
