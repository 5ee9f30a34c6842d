"""A block device that is kept the same on several nodes, in service on one.

Invariants:
- nothing is written here before it is agreed that the other nodes' copies don't count, and from then on one
  counts again only when it is whole: what a client was told is on the disk of every node that counts;
- a copy that nothing else keeps up is promoted only if it is whole as far as it says of itself;
- where the mirror is out of service no array runs, and only this node's server writes to its disk.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from agent.core.enums import Holds
from agent.core.model import Thing
from agent.system.blocking import Blocking
from recovery_kits.contract import (
    Check,
    CommandFailed,
    Finding,
    Kit,
    NotAgreed,
    Tools,
    device_itself,
    device_on_node,
)
from recovery_kits.linux.disks import Remembered, is_unsteady, note
from recovery_kits.mirror import disk, validation
from recovery_kits.mirror.control import Controls
from recovery_kits.mirror.convert.mapping import LegMapping
from recovery_kits.mirror.creation import Occupied
from recovery_kits.mirror.disk import FoundDisk
from recovery_kits.mirror.encryption import Encryption
from recovery_kits.mirror.holders import users
from recovery_kits.mirror.local_replica import OwnCopy
from recovery_kits.mirror.md.array import Array, ArrayState
from recovery_kits.mirror.md.leg import DeviceReader, Leg, read_leg
from recovery_kits.mirror.md.recognition import Refused
from recovery_kits.mirror.md.superblock import NoLeg
from recovery_kits.mirror.md.sysfs import device_size_bytes
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.operator_settings import OperatorSettings
from recovery_kits.mirror.parameters import MirrorParameters
from recovery_kits.mirror.relay.launcher import Relays
from recovery_kits.mirror.replication.link import Link, former_peers
from recovery_kits.mirror.replication.unsent import Unsent
from recovery_kits.mirror.source import HUNG_MS, Source
from recovery_kits.mirror.spec import MirrorSpec
from recovery_kits.mirror.target import Target, Unfit

_MODULES = (("md-mod",), ("raid1",), ("nbd", "nbds_max=0"))  # its devices are made as they are needed
_ANSWER_S = 5.0  # for a disk, and sysfs
_STOP_S = 3.0  # for other nodes' disks to take what md writes last


class MirrorKit(Kit[MirrorParameters]):
    """A mirror, e.g. /dev/md/dir1, with a copy on each node's disk."""

    kind = "mirror"
    brings, looks_at = ("disks",), ("files", "disks")
    summary = "a block device with a copy on every node, kept the same while it is in service on one"
    Parameters = MirrorParameters
    replicated = True
    default_check_interval_ms = 2_000

    def __init__(self, parameters: MirrorParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._place = MirrorSpec.of(parameters, tools)
        place = self._place
        self._disk = Remembered(tools.site.state_dir / "disks" / tools.tag, tools.log)
        # Apart: what hangs on the disk must not keep the array from being changed.
        self._reading = Blocking(f"the disk of {tools.tag}", limit_s=_ANSWER_S)
        changing = Blocking(f"mirror {tools.tag}", limit_s=_ANSWER_S)
        self._array = Array(place.device, place.uuid, place.leg, run=tools.run, blocking=changing)
        self._mapping = LegMapping(place, self._array, tools.run)
        self._memory = OperatorSettings(tools.site.state_dir / "mirror" / f"{tools.tag}.json")
        self._own = OwnCopy(tools.site.state_dir / "mirror" / f"{tools.tag}.copy.json", self._read, tools)
        self._encryption = encryption = Encryption(
            tools.site.state_dir / "mirror" / f"{tools.tag}.tls",
            lambda: tools.secrets(f"mirror {tools.tag}"),
            parameters.tls,
        )
        self._target = Target(
            place, self._array, tools, look=self._look, own=self._own, encryption=encryption
        )
        bound = (parameters.lag_most_bytes, parameters.lag_within_ms)
        self._relays = Relays(
            place.runtime, tools.run, encryption.credentials, bound, only_tls=lambda: encryption.only
        )
        note = tools.site.state_dir / "mirror" / f"{tools.tag}.owed.json"
        self._unsent = Unsent(note, place.runtime / ".relay", tools.log)
        self._kept_by = ""  # who had it in use when it was to be stopped last
        self._inspection: asyncio.Task[None] | None = None
        self._found: FoundDisk | None = None  # the result of the last inspection
        self._controls = Controls(
            parameters,
            place,
            self._array,
            tools=tools,
            target=self._target,
            memory=self._memory,
            encryption=encryption,
            look=self._look,
            own=self._own,
            mapping=self._mapping,
        )

    @classmethod
    def notes(cls, parameters: MirrorParameters) -> tuple[str, ...]:
        """A disk's name may be another's one day."""
        disk = str(parameters.disk)
        return (note(disk, tags=False),) if is_unsteady(disk) else ()

    @classmethod
    def touches(cls, parameters: MirrorParameters) -> tuple[Thing, ...]:
        """This node's disk and port, and the device that applications see."""
        things = [f"port {parameters.port}"]
        if parameters.name is not None:
            things.append(f"mirror /dev/md/{parameters.name}")
        return device_on_node(str(parameters.disk)), *(Thing(name, local=True) for name in things)

    async def touches_here(self) -> tuple[Thing, ...]:
        """The disk itself, whichever link leads to it."""
        return (device_itself(str(self.parameters.disk)),)

    @classmethod
    def may_lose(cls, parameters: MirrorParameters) -> str:
        """In mode async what was on its way."""
        if parameters.mode == "sync":
            return ""
        most, within_s = parameters.lag_most_bytes, parameters.lag_within_ms / 1_000
        return f"what was answered last is lost: at most {most} bytes, written within {within_s:g} s"

    async def restore(self) -> None:
        """Start the mirror from this node's copy alone; the others are attached by `attend`."""
        with self._errors("restore"):
            async with self._target.busy:  # a job that holds it may run a temporary array
                if self._mapping.is_staged:  # that array has the mirror's UUID, but zeros as its data
                    await self._mapping.apply(None)
                state = await self._array.state()
                if state is not None and state.is_started and not state.is_read_only:
                    return
                await self._load_modules()
                await self._target.end()
                await self._disconnect()
                await self._promote()

    async def remove(self) -> None:
        """Stop the mirror. Other nodes' disks that don't answer are let go of: nobody writes any more."""
        with self._errors("remove"):
            await self._stop(_STOP_S)
            await self._drain()

    async def force_remove(self) -> None:
        """The same, without waiting for the other nodes' disks."""
        with self._errors("force-remove"):
            await self._stop(0)

    async def quick_check(self) -> Check:
        """It runs, and this node's disk takes part and answers; nothing is read but what the kernel says."""
        try:
            state = await self._array.state()
        except OSError as trouble:
            return Check.unknown(f"the kernel doesn't answer: {trouble}")
        if state is None or not state.is_started or self._mapping.is_staged:
            self._inspect_disk_once()
            return Check.failed(f"{self._place.device} doesn't run")
        if state.is_read_only:
            return Check.failed(f"{self._place.device} is read-only")
        if why := self._local_trouble(state):
            return Check.failed(why)
        source = self._controls.source
        doubt = "" if source is None else source.disk_slow or source.targets_slow or source.differ
        return Check.unknown(doubt) if doubt else Check.ok()

    async def recover(self) -> None:
        """Start it again; with a disk that failed there is nothing to repair here."""
        with self._errors("recover"):
            state = await self._array.state()
        if state is not None and state.is_started and (why := self._local_trouble(state)):
            raise self.error("recover", f"{why}: another node's copy must take over")
        await self.remove()
        await self.restore()

    async def attend(self) -> None:
        """Keep the other nodes' copies whole."""
        self._array.disk = self._place.leg  # the kit that this one replaces may have mapped the disk
        await self._memory.load(self.tools.log)
        await self._own.load()
        with self._errors("attend"):
            await self._encryption.look()
        if not self._encryption.only:
            self.tools.log(f"it is copied without encryption: kage mirror encrypt {self.tools.tag}")
        with self._errors("attend"):
            await self._unsent.load((await self._local_leg()).superblock.device_uuid)
        source = Source(
            self._place,
            self._array,
            self.tools,
            memory=self._memory,
            own=self._own,
            read_local=self._local_leg,
            resync_limit=self.parameters.resync_limit,
            chunk_kib=self.parameters.bitmap_chunk_kib,
            relays=self._relays,
            unsent=self._unsent,
        )
        self._controls.source = source
        with self._errors("attend"):
            await source.attend()

    async def stand_by(self) -> None:
        """Serve this node's copy to the node where the mirror is in service."""
        self._controls.source = None
        self._cancel_inspection()  # the target reads the disk itself
        with self._errors("stand-by"):
            await self._unsent.load()
        self._target.undrained = self._unsent.undrained
        await self._target.stand_by()

    async def withdraw(self) -> None:
        """Let go of the disk and the port; the data stays as it is."""
        self._cancel_inspection()
        with self._errors("withdraw"):
            await self._target.withdraw()
            async with self._target.busy:  # a conversion may be using the staging mapping
                if self._mapping.is_staged or await self._array.state() is None:
                    await self._mapping.apply(None)

    def details(self) -> Mapping[str, Any]:
        """See agent.api.reports.mirrors.MirrorDetails."""
        source, found = self._controls.source, self._found
        return {
            "role": "source" if source is not None else "target" if self._target.serving else "none",
            "mode": self.parameters.mode,
            "encrypted": self._encryption.only,
            "size_bytes": source.state.size_bytes if source is not None and source.state else None,
            "resync_limit_bytes_per_s": source.resync_limit if source is not None else None,
            "bitmap": source.bitmap_details() if source is not None else None,
            "legs": source.details() if source is not None else [],
            "disk": {
                "path": self._place.disk,
                "size_bytes": self._leg_bytes(),
                "converted": self._place.leg != self._place.disk if found is None else found.is_converted,
                "filesystem": found.filesystem.type if found is not None and found.filesystem else "",
                **self._disk_details(),
            },
            "outdated_server": self._target.has_outdated_server,
            "job": self._controls.jobs.details(),
        }

    async def control(self, verb: str, arguments: Mapping[str, str]) -> str:
        """See `Controls`."""
        with self._errors(verb):
            return await self._controls.do(verb, arguments)

    async def validate(self) -> list[Finding]:
        """Programs, modules, the disk and who else uses it, the port, mdadm's own assembling."""
        chunk_kib = self.parameters.bitmap_chunk_kib
        return await validation.findings(self._place, self.tools, self._look, chunk_kib=chunk_kib)

    def _inspect_disk_once(self) -> None:
        """Start to inspect the disk, so that its content is also known on a node that does not stand by.

        A node does not stand by while a part of the hierarchy, such as a route, is already active there.
        """
        if self._inspection is None and self._own.holds is Holds.UNKNOWN:
            self._inspection = asyncio.create_task(self._inspect_disk(), name=f"inspect {self.tools.tag}")

    async def _inspect_disk(self) -> None:
        try:
            await self._target.inspect()
        except (OSError, CommandFailed) as error:
            self.tools.log(f"{self._place.disk} could not be inspected: {error}")

    def _cancel_inspection(self) -> None:
        if self._inspection is not None:
            self._inspection.cancel()
            self._inspection = None

    async def _promote(self) -> None:
        """Read-only at first: md writes nothing then, so what fails before it is agreed has cost nothing.

        An owner may have gone on without its own disk. That copy must not become the only one that counts.
        """
        if (counted := self.tools.replicas.in_sync()) and self.tools.node not in counted:
            why = f"{self._place.disk} lacks writes that {', '.join(counted)} may have"
            raise self.error("restore", f"{why}: another node's copy must take over")
        state = await self._array.state()
        if state is None or not state.is_started:
            found = await self._look()
            if found.holds is not disk.DiskContent.LEG:
                why = found.why or f"{self._place.disk} is blank"
                raise self.error("restore", f"{why}: see `kage mirror create {self.tools.tag}`")
            await self._mapping.apply(found.layout)
            await self._array.assemble(read_only=True)
        await self.tools.replicas.agree({self.tools.node})
        await self._owe()
        await self._array.read_write()

    async def _owe(self) -> None:
        """What other targets got from the source before this one may differ from what this one got."""
        if self._place.mode == "async" and len(self._place.peers) > 1:
            await self._unsent.load((await self._local_leg()).superblock.device_uuid)
            await self._unsent.everything(*self._place.peers)

    async def _load_modules(self) -> None:
        for name, *parameters in _MODULES:
            await self.tools.run("modprobe", name, *parameters)

    async def _stop(self, patience_s: float) -> None:
        state, self._kept_by = await self._array.state(), ""
        if state is not None:
            if using := users(state.name):
                self._kept_by = f"{self._place.device} is in use: {', '.join(using)}"
                raise self.error("remove", self._kept_by)
            stopping = asyncio.ensure_future(self._array.stop())
            try:
                if patience_s:
                    await asyncio.wait({stopping}, timeout=patience_s)
                if not stopping.done():
                    await self._disconnect()
                await stopping
            finally:
                stopping.cancel()
        self._controls.source = None
        await self._disconnect()

    async def _drain(self) -> None:
        """Nothing is lost by a clean end: a copy that can't be completed doesn't count any more."""
        await self._unsent.load()
        behind = {node for node in self._place.peers if not await self._unsent.drained(node)}
        counted = set(self.tools.replicas.in_sync())
        if lacking := sorted(behind & counted):
            self.tools.log(f"{', '.join(lacking)} didn't get what was written last: the copy isn't in sync")
            await self.tools.replicas.agree(counted - behind)
        if behind:
            await self._unsent.everything(*behind)

    async def _disconnect(self) -> None:
        """Let go of every other node's disk."""
        nodes = (*self._place.peers, *former_peers(self._place))
        await asyncio.gather(*(Link(self._place, node, self._relays).disconnect() for node in nodes))

    def _local_trouble(self, state: ArrayState) -> str:
        """Why this node's disk isn't a copy any more, or ""."""
        path, member = self._place.disk, state.member(self._place.disk_name)
        if member is None or member.faulty:
            return f"{path} has failed, md continues without it"
        if member.bad_blocks:
            return f"{path} couldn't be written in places"
        source = self._controls.source
        if source is not None and source.disk_stalled_ms >= HUNG_MS:
            return f"{path} has answered nothing for {source.disk_stalled_ms / 1_000:.0f} s"
        return ""

    def _disk_details(self) -> dict[str, Any]:
        if self._kept_by:
            why = f"{self._kept_by}; stop that, then: kage recover {self.tools.tag}"
            return {"state": "in use", "why": why}
        source = self._controls.source
        if source is not None:
            why = self._local_trouble(source.state) if source.state is not None else ""
            slow = "" if why else source.disk_slow
            return {"state": "failed" if why else "slow" if slow else "ok", "why": why or slow}
        holds = self._own.holds
        state = {Holds.WHOLE: "ok", Holds.UNKNOWN: ""}.get(holds, holds.value)
        if self._own.unrecognised:
            state = disk.DiskContent.UNRECOGNISED.value
        return {"state": state, "why": self._target.why, "percent": self._own.percent}

    def _leg_bytes(self) -> int | None:
        try:
            return device_size_bytes(Path(self._place.leg))
        except OSError:
            return None

    async def _read(self, offset: int, length: int) -> bytes:
        """Read this node's leg, through the mapping if the disk is converted."""
        return await DeviceReader(Path(self._place.leg), self._reading)(offset, length)

    async def _look(self) -> FoundDisk:
        place = self._place
        read_disk = DeviceReader(Path(place.disk), self._reading)
        found = await disk.inspect_disk(place.disk, place.uuid, read_disk, self.tools.run)
        if found.holds is disk.DiskContent.LEG:
            await self._disk.keep(place.disk)
        elif why := await self._disk.why_not(place.disk, tags=False):
            found = FoundDisk(disk.DiskContent.FOREIGN, why)
        self._own.found(found)
        self._found = found
        return found

    async def _local_leg(self) -> Leg:
        """Raises OSError, TimeoutError among them, and Refused."""
        found = await read_leg(self._read)
        if isinstance(found, NoLeg):
            raise Refused(f"this node's own disk: {found.why}")
        if found.superblock.array_uuid != self._place.uuid:
            raise Refused("this node's own disk is a leg of another array")
        return found

    @contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        """What the parts raise, as a KitError."""
        try:
            yield
        except NotAgreed as refusal:
            raise self.error(
                action, f"no majority confirmed that only this copy is in sync: {refusal}"
            ) from refusal
        except (OSError, CommandFailed, NbdError, Refused, Occupied, Unfit) as trouble:
            raise self.error(action, str(trouble)) from trouble
