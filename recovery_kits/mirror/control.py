"""What an operator may ask of a mirror on one node.

Keeps: what lasts longer than an operator waits is a job, and the answer says that it has begun; so is what a
slow disk takes to tell what it holds. Whether a copy may be destroyed isn't judged here: the core has done
that before it asks (`agent.core.policy.replica_rules`); what it couldn't know of is left alone. A disk that
has taken the right one's name is never written to, whatever an operator says.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from agent.core import enums
from recovery_kits.contract import KitError, Tools
from recovery_kits.linux.disks import Remembered
from recovery_kits.mirror import creation
from recovery_kits.mirror.bitmap_rebuild import BitmapRebuild
from recovery_kits.mirror.chunk_check import chunk_findings
from recovery_kits.mirror.convert.conversion import Conversion, Plan, Request
from recovery_kits.mirror.convert.layout import Layout
from recovery_kits.mirror.convert.mapping import LegMapping
from recovery_kits.mirror.creation import FILESYSTEMS, require_blank, require_unused
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.encryption import Encryption
from recovery_kits.mirror.job import Jobs, Tell
from recovery_kits.mirror.local_replica import OwnCopy
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.sysfs import FROZEN
from recovery_kits.mirror.operator_settings import OperatorSettings
from recovery_kits.mirror.parameters import MirrorParameters
from recovery_kits.mirror.replication.leg_controller import LegController
from recovery_kits.mirror.replication.leg_policy import Member
from recovery_kits.mirror.resize import Growth, Sizes
from recovery_kits.mirror.source import Source
from recovery_kits.mirror.spec import MirrorSpec
from recovery_kits.mirror.target import Target
from recovery_kits.mirror.validation import assembly_findings

_LOOK_S = 1.0
_SOON_S = 2.0  # for a disk to tell what it holds, while an operator waits for the answer
Arguments = Mapping[str, str]
T = TypeVar("T")


class Controls:
    """The verbs. `source` is the mirror where it is in service here, else None."""

    def __init__(
        self,
        parameters: MirrorParameters,
        place: MirrorSpec,
        array: Array,
        *,
        tools: Tools,
        target: Target,
        memory: OperatorSettings,
        encryption: Encryption,
        look: Callable[[], Awaitable[FoundDisk]],
        own: OwnCopy,
        mapping: LegMapping,
    ) -> None:
        self._parameters, self._place, self._array, self._tools = parameters, place, array, tools
        self._target, self._memory, self._look, self._own = target, memory, look, own
        self._encryption, self._mapping = encryption, mapping
        self._conversion = Conversion(place, array, mapping, tools)
        self._right_disk = Remembered(tools.site.state_dir / "disks" / tools.tag, tools.log)
        self.source: Source | None = None
        self.jobs = Jobs(tools.log)
        self._verbs: Mapping[str, Callable[[Arguments], Awaitable[str]]] = {
            "create": self._create,
            "wipe": self._wipe,
            "pause": self._pause,
            "resume": self._resume,
            "resync": self._resync,
            "full-resync": self._full_resync,
            "verify": self._verify,
            "grow": self._grow,
            "rebuild-bitmap": self._rebuild_bitmap,
            "throttle": self._throttle,
            "encrypt": self._encrypt,
            "convert": self._convert,
            "unconvert": self._unconvert,
        }

    async def do(self, verb: str, arguments: Arguments) -> str:
        """Do it and say what was done; raises KitError, and what the parts raise."""
        if verb not in self._verbs:
            raise self._refusal(verb, f"a mirror knows {', '.join(self._verbs)}")
        return await self._verbs[verb](arguments)

    async def _create(self, arguments: Arguments) -> str:
        filesystem, overwrite = arguments.get("mkfs"), arguments.get("overwrite") == "yes"
        if filesystem is not None and filesystem not in FILESYSTEMS:
            raise self._refusal("create", f"mkfs makes {' or '.join(FILESYSTEMS)}, not {filesystem}")
        if not self._place.peers:
            raise self._refusal("create", "a mirror needs another node: name two in `nodes`")

        async def look() -> FoundDisk:
            disk = await self._require_idle("create")
            require_blank(self._place, disk, overwrite=overwrite)
            for finding in await chunk_findings(self._place.disk, self._parameters.bitmap_chunk_kib):
                raise self._refusal("create", f"{finding.problem}; {finding.remedy}")
            return disk

        async def work(disk: FoundDisk) -> str:
            async with self._exclusive_disk("create"):
                await self._encryption.demand()
                await self._mapping.apply(None)
                if disk.holds is not DiskContent.BLANK or disk.layout is not None:
                    await creation.erase(self._place.disk, self._tools.run)
                made = await creation.create(
                    self._array,
                    self._place,
                    chunk_kib=self._parameters.bitmap_chunk_kib,
                    filesystem=filesystem,
                    run=self._tools.run,
                )
                await self._look()  # so that what was made is known before this is done
                self._target.notify_disk_changed()
                return made

        return await self._change("create", look, work, f"{self._place.disk} is being made the first copy")

    async def _convert(self, arguments: Arguments) -> str:
        path, request = self._place.disk, Request.parse(arguments)
        converted = f"{path} is converted, and is the first copy of {self._place.device}"

        async def check() -> Plan | None:
            disk = await self._require_idle("convert")
            plan = await self._conversion.plan(disk, request)
            findings = await chunk_findings(path, self._parameters.bitmap_chunk_kib, disk)
            for finding in (*findings, *await asyncio.to_thread(assembly_findings)):
                raise self._refusal("convert", f"{finding.problem}; {finding.remedy}")
            return plan

        async def describe(plan: Plan | None) -> str:
            return f"{path} is already converted" if plan is None else plan.description

        async def work(plan: Plan | None) -> str:
            if plan is not None:
                async with self._exclusive_disk("convert"):
                    await self._encryption.demand()
                    await self._conversion.convert(plan, self._parameters.bitmap_chunk_kib)
                    await self._look()
                    self._target.notify_disk_changed()
            return converted

        if arguments.get("dry_run") == "yes":
            return await self._change("convert-dry-run", check, describe, f"{path} is being checked")
        return await self._change("convert", check, work, f"{path} is being converted")

    async def _unconvert(self, arguments: Arguments) -> str:
        path = self._place.disk

        async def check() -> Layout | None:
            return await self._conversion.plan_reversal(await self._require_idle("unconvert"))

        async def describe(layout: Layout | None) -> str:
            return (
                f"{path} {'already holds a plain filesystem' if layout is None else 'can be converted back'}"
            )

        async def work(_layout: Layout | None) -> str:
            async with self._exclusive_disk("unconvert"):
                # Check again: a source could write to the disk until the server stopped.
                if (layout := await self._conversion.plan_reversal(await self._look())) is not None:
                    await self._conversion.revert(layout)
                await self._look()
                self._target.notify_disk_changed()
            return (
                f"{path} holds a plain filesystem; remove {self._place.tag} from the configuration to use it"
            )

        if arguments.get("dry_run") == "yes":
            return await self._change("unconvert-dry-run", check, describe, f"{path} is being checked")
        return await self._change("unconvert", check, work, f"{path} is being converted back")

    async def _wipe(self, arguments: Arguments) -> str:
        async def look() -> FoundDisk:
            disk = await self._require_idle("wipe")
            confirmed = disk.holds in {DiskContent.UNRECOGNISED, DiskContent.BLANK}
            if arguments.get("only_unrecognised") == "yes" and not confirmed:
                found = disk.why or f"{self._place.disk} holds a copy of this mirror"
                raise self._refusal("wipe", f"only unrecognised content may be erased, but {found}")
            return disk

        async def work(_disk: FoundDisk) -> str:
            async with self._exclusive_disk("wipe"):
                await self._mapping.apply(None)
                await creation.erase(self._place.disk, self._tools.run)
                await self._look()
                self._target.notify_disk_changed()
            return f"{self._place.disk} is blank"

        return await self._change("wipe", look, work, f"{self._place.disk} is being made blank")

    async def _change(
        self,
        verb: str,
        look: Callable[[], Coroutine[Any, Any, T]],
        work: Callable[[T], Awaitable[str]],
        text: str,
    ) -> str:
        """Do it with the disk that `look` allows. What a slow one has against it is the job's failure."""
        self._require_no_job(verb)
        looking = asyncio.create_task(look(), name=f"mirror {verb}: look")

        async def all_of_it(_tell: Tell) -> str:
            return await work(await looking)

        try:
            await asyncio.wait({looking}, timeout=_SOON_S)
            if looking.done():
                looking.result()
            return self._begin(verb, all_of_it, text)
        except BaseException:
            looking.cancel()
            raise

    @asynccontextmanager
    async def _exclusive_disk(self, verb: str) -> AsyncIterator[None]:
        """Lock the disk and stop its server. Refuse if the mirror has started since the checks."""
        async with self._target.busy:
            await self._require_no_array(verb)
            await self._target.end()
            yield

    async def _require_no_array(self, verb: str) -> None:
        if await self._array.state() is not None:
            raise self._refusal(verb, "the mirror is in service here: take it out of service first")

    async def _require_idle(self, verb: str) -> FoundDisk:
        if self._mapping.is_staged:  # by an agent that stopped during a conversion
            async with self._target.busy:
                if self._mapping.is_staged:
                    await self._mapping.apply(None)
        await self._require_no_array(verb)
        require_unused(self._place)
        if why := await self._right_disk.why_not(self._place.disk, tags=False):
            raise self._refusal(verb, why)
        judged = self._own.holds is not enums.Holds.UNKNOWN
        found = await self._look()
        if not judged and found.holds is not DiskContent.BLANK:
            raise self._refusal(
                verb, f"the agent has only just read {self._place.disk}: run the command again"
            )
        return found

    async def _pause(self, arguments: Arguments) -> str:
        source, keeper = self._keeper("pause", arguments)
        await self._memory.pause(keeper.node, paused=True)
        source.obey()
        return f"copying to {keeper.node} is paused; its copy isn't in sync until you resume it"

    async def _resume(self, arguments: Arguments) -> str:
        source, keeper = self._keeper("resume", arguments)
        await self._memory.pause(keeper.node, paused=False)
        source.obey()
        keeper.try_now()
        return f"{keeper.node} gets what it lacks"

    async def _resync(self, arguments: Arguments) -> str:
        return self._afresh("resync", arguments, full=False)

    async def _full_resync(self, arguments: Arguments) -> str:
        return self._afresh("full-resync", arguments, full=True)

    def _afresh(self, verb: str, arguments: Arguments, *, full: bool) -> str:
        source, keeper = self._keeper(verb, arguments)
        if keeper.paused:
            raise self._refusal(verb, f"{keeper.node} is paused: resume it first")
        keeper.copy_afresh(full=full)
        if full:
            source.differ = ""  # as far as is known: with three nodes `verify` tells
        what = "everything is" if full else "what may differ is"
        return f"{keeper.node} is detached, and {what} copied to it again; then it is in sync"

    async def _verify(self, _arguments: Arguments) -> str:
        source = self._require_source("verify")
        if copying := [each.node for each in source.keepers.values() if each.member is Member.COPYING]:
            raise self._refusal("verify", f"{copying[0]} is being copied to: ask again when that is done")
        lacking = [keeper.node for keeper in source.keepers.values() if not keeper.whole]
        if len(lacking) == len(source.keepers):
            raise self._refusal("verify", f"the copy of {lacking[0]} isn't complete: nothing can be compared")

        compared = [node for node in source.keepers if node not in lacking]
        before = await self._array.state()

        async def work(tell: Tell) -> str:
            await self._array.verify()
            while (state := await self._array.state()) is not None and state.sync_action == "check":
                if state.sync_done_bytes is not None and state.sync_total_bytes:
                    tell(100 * state.sync_done_bytes / state.sync_total_bytes)
                await asyncio.sleep(_LOOK_S)
            if state is None or state.last_sync_action != "check" or state.sync_action == FROZEN:
                raise self._refusal("verify", "it was interrupted; ask again")
            if (
                before is None or state.degraded > before.degraded
            ):  # md counts what it can't read as different
                raise self._refusal(
                    "verify", "a copy didn't answer meanwhile; ask again when all are complete"
                )
            source.differ = self._what_differs(state.mismatch_bytes, compared)
            if source.differ:
                raise self._refusal("verify", source.differ)
            return "the copies are the same"

        return self._begin("verify", work, "the copies are being compared")

    def _what_differs(self, about_bytes: int, others: Sequence[str]) -> str:
        """Md can't tell which copy is right: whoever knows the data can, and it is read from this node's."""
        if not about_bytes:
            return ""
        tag, here = self._tools.tag, self._tools.node
        fill = ", ".join(f"kage mirror full-resync {tag} {node}" for node in others)
        use = f"kage in-service {tag} --node {others[0]}"
        return (
            f"about {about_bytes} bytes differ. The service reads the copy of {here}. If its data is "
            f"correct: {fill}. If it is damaged, don't overwrite the other, but use it: {use}"
        )

    async def _grow(self, _arguments: Arguments) -> str:
        source = self._require_source("grow")
        growth = Growth(self._tools.tag, self._array, source, self._tools.run)
        self._require_no_job("grow")  # first, because a running growth takes copies out of sync
        growth.require_whole()

        async def measure() -> Sizes:
            await self._mapping.follow_growth()
            return await growth.measure()

        async def work(tell: Tell) -> str:
            return await growth.grow(await measuring, tell)

        # The job starts in any case, so that status shows the result of every run.
        measuring = asyncio.create_task(measure(), name="mirror grow: measure")
        started = self._begin("grow", work, "the mirror and its filesystem grow as far as the disks do")
        await asyncio.wait({measuring}, timeout=_SOON_S)
        if measuring.done() and measuring.exception() is None and measuring.result().is_complete:
            return measuring.result().whole_disk_message
        return started

    async def _rebuild_bitmap(self, _arguments: Arguments) -> str:
        rebuild = BitmapRebuild(self._tools.tag, self._array, self._require_source("rebuild-bitmap"))
        rebuild.require_ready()
        return self._begin("rebuild-bitmap", rebuild.run, "the bitmap is being rebuilt")

    async def _throttle(self, arguments: Arguments) -> str:
        source, said = self._require_source("throttle"), arguments.get("bytes_per_s", "")
        if not said.isdecimal():
            raise self._refusal("throttle", f"bytes_per_s is a whole number, 0 for no limit, not {said!r}")
        await self._memory.limit(int(said))
        await source.throttle()
        return f"a resync copies at most {said} bytes a second" if int(said) else "a resync has no limit"

    async def _encrypt(self, _arguments: Arguments) -> str:
        """Asked of the targets first: the source follows them, and then holds to it."""
        if self._place.tls is False:
            raise self._refusal("encrypt", "the configuration has `tls = false`: remove that line first")
        await (self._target.encrypt() if self.source is None else self._encryption.demand())
        return f"{self._place.node} copies by TLS alone"

    def _begin(self, verb: str, work: Callable[[Tell], Awaitable[str]], text: str) -> str:
        self._require_no_job(verb)
        self.jobs.begin(verb, work)
        return f"{text}; kage mirror status shows the result"

    def _require_no_job(self, verb: str) -> None:
        if self.jobs.running:
            raise self._refusal(verb, f"{self.jobs.running} is still under way")

    def _keeper(self, verb: str, arguments: Arguments) -> tuple[Source, LegController]:
        source, node = self._require_source(verb), arguments.get("node", "")
        if node not in source.keepers:
            what = f"{node} is the source: " if node == self._tools.node else ""
            raise self._refusal(verb, f"{what}name the node that is copied to, {' or '.join(source.keepers)}")
        return source, source.keepers[node]

    def _require_source(self, verb: str) -> Source:
        if self.source is None:
            raise self._refusal(verb, "the mirror isn't in service here: run this on the node where it is")
        return self.source

    def _refusal(self, verb: str, reason: str) -> KitError:
        return KitError(self._tools.tag, verb, reason)
