"""Warns before a protected filesystem or a system disk runs out of space or inodes.

Each node measures what it has mounted, and exchanges the records with the other voters. Every voter therefore
has the last measurement of a filesystem, also while no node has mounted it.

Invariants:
- The warning changes no health state, and the core never learns of it.
- An episode has one event at its start and one at its end. Its state is stored and travels with the record,
  so neither a restart nor a move repeats an event.
- A filesystem with several mount points on one node is measured and shown once.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec.structs import replace

from agent.api.reports.filesystem_view import FilesystemView
from agent.comm.rpc import Method, json_of
from agent.core.effects import Kind
from agent.core.ids import HierarchyId, Tag
from agent.health.space.gauge import Gauge
from agent.health.space.records import SpaceRecord, describe, judge, to_view
from agent.runtime.context import ServiceContext
from agent.storage.document_file import DocumentFile
from agent.storage.stores import StoreKind
from agent.system.files.free_space import Space
from recovery_kits.contract import Kit, ProvidesStorage
from recovery_kits.filesystem.mounts import Mount, top_mount

FILE = "low-space.json"  # Relative to the state directory.
EXCHANGE = Method("free-space", json_of(list[SpaceRecord]), json_of(list[SpaceRecord]), 2.0)
INTERVAL_S = 30.0
POLL_INTERVAL_S = 5.0  # A filesystem that has come into service is measured within this time.
MAX_AGE_S = 3 * INTERVAL_S  # An older measurement is shown with its time.
DISK_TIMEOUT_S = 2.0

_log = logging.getLogger(__name__)


class _Target(NamedTuple):
    """A directory whose filesystem is to be measured."""

    key: str
    hierarchy: str
    mount: Mount


class SpaceMonitor:
    """The measurements of the whole cluster, and the task that contributes those of this node."""

    def __init__(
        self, context: ServiceContext, gauge: Gauge, kits: Callable[[], Mapping[Tag, Kit[Any]]]
    ) -> None:
        self._context = context
        self._gauge = gauge
        self._kits = kits
        self._records = dict[str, SpaceRecord]()
        self._updated_at = dict[str, float]()  # The monotonic time at which each record arrived.
        self._stored_keys = set[str]()
        self._file = DocumentFile(
            StoreKind.LOW_SPACE,
            context.state_dir / FILE,
            list[SpaceRecord],
            merge=self._adopt_stored,
            snapshot=self._list_episodes,
            timeout_s=DISK_TIMEOUT_S,
            emit=context.emit,
        )
        context.rpc.register(EXCHANGE, self._handle_exchange)

    def views(self) -> list[FilesystemView]:
        """Return the last measurement of each filesystem, with the protected ones first."""
        now = self._context.clock.monotonic()
        return [
            to_view(record, is_current=now - self._updated_at[record.key] < MAX_AGE_S)
            for record in sorted(self._list_shown(), key=_display_order)
        ]

    async def run(self) -> None:
        """Measure this node's filesystems until cancelled."""
        measured: set[Tag] | None = None
        due_at = 0.0
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            in_service = set(self._list_in_service())
            if in_service == measured and self._context.clock.monotonic() < due_at:
                continue
            due_at = self._context.clock.monotonic() + INTERVAL_S
            if in_service or self._gauge.system_paths:
                if in_service != measured:  # An earlier run or another node may have begun an episode.
                    await self._file.load()
                    await self._exchange()
                await self._measure()
                await self._exchange()
            measured = in_service
            self._forget_deleted()
            self._update_conditions()
            await self._save()

    def _list_roots(self) -> dict[Tag, str]:
        kits = self._kits().items()
        return {tag: str(kit.storage().root) for tag, kit in kits if isinstance(kit, ProvidesStorage)}

    def _list_in_service(self) -> dict[Tag, HierarchyId]:
        """Return the resources that provide a filesystem on this node now, each with its hierarchy."""
        roots = self._list_roots()
        resources = self._context.cluster.resources_in_service() if roots else {}
        return {tag: spec.name for tag, spec in resources.items() if tag in roots}

    async def _find_targets(self) -> list[_Target]:
        """Return the mounted directories. Of those on one filesystem, the first one represents it."""
        mounts = await self._gauge.list_mounts()
        roots = self._list_roots()
        protected = [
            _Target(tag, name, mount)
            for tag, name in self._list_in_service().items()
            if (mount := top_mount(mounts, roots[tag])) is not None
        ]
        system = list[_Target]()
        for path in self._gauge.system_paths:
            with suppress(OSError):  # The last measurement of a hung disk stays.
                if (mount := await self._gauge.locate(path, mounts, roots.values())) is not None:
                    system.append(_Target(f"{self._context.me}:{path}", "", mount))
        return [*system, *sorted(protected, key=lambda target: (len(target.mount.root), target.key))]

    async def _measure(self) -> None:
        try:
            targets = await self._find_targets()
        except (OSError, ValueError) as error:
            _log.debug("Cannot read the mount table: %s", error)
            return
        by_device = dict[str, list[_Target]]()
        for target in sorted(targets, key=lambda target: target.mount.read_only):
            by_device.setdefault(target.mount.device_number, []).append(target)
        for group in by_device.values():
            if group[0].mount.read_only:  # An image is always full, and nothing can be deleted from it.
                self._record(group, None)
            elif (space := await self._measure_target(group[0])) is not None:
                self._record(group, space if space.size_bytes else None)

    async def _measure_target(self, target: _Target) -> Space | None:
        point = target.mount.mount_point
        if not target.hierarchy:
            return await self._gauge.measure_system(point)
        cluster = self._context.cluster
        return await self._gauge.measure_protected(
            point, lambda: target.key in cluster.resources_in_service()
        )

    def _record(self, group: Sequence[_Target], space: Space | None) -> None:
        """Record a measurement for all directories on one filesystem, and announce a change of episode."""
        context = self._context
        first, *others = group
        earlier = [self._records[target.key] for target in group if target.key in self._records]
        measurement = SpaceRecord(
            key=first.key,
            revision=max((previous.revision for previous in earlier), default=0) + 1,
            node=context.me,
            hierarchy=first.hierarchy,
            path=first.mount.mount_point,
            time=context.clock.time(),
            space=space,
        )
        record = judge(measurement, earlier)
        copies = (replace(record, key=other.key, hierarchy=other.hierarchy, space=None) for other in others)
        self._merge([record, *copies])
        if bool(record.rounds_left) != any(previous.rounds_left for previous in earlier):
            self._set_condition(record, announce=record.is_low)
            if not record.is_low:
                context.conditions.clear(Kind.SPACE_LOW, record.path, describe(record))

    def _set_condition(self, record: SpaceRecord, *, announce: bool) -> None:
        hierarchy = HierarchyId(record.hierarchy) if record.hierarchy else None
        self._context.conditions.set(
            Kind.SPACE_LOW, record.path, describe(record), hierarchy=hierarchy, announce=announce
        )

    def _update_conditions(self) -> None:
        """Keep a condition for each low filesystem that this node was the last to measure."""
        low = [record for record in self._list_shown() if record.is_low and record.node == self._context.me]
        self._context.conditions.retain(Kind.SPACE_LOW, {record.path for record in low})
        for record in low:
            self._set_condition(record, announce=False)

    def _list_shown(self) -> list[SpaceRecord]:
        """Return the records that have a measurement."""
        return [record for record in self._records.values() if record.space is not None]

    def _merge(self, records: Iterable[SpaceRecord], *, is_fresh: bool = True) -> None:
        now = self._context.clock.monotonic()
        for record in records:
            known = self._records.get(record.key)
            if (
                known is not None
                and record.node == known.node == self._context.me
                and record.time < known.time
            ):
                # An earlier run of this agent has counted further, but its measurement is the older one.
                self._records[record.key] = replace(known, revision=max(known.revision, record.revision))
            elif known is None or (record.revision, record.time) > (known.revision, known.time):
                self._records[record.key] = record
                # A record that is seen for the first time may be of any age.
                is_recent = known is not None or self._context.clock.time() - record.time < MAX_AGE_S
                self._updated_at[record.key] = now if is_fresh and is_recent else -math.inf

    def _forget_deleted(self) -> None:
        """Drop the records of the resources and the nodes that are no longer configured."""
        cluster = self._context.config.cluster
        resources = {(spec.name, resource.tag) for spec in cluster.hierarchies for resource in spec.resources}
        for key, record in list(self._records.items()):
            if not (
                (record.hierarchy, key) in resources if record.hierarchy else record.node in cluster.nodes
            ):
                del self._records[key]
                del self._updated_at[key]

    async def _exchange(self) -> None:
        peers = self._context.cluster.alive_peers()
        # A peer that does not respond receives the records in the next round.
        replies, _ = await self._context.rpc.call_all(peers, EXCHANGE, list(self._records.values()))
        for records in replies.values():
            self._merge(records)

    async def _handle_exchange(self, records: list[SpaceRecord]) -> list[SpaceRecord]:
        """Adopt a peer's records, and return those that it lacks."""
        self._merge(records)
        self._forget_deleted()
        self._update_conditions()
        received = set(records)
        return [record for record in self._records.values() if record not in received]

    def _list_episodes(self) -> list[SpaceRecord]:
        return [record for record in self._records.values() if record.rounds_left]

    def _adopt_stored(self, records: list[SpaceRecord]) -> None:
        self._stored_keys = {record.key for record in records}
        self._merge(records, is_fresh=False)

    async def _save(self) -> None:
        """Store the episodes if one has begun or ended."""
        keys = {record.key for record in self._list_episodes()}
        if keys != self._stored_keys:
            with suppress(OSError):  # The disk may be the full one. The peers have the records as well.
                await self._file.save()
                self._stored_keys = keys


def _display_order(record: SpaceRecord) -> tuple[bool, str, str]:
    return not record.hierarchy, record.hierarchy or record.node, record.path
