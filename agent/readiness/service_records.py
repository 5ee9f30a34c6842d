"""Records when this node last served each hierarchy's clients, and whether it failed its last trial.

Every start of a hierarchy is a trial of its owner. The owner passes once the client paths that have worked
before answer again, and fails if one of them is found to have failed first.

Invariants:
- A trial can fail only in a term that began during this run of the agent, and only for `TRIAL_S`.
- A failed trial stays on record until the node passes a trial or an operator clears it.
- A failed trial is only a readiness problem, so it never prevents a failover.
- A term in which the hierarchy's units have listened at none of its addresses does not count as service.
- A node claims that it has never served a hierarchy only if its record covers all of the hierarchy's terms.
"""

import asyncio
import math
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from agent.api.reports.readiness_checks import CheckId
from agent.api.reports.service_view import TRIAL, ServiceView
from agent.comm.rpc import Method, PeerRpc, json_of
from agent.core.effects import Notice
from agent.core.enums import PeerStanding
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.node import Node
from agent.core.text.phrases import Phrase
from agent.i18n import in_english
from agent.readiness.comparison.packages import DATABASES
from agent.readiness.records import Shortfall
from agent.runtime.record_file import DISK_TIMEOUT_S, RecordFile, emit_to
from agent.storage.stores import StoreKind
from agent.system.blocking import DiskRunner

FILE_NAME = "service-records.json"
REFRESH_INTERVAL_S = 300.0  # The interval at which the time of a continuing service is stored.
TRIAL_S = 600.0  # A later failure is not blamed on the move, even if no standby could probe until then.
MAX_LISTED_FILES = 5
MAX_PROBES = 256  # The oldest evidence is dropped, because addresses and ports change.

# The request is the name of a hierarchy, and the response is whether a failed trial was on record.
CLEAR_TRIAL = Method("clear-trial", json_of(str), json_of(bool), 2.0)

Probe = tuple[NodeId, Tag, str, int]  # The probing node, and the resource, host and port that it probes.


class ServiceRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The stored evidence of this node for one hierarchy."""

    since_time: float | None = None  # See `ServiceView`.
    term: int = 0  # The latest term that the record covers.
    served_time: float | None = None
    was_serving: bool = False  # See `ServiceView`.
    kernel: str = ""  # The kernel's release at `served_time`.
    config_digest: str = ""  # The configuration at `served_time`.
    passed_term: int = 0  # The latest term in which this node passed its trial.
    failure: Phrase | None = None  # The description of a failed trial.
    reached_by: tuple[Probe, ...] = ()  # The probes that have succeeded while this node was the owner.


class ServiceRecords:
    """Stores the results of this node's trials, and finds what has changed since it served clients."""

    def __init__(
        self,
        node: Node,
        rpc: PeerRpc,
        *,
        state_dir: Path,
        config_digest: Callable[[], str],
        on_cleared: Callable[[HierarchyId], None],
        emit: Callable[[Notice], None] = lambda _notice: None,
    ) -> None:
        self._node, self._rpc, self._config_digest, self._on_cleared = node, rpc, config_digest, on_cleared
        self._file = RecordFile(
            state_dir / FILE_NAME,
            dict[HierarchyId, ServiceRecord],
            store=StoreKind.SERVICE_RECORDS,
            merge=self._merge_stored,
            emit=emit_to(emit),
        )
        self._first_terms = dict[HierarchyId, int]()  # The terms at the start of this run of the agent.
        # The fields that this run has set, which take precedence over a file that is read late.
        self._updated_fields = dict[HierarchyId, set[str]]()
        self._owned_at_start = set[HierarchyId]()
        self.has_first_service = asyncio.Event()  # Set while a hierarchy's first service awaits `save`.
        self._records, self._disk = dict[HierarchyId, ServiceRecord](), DiskRunner(DISK_TIMEOUT_S)
        self._serving = frozenset[HierarchyId]()
        self._answering = frozenset[HierarchyId]()
        # The record before the current term, until the units are known to listen for clients in that term.
        self._before_term = dict[HierarchyId, ServiceRecord]()
        self._missed_terms = dict[HierarchyId, int]()  # The term in which the units miss every address.
        self._relied_on, self._views = dict[HierarchyId, list[str]](), dict[HierarchyId, ServiceView]()
        # The latest term in which each hierarchy has run here, and the monotonic time of its start.
        self._starts = dict[HierarchyId, tuple[int, float]]()
        self._refresh_at_s = 0.0
        self.previous_run_end: float | None = None  # The Unix time at which the previous agent ended.
        rpc.register(CLEAR_TRIAL, self._handle_clear_request)

    async def load(self) -> None:
        """Restore the records of the agent's previous run. Call this before the core's first step."""
        for name in self._node.context.machines:
            self._first_terms[name] = self._term(name)
            if self._node.context.authority.register(name).owner == self._node.state.me:
                self._owned_at_start.add(name)
            self._records[name] = self._mark_gap(name, ServiceRecord())
            self._starts[name] = (self._term(name), -math.inf)
        await self._file.load()

    def _mark_gap(self, name: HierarchyId, record: ServiceRecord) -> ServiceRecord:
        """Limit the claims of a record that may lack a service, because of a crash or an earlier release."""
        may_be_unsaved = name in self._owned_at_start and record.served_time is None
        has_gap = self._first_terms[name] > record.term or may_be_unsaved
        return replace(record, since_time=time.time()) if has_gap else record

    def _merge_stored(self, stored: dict[HierarchyId, ServiceRecord]) -> None:
        for name in self._first_terms.keys() & stored.keys():
            current = self._record(name)
            changes = {field: getattr(current, field) for field in self._updated_fields.get(name, ())}
            probes = dict.fromkeys((*stored[name].reached_by, *current.reached_by))
            changes["reached_by"] = tuple(probes)[-MAX_PROBES:]
            self._records[name] = replace(self._mark_gap(name, self._end_service(stored[name])), **changes)

    def _end_service(self, record: ServiceRecord) -> ServiceRecord:
        """Extend a service that the previous agent did not see end to the last moment of that agent."""
        if not record.was_serving or record.served_time is None:
            return record
        return replace(
            record, served_time=max(record.served_time, self.previous_run_end or 0), was_serving=False
        )

    async def save(self) -> None:
        """Bring the records up to date, and write them if they have changed. A failure is retried later."""
        self.has_first_service.clear()
        names = self._node.context.machines
        tables = (self._records, self._relied_on, self._views, self._starts, self._updated_fields)
        for table in (*tables, self._before_term, self._missed_terms):
            for name in table.keys() - names.keys():
                del table[name]
        for name in names:
            if name not in self._records or self._records[name].term != self._term(name):
                self._update(name, term=self._term(name))
        if time.monotonic() >= self._refresh_at_s:
            self._refresh_at_s = time.monotonic() + REFRESH_INTERVAL_S
            self._stamp(self._serving)
        await self._file.save(self._records)

    def begin_trial(self, name: HierarchyId) -> float:
        """Begin the trial of the current term unless it has begun, and return its monotonic start time."""
        if name not in self._starts or self._starts[name][0] != self._term(name):
            self._starts[name] = (self._term(name), time.monotonic())
            if self._file.is_read:
                self._before_term[name] = self._record(name)
        return self._starts[name][1]

    def record_failure(self, name: HierarchyId, failure: Phrase) -> None:
        """Record that a client path to this owner has failed, unless the owner's trial is over."""
        if self.is_on_trial(name):
            self._update(name, failure=failure)

    def is_on_trial(self, name: HierarchyId) -> bool:
        """Return whether this node, which runs a hierarchy, has neither passed nor outlasted its trial."""
        return not self.has_passed(name) and time.monotonic() < self.begin_trial(name) + TRIAL_S

    def record_success(self, name: HierarchyId, probe: Probe) -> None:
        """Record that a probe has reached a hierarchy on this node."""
        if not self.has_reached(name, probe):
            self._update(name, reached_by=(*self._record(name).reached_by, probe)[-MAX_PROBES:])

    def has_reached(self, name: HierarchyId, probe: Probe) -> bool:
        """Return whether a probe has ever reached a hierarchy on this node."""
        return probe in self._record(name).reached_by

    def record_service(self, answering: Mapping[HierarchyId, bool]) -> None:
        """Replace the hierarchies that answer on this node, each with whether all of its paths are tested."""
        for name, is_complete in answering.items():
            if is_complete and not self.has_passed(name):
                self._update(name, passed_term=self._term(name), failure=None)
        self._answering = frozenset(answering)
        self._update_serving()

    def record_listening(self, name: HierarchyId, *, is_listening: bool) -> None:
        """Record whether a hierarchy's units on this node listen at any of its addresses.

        Without a probe, a start counts as service. It is withdrawn if the units have not listened since.
        """
        self.begin_trial(name)
        if is_listening:
            self._before_term.pop(name, None)
            self._missed_terms.pop(name, None)
        else:
            self._missed_terms[name] = self._term(name)
        self._update_serving()
        if (before := self._before_term.get(name)) is not None:
            self._update(
                name,
                served_time=before.served_time,
                was_serving=False,
                kernel=before.kernel,
                config_digest=before.config_digest,
            )

    def _update_serving(self) -> None:
        """Record the time for each hierarchy that has started or stopped serving clients."""
        serving = frozenset(
            name
            for name in self._answering & self._node.context.machines.keys()
            if self._record(name).failure is None and self._missed_terms.get(name) != self._term(name)
        )
        changed, self._serving = serving ^ self._serving, serving
        self._stamp(changed)

    def has_passed(self, name: HierarchyId) -> bool:
        """Return whether this node has passed its trial in the hierarchy's current term."""
        return self._record(name).passed_term == self._term(name)

    def shortfalls(self, name: HierarchyId) -> list[Shortfall]:
        """Return the readiness problem for a failed trial, if one is on record."""
        machine = self._node.context.machines.get(name)
        if machine is None or (failure := self._record(name).failure) is None:
            return []
        remedy = (
            f"repair the cause, such as a firewall, and then repeat the trial with `kage switchover {name} "
            f"--node {self._node.state.me}`, or clear it with `kage recover {machine.spec.resources[-1].tag}`"
        )
        return [Shortfall(TRIAL, in_english(failure), remedy, failure, check=CheckId.TRIAL.value)]

    async def clear_everywhere(self, name: HierarchyId) -> list[NodeId]:
        """Clear the failed trials of a hierarchy on all reachable nodes, and return those that had one."""
        state = self._node.state
        peers = [node for node, peer in state.peers.items() if peer.standing is PeerStanding.ALIVE]
        cleared, _ = await self._rpc.call_all(peers, CLEAR_TRIAL, name)
        cleared[state.me] = await self._handle_clear_request(name)
        return sorted(node for node in cleared if cleared[node])

    def rely_on(self, name: HierarchyId, paths: Iterable[str]) -> None:
        """Replace the files and programs that a hierarchy is known to rely on."""
        self._relied_on[name] = sorted(set(paths))

    def view(self, name: HierarchyId) -> ServiceView:
        """Return the record of a hierarchy, with the changes that `find_changes` last found."""
        record, found = self._record(name), self._views.get(name)
        if found is not None and found.served_time == record.served_time:
            return replace(found, was_serving=record.was_serving)
        return ServiceView(
            served_time=record.served_time, since_time=record.since_time, was_serving=record.was_serving
        )

    async def find_changes(self, name: HierarchyId) -> ServiceView:
        """Determine what has changed on this node since it last served a hierarchy, and return the view."""
        record, paths = self._record(name), self._relied_on.get(name, [])
        if (since := record.served_time) is None:
            return self.view(name)
        with suppress(OSError):  # The readiness check reports a disk that does not respond.
            files, databases = await self._disk.run(
                lambda: (list(_changed_files(paths, since)), list(_changed_files(DATABASES, since)))
            )
            changes = {
                "kernel": record.kernel != os.uname().release,
                "packages": bool(databases),
                "configuration": record.config_digest != self._config_digest(),
                "files": bool(files),
            }
            self._views[name] = ServiceView(
                served_time=since,
                since_time=record.since_time,
                changes=[change for change in changes if changes[change]],
                changed_files=files[:MAX_LISTED_FILES],
            )
        return self.view(name)

    async def _handle_clear_request(self, name: str) -> bool:
        hierarchy = HierarchyId(name)
        if self._record(hierarchy).failure is None:
            if hierarchy in self._records and not self._file.is_read:
                self._update(hierarchy, failure=None)  # The file may have a failure.
            return False
        self._update(hierarchy, failure=None)
        self._on_cleared(hierarchy)
        return True

    def _stamp(self, names: Collection[HierarchyId]) -> None:
        """Record that this node has served the hierarchies `names` until now."""
        for name in self._node.context.machines.keys() & names:
            if self._record(name).served_time is None:
                self.has_first_service.set()
            self._update(
                name,
                served_time=time.time(),
                was_serving=name in self._serving,
                kernel=os.uname().release,
                config_digest=self._config_digest(),
            )

    def _record(self, name: HierarchyId) -> ServiceRecord:
        return self._records.get(name) or ServiceRecord()

    def _update(self, name: HierarchyId, **changes: object) -> None:
        self._records[name] = replace(self._record(name), **changes)
        self._updated_fields.setdefault(name, set()).update(changes)

    def _term(self, name: HierarchyId) -> int:
        return self._node.context.authority.register(name).term


def _changed_files(paths: Iterable[str], since: float) -> Iterator[str]:
    """Yield those of `paths` that were written or replaced after the Unix time `since`."""
    for path in paths:
        with suppress(OSError):  # The comparison with the owner reports a missing file.
            # A package manager backdates the modification time, and a query of rpm touches an empty file.
            if (status := Path(path).stat()).st_ctime > since and status.st_size:
                yield path
