"""Tracks the writes that async relays have acknowledged but may not have delivered to their targets.

md treats an acknowledged write as durable on the leg and clears its bitmap bit, so the bitmap does not cover
these writes. A durable state file therefore records the UUID of the source's own leg, the targets that had a
relay, and the directory of each relay's write record. The write records are under /run and do not survive a
reboot.

Invariants:
- A target is recorded before its leg is connected. It counts as needing a full resync unless a write record
  covers its unsent writes, or the relay has exited after delivering everything.
- A state file that names another local leg is ignored. A full resync gives a leg a new UUID.
- Each save raises the file's serial number, by which host_state.py recognizes a lost or restored file.
"""

import asyncio
import errno
import json
import secrets
import shutil
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any
from uuid import UUID

from agent.system.blocking import BlockingRunner
from agent.system.files.atomic_file import replace_file
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.operator_settings import NewerFormatError, parse_state_file
from recovery_kits.mirror.relay.backlog import LagReport, is_record_locked, read_marked_regions
from recovery_kits.mirror.relay.termination import kill_relays

_NO_RECORD = ""  # Stored instead of a relay's directory name if the target needs a full resync.
_POLL_INTERVAL_S = 0.1
_DRAIN_STALL_TIMEOUT_S = 15.0  # A relay whose backlog has not changed for this long is considered stuck.
_STALE_DRAIN_STALL_TIMEOUT_S = 1.0  # The same timeout for a replica that cannot take over anyway.
_KILL_TIMEOUT_S = 5.0  # Finding a relay in /proc normally takes milliseconds.


class UnsentWrites:
    """A current or former source's persistent record of the async targets that may lack writes."""

    def __init__(self, state_file: Path, runtime: Path, log: Callable[[str], None]) -> None:
        self._state_file, self._runtime, self._log = state_file, runtime, log
        self._leg = ""  # The UUID of this node's leg.
        self._nodes = dict[str, str]()  # The name of the relay's directory, by target.
        self._unknown_keys = dict[str, Any]()  # Unknown keys of the state file, preserved for later releases.
        self._serial = 0
        self.after_save: Callable[[], Awaitable[None]] | None = None
        self._saving = asyncio.Lock()
        self._killer = BlockingRunner("/proc", timeout_s=_KILL_TIMEOUT_S)

    def __contains__(self, node: str) -> bool:
        return node in self._nodes

    @property
    def undrained(self) -> str:
        """Return the UUID of this node's leg if any target may lack writes from it, or "" otherwise."""
        return self._leg if self._nodes else ""

    def serial_for(self, leg: UUID) -> int:
        """Return the serial number of the state file, or 0 if it has none or does not belong to `leg`."""
        return self._serial if self._leg == str(leg) else 0

    async def ensure_serial(self) -> int:
        """Return the serial number, after adding one to the file of an earlier release. Raises OSError."""
        if not self._serial:
            await self._save_file({})
        return self._serial

    async def load(self, leg: UUID | None = None) -> None:
        """Load the state file. If `leg` is given, discard any state that belongs to a different local leg.

        Raises OSError if the file is unreadable or invalid.
        """
        try:
            state = parse_state_file(await asyncio.to_thread(self._state_file.read_text))
            self._leg = str(state.pop("leg"))
            self._nodes = {str(k): str(v) for k, v in state.pop("nodes").items()}
            self._serial = int(state.pop("serial", 0))
            self._unknown_keys = state
        except FileNotFoundError:
            self._leg, self._nodes, self._unknown_keys = "", {}, {}
            self._serial = 0
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            remedy = "run `kage mirror full-resync` for every node and then remove the unreadable state file"
            if isinstance(error, NewerFormatError):
                remedy = f"reinstall the newer version that wrote the file, or {remedy}"
            raise OSError(
                errno.EBADMSG, f"cannot parse {self._state_file}: {error}. To fix this, {remedy}"
            ) from error
        if leg is not None and self._leg != str(leg):
            self._leg, self._nodes, self._unknown_keys = str(leg), {}, {}
            self._serial = 0

    def create_relay_directory(self, node: str) -> Path:
        """Create a directory for a new relay to `node`, and delete its obsolete directories.

        Raises OSError.
        """
        directory = self._node_directory(node) / secrets.token_hex(4)
        directory.mkdir(mode=0o700, parents=True)
        self._remove_old_directories(node, directory.name)
        return directory

    async def require_full_resync(self, *nodes: str) -> None:
        """Record durably that `nodes` need a full resync, because their unsent writes are unknown."""
        await self._save(dict.fromkeys(nodes, _NO_RECORD))

    async def use_record(self, node: str, directory: Path) -> None:
        """Persist that the write record in `directory` and md's bitmaps cover all that `node` lacks."""
        await self._save({node: directory.name})

    async def clear(self, node: str) -> None:
        """Record durably that `node` has no unsent writes, so md's bitmaps cover all writes that it lacks."""
        if node in self._nodes or self._saving.locked():
            await self._save({node: None})

    def report(self, node: str) -> LagReport | None:
        """Return the latest lag report of the relay to `node`, or None if there is no report."""
        name = self._nodes.get(node)
        return LagReport.read(self._node_directory(node) / name / "report") if name else None

    def unsent_regions(self, node: str) -> list[tuple[int, int]] | None:
        """Return the first and last byte of each region of `node`'s leg that may have an unsent write.

        Return None if the regions are unknown.
        """
        if node not in self._nodes:
            return []
        if not (name := self._nodes[node]):
            return None
        try:
            return list(read_marked_regions(self._node_directory(node) / name / "record"))
        except OSError, ValueError:
            return None

    def unsent_chunks(self, node: str, data_offset_bytes: int, chunk_bytes: int) -> Chunks | None:
        """Return the bitmap chunks that the last relay to `node` may not have delivered.

        Return None if they are unknown.
        """
        if (regions := self.unsent_regions(node)) is None:
            return None
        return Chunks.from_ranges(
            (max(first - data_offset_bytes, 0) // chunk_bytes, (last - data_offset_bytes) // chunk_bytes)
            for first, last in regions
            if last >= data_offset_bytes
        )

    async def wait_until_drained(self, node: str, *, in_sync: bool = True) -> bool:
        """Wait for the relay to `node` to exit, and return whether it delivered every acknowledged write.

        Kill a relay that stops making progress, sooner if its replica is not `in_sync`. After False, the
        caller must first remove the replica from the in-sync set, and then call `require_full_resync`.
        """
        if not (name := self._nodes.get(node)) or not (self._node_directory(node) / name).exists():
            return True  # There is no relay of the current boot to wait for.
        loop, report = asyncio.get_running_loop(), self.report(node)
        timeout_s = _DRAIN_STALL_TIMEOUT_S if in_sync else _STALE_DRAIN_STALL_TIMEOUT_S
        deadline = loop.time() + timeout_s
        while self._is_relay_running(node):
            await asyncio.sleep(_POLL_INTERVAL_S)
            previous, report = report, self.report(node)
            if _lag_bytes(report) != _lag_bytes(previous):
                deadline = loop.time() + timeout_s
            elif loop.time() > deadline:
                await self.abandon(node)
                return False
        report = self.report(node)
        if report is None or not report.drained:
            return False
        await self.clear(node)
        return True

    async def abandon(self, node: str) -> None:
        """Kill the relays to `node`. Their write records stay valid. A failure is only logged."""
        try:
            await self._killer.run(lambda: kill_relays(self._node_directory(node)))
        except OSError as error:
            self._log(f"{node}: cannot kill the relay that waits for this target: {error}")

    def _is_relay_running(self, node: str) -> bool:
        name = self._nodes[node]
        try:
            return bool(name) and is_record_locked(self._node_directory(node) / name / "record")
        except OSError:
            return False

    def _node_directory(self, node: str) -> Path:
        return self._runtime / f"{self._state_file.stem}.{node}"

    def _remove_old_directories(self, node: str, new: str) -> None:
        for directory in self._node_directory(node).iterdir():
            if directory.name not in {new, self._nodes.get(node)}:
                shutil.rmtree(directory)

    async def _save(self, changes: Mapping[str, str | None]) -> None:
        await self._save_file(changes)
        if self.after_save is not None:
            await self.after_save()

    async def _save_file(self, changes: Mapping[str, str | None]) -> None:
        """Set or, for None, delete entries. A save outlives a cancellation, so memory and disk agree."""

        async def save() -> None:
            async with self._saving:
                nodes = {node: name for node, name in {**self._nodes, **changes}.items() if name is not None}
                # The clock keeps a restored file from repeating the numbers of the file that it replaced.
                serial = max(self._serial + 1, time.time_ns() // 1_000)
                state = self._unknown_keys | {"leg": self._leg, "nodes": nodes, "serial": serial}
                await asyncio.to_thread(replace_file, self._state_file, json.dumps(state).encode())
                self._nodes = nodes
                self._serial = serial

        await asyncio.shield(save())


def _lag_bytes(report: LagReport | None) -> int | None:
    """Return the number of bytes that the relay still has to deliver, or None if there is no report."""
    return None if report is None else report.lag_bytes
