"""Runs one forwarding table: takes over the previous owner's flows, replicates them, and hands them over.

Invariants:
- A table that is open keeps its flows through a restart of the agent, a recovery and a change of targets.
- Only an open table's flows are published, so a standby never replaces the owner's list.
- Connections whose target has died stay in the list for a while. An owner that loses its own network finds
  every target dead, and its successor must still be able to continue them.
"""

import asyncio
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import chain, islice
from pathlib import Path
from socket import IPPROTO_TCP

import msgspec

from agent.storage.documents import read_document
from agent.storage.stores import StoreKind
from agent.system.files.atomic_file import replace_file
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.contract import Finding, Tools
from recovery_kits.haproxy.forwarding import conntrack
from recovery_kits.haproxy.forwarding.buckets import Target, Targets
from recovery_kits.haproxy.forwarding.hold import Hold
from recovery_kits.haproxy.forwarding.mechanism import Mechanism, target_of
from recovery_kits.haproxy.forwarding.nftables import PROGRAM, Table, is_ip_forwarding_enabled
from recovery_kits.haproxy.forwarding.stranded import StrandedFlows
from recovery_kits.haproxy.locks import shared_lock
from recovery_kits.sdk.flows import MAX_FLOWS, Flow

POLL_INTERVAL_S = 0.5
MAX_CPU_SHARE = 0.05  # A long list is read less often, so that reading takes at most this share of a core.
HAND_OVER_TIMEOUT_S = 1.0  # The wait for the standbys to confirm the final list.
FINAL_LIST_TIMEOUT_S = 4.0  # This also includes reading the list.
_CLOSE_TIMEOUT_S = 1.0
_TRIAL_TARGETS = {Target("192.0.2.1", 9): 1}  # The kernel only validates the rules for this target.


class TableRecord(msgspec.Struct, frozen=True):
    """The description of a table in the runtime directory, for the next instance of the kit."""

    translates: bool
    protocol: int
    endpoints: frozenset[tuple[bytes, int]]
    is_open: bool = False
    fingerprint: str = ""


class Forwarder:
    """One resource's forwarding table on this node. Methods are idempotent, and raise OSError on failure."""

    def __init__(self, mechanism: Mechanism, tools: Tools, name: str) -> None:
        self._mechanism, self._tools = mechanism, tools
        self._table, self._file = Table(name, tools), _record_file(tools, name)
        self.hold = Hold(name, tools)  # The caller of `poll` releases it when it stops polling.
        self._closed = TableRecord(
            mechanism.translates, mechanism.protocol_number, frozenset(mechanism.endpoints)
        )
        self._targets: Targets | None = None  # None unless this instance has opened the table.
        self._stranded = StrandedFlows()
        self._may_list_at_s = 0.0
        self._last_problem = ""
        # The results of the last listing.
        self.flows = frozenset[Flow]()
        self.open_counts: Mapping[Target, int] = {}
        self.totals: Mapping[Target, int] = {}

    def inherited(self) -> Collection[Flow]:
        """Return the last list of the most recent owner."""
        return self._tools.flows.lists.latest(self._tools.tag)

    async def targets_in_use(self) -> set[Target]:
        """Return the targets of the flows that `open` would continue."""
        flows = await self._known_flows(is_open=self._is_open(await _read_record(self._file)))
        return await asyncio.to_thread(lambda: set(map(target_of, flows)))

    async def open(self, targets: Targets) -> None:
        """Forward packets to `targets`. If the table was closed, first load the previous owner's flows."""
        async with shared_lock(self._file):
            await self._open(dict(targets))

    async def track(self) -> None:
        """Replicate the flows, tickle the clients of dead targets and repair the table, until cancelled."""
        try:
            while True:
                try:
                    await self.poll()
                except OSError as error:
                    self._log_once(
                        f"cannot track the forwarded connections, so a move may reset them: {error}"
                    )
                await asyncio.sleep(POLL_INTERVAL_S)
        finally:
            await self.hold.release()

    async def hand_over(self) -> None:
        """Stop accepting new flows, send the final list to the standbys, and close the table.

        Connection tracking entries remain until `close`, because deleting many would delay the next owner.
        """
        async with shared_lock(self._file):
            try:
                # A node whose lease has expired must stop at once, and probably reaches no standby.
                if self._targets is not None and self._tools.authority.ms_left() > 0:
                    async with asyncio.timeout(_final_list_timeout_s(self._tools)):
                        await self._open(dict.fromkeys(self._targets, 0))
                        await self._tools.flows.lists.finish(self._tools.tag, HAND_OVER_TIMEOUT_S)
            except TimeoutError:
                self._tools.log("cannot send the final list of forwarded connections in time")
            except OSError as error:
                self._tools.log(f"cannot send the final list of forwarded connections: {error}")
            await self._close_table()

    async def close(self) -> None:
        """Stop forwarding, and delete the kernel's records of the flows. Only the loop guard remains."""
        async with shared_lock(self._file):
            if (record := await self._close_table()) is not None:
                await _delete_entries(record, record.endpoints)

    async def _close_table(self) -> TableRecord | None:
        self._targets, self._stranded = None, StrandedFlows()
        self.flows, self.open_counts, self.totals = frozenset(), {}, {}
        await self._tools.flows.lists.finish(self._tools.tag, 0.0)
        if (record := await _read_record(self._file)) is not None:
            await self._write_record(msgspec.structs.replace(record, is_open=False, fingerprint=""))
            await self.hold.release()
            await self._table.replace(self._mechanism.render_loop_guard())
        return record

    async def is_intact(self) -> bool:
        """Return whether the table is open, and no other program has changed its rules."""
        async with shared_lock(self._file):
            return await self._is_intact(await _read_record(self._file))

    async def prepare(self) -> None:
        """Record that the table is due, so that an interrupted start is not taken for a change of mode."""
        async with shared_lock(self._file):
            if await _read_record(self._file) is None:
                await self._write_record(self._closed)

    async def is_other_mode_active(self) -> bool:
        """Return whether the rules are still those of another mode. HAProxy's ports must be open."""
        async with shared_lock(self._file):
            if (record := await _read_record(self._file)) is None:  # A proxy has no table.
                return self._mechanism.protocol == "tcp"
            return record.is_open and not self._is_open(record)

    async def findings(self) -> list[Finding]:
        """Report a missing program or kernel feature. Only root can query the kernel."""
        if await asyncio.to_thread(find_program, PROGRAM) is None:
            return [Finding("nft is not installed, but packet forwarding needs it", install_hint("nft"))]
        try:
            if os.geteuid() == 0:
                await self._table.check(self._mechanism.render(_TRIAL_TARGETS))
                if self._mechanism.translates:
                    await asyncio.to_thread(conntrack.list_entries, self._closed.protocol, ())
        except OSError as error:
            remedy = (
                f"use nftables 1.0 or later, and a kernel with the modules {self._mechanism.kernel_modules}"
            )
            return [Finding(f"this node cannot forward packets: {error}", remedy)]
        return []

    async def poll(self) -> None:
        """Run one iteration of `track`."""
        async with shared_lock(self._file):
            # Another instance of the kit may have closed the table.
            if self._targets is not None and self._is_open(await _read_record(self._file)):
                await self._open(self._targets)
                await self.hold.acquire(self._mechanism)
                if time.monotonic() >= self._may_list_at_s:
                    await self._publish(self._targets)
                await asyncio.to_thread(self._stranded.tickle, time.monotonic())

    async def _open(self, targets: Targets) -> None:
        record = await _read_record(self._file)
        is_open, is_intact = self._is_open(record), await self._is_intact(record)
        if is_intact and targets == self._targets:
            return
        body = await asyncio.to_thread(self._mechanism.render, targets)
        if record is not None:
            await _delete_entries(
                record, record.endpoints - self._closed.endpoints if is_open else record.endpoints
            )
        # If the change is interrupted, this record tells the next attempt that the rules are unknown.
        await self._write_record(msgspec.structs.replace(self._closed, is_open=is_open))
        if is_intact:
            await self._table.update(body)
        else:
            await self._mechanism.install(self._table, body, await self._known_flows(is_open=is_open))
            await self.hold.rearm()
        fingerprint = await self._table.fingerprint()
        await self._write_record(msgspec.structs.replace(self._closed, is_open=True, fingerprint=fingerprint))
        self._targets = targets
        if is_open and not is_intact and record is not None and record.fingerprint:
            self._tools.tell(
                f"another program changed the nftables table {self._table.name} or disabled IP forwarding; "
                "packet forwarding has been restored"
            )
        if not is_open and record is not None and record.is_open:  # The mode has changed.
            await _tickle_clients(self._tools)
        if is_open:  # A drain must count the flows that arrived before its target lost the buckets.
            await self._publish(targets)

    def _is_open(self, record: TableRecord | None) -> bool:
        """Return whether `record` describes an open table with the configured mode and protocol."""
        expected = (True, self._closed.translates, self._closed.protocol)
        return record is not None and (record.is_open, record.translates, record.protocol) == expected

    async def _is_intact(self, record: TableRecord | None) -> bool:
        if record is None or not record.fingerprint or not self._is_open(record):
            return False
        can_route = not record.translates or is_ip_forwarding_enabled()
        return can_route and record.fingerprint == await self._table.fingerprint()

    async def _known_flows(self, *, is_open: bool) -> list[Flow]:
        """Return the kernel's flows if the table is open and still exists, and otherwise the last list."""
        if is_open:
            with suppress(FileNotFoundError):
                return (await asyncio.to_thread(self._mechanism.list_flows, self._table)).open
        inherited = self.inherited()
        return await asyncio.to_thread(lambda: list(filter(self._is_configured, inherited)))

    def _is_configured(self, flow: Flow) -> bool:
        """Return whether a flow, which may be from before a change, matches the configuration."""
        return (
            flow.protocol == self._closed.protocol
            and (flow.local, flow.local_port) in self._closed.endpoints
            and bool(flow.target_port) == self._closed.translates
        )

    async def _publish(self, targets: Targets) -> None:
        self.flows, self.open_counts, self.totals = await asyncio.to_thread(self._sweep, targets)
        self._tools.flows.lists.publish(self._tools.tag, self.flows)
        if len(self.flows) == MAX_FLOWS:
            self._log_once(f"only {MAX_FLOWS} forwarded connections are replicated; a move may reset others")

    def _sweep(self, targets: Targets) -> tuple[frozenset[Flow], Counter[Target], dict[Target, int]]:
        """Evict the flows of dead targets. Return the list to replicate, the open counts and the totals."""
        started_s = time.thread_time()
        listing = self._mechanism.list_flows(self._table)
        live, dead, counts = list[Flow](), list[Flow](), Counter[Target]()
        for flow in listing.open:
            if (target := target_of(flow)) in targets:
                live.append(flow)
                counts[target] += 1
            else:
                dead.append(flow)
        self._mechanism.evict([*dead, *(flow for flow in listing.ended if target_of(flow) not in targets)])
        is_tcp = self._mechanism.protocol == "tcp"
        stranded = self._stranded.update(dead, live, time.monotonic()) if is_tcp else []
        flows = frozenset(islice(chain(live, stranded), MAX_FLOWS))
        self._may_list_at_s = time.monotonic() + (time.thread_time() - started_s) / MAX_CPU_SHARE
        return flows, counts, listing.totals

    async def _write_record(self, record: TableRecord) -> None:
        await asyncio.to_thread(replace_file, self._file, msgspec.json.encode(record))

    def _log_once(self, problem: str) -> None:
        if problem != self._last_problem:
            self._last_problem = problem
            self._tools.log(problem)


@asynccontextmanager
async def release_timeout(tools: Tools) -> AsyncIterator[None]:
    """Limit the time by which a handover, with its waits for locks, delays the release of the resource."""
    timeout_s = _final_list_timeout_s(tools) + _CLOSE_TIMEOUT_S
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError as error:
        raise TimeoutError(f"the handover did not finish within {timeout_s:.0f} s") from error


def _final_list_timeout_s(tools: Tools) -> float:
    return min(FINAL_LIST_TIMEOUT_S, max(0, tools.authority.ms_left()) / 1_000)


async def delete_table(tools: Tools, name: str) -> None:
    """Delete the table that a `Forwarder` with this name has left on this node, if any, and its flows."""
    file = _record_file(tools, name)
    if (record := await _read_record(file)) is not None:
        await tools.flows.lists.finish(tools.tag, 0.0)
        # Without the program, the table was never created.
        if await asyncio.to_thread(find_program, PROGRAM) is not None:
            await Hold(name, tools).release()
            await Table(name, tools).delete()
        await _delete_entries(record, record.endpoints)
        await _tickle_clients(tools)
        await asyncio.to_thread(file.unlink, missing_ok=True)


async def _tickle_clients(tools: Tools) -> None:
    """Make the clients in the last list notice that their connections are broken, if the address is here."""
    stranded, flows = StrandedFlows(), tools.flows.lists.latest(tools.tag)
    await asyncio.to_thread(
        stranded.update, [flow for flow in flows if flow.protocol == IPPROTO_TCP], (), 0.0
    )
    await asyncio.to_thread(stranded.tickle, 0.0)


async def _delete_entries(record: TableRecord, endpoints: Collection[tuple[bytes, int]]) -> None:
    """Delete the connection tracking entries of `endpoints`, which would outlive the rules."""
    if record.translates and endpoints:
        entries = await asyncio.to_thread(conntrack.list_entries, record.protocol, endpoints)
        await asyncio.to_thread(conntrack.delete_entries, entries)


def _record_file(tools: Tools, name: str) -> Path:
    return tools.site.runtime_dir / "haproxy" / tools.tag / f"{name}-table.json"


async def _read_record(file: Path) -> TableRecord | None:
    return (await asyncio.to_thread(read_document, StoreKind.FORWARDING_TABLE, file, TableRecord)).content
