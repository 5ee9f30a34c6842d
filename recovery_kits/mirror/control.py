"""Node-local handlers of the `kage mirror` subcommands, such as `create`, `wipe`, `pause` and `verify`.

Invariants:
- A long operation runs as a background job, and the response only reports that the job has started. If the
  disk is slow, its initial inspection also becomes part of the job.
- This module does not decide whether a replica may be destroyed. The core decides that before it calls the
  kit (`agent.core.policy.replica_rules`). If the core did not know the disk's content at that time, a disk
  that is not blank is left unchanged.
- A different disk that has taken over the configured disk's kernel name is never written to, regardless of
  the operator's options.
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
_SOON_S = 2.0  # how long a subcommand waits for its disk checks before it responds
Arguments = Mapping[str, str]
T = TypeVar("T")


class Controls:
    """Executes the `kage mirror` subcommands for one mirror on this node.

    The attribute `source` is the running `Source` while the mirror is in service on this node, and otherwise
    None.
    """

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
        """Execute a subcommand and return the response text for the operator.

        Raise KitError if the subcommand is rejected. Errors of the disk, mdadm and NBD propagate unchanged.
        """
        if verb not in self._verbs:
            raise self._refusal(verb, f"unknown subcommand; a mirror supports {', '.join(self._verbs)}")
        return await self._verbs[verb](arguments)

    async def _create(self, arguments: Arguments) -> str:
        filesystem, overwrite = arguments.get("mkfs"), arguments.get("overwrite") == "yes"
        if filesystem is not None and filesystem not in FILESYSTEMS:
            raise self._refusal("create", f"--mkfs supports {' or '.join(FILESYSTEMS)}, not {filesystem}")
        if not self._place.peers:
            raise self._refusal(
                "create", "a mirror needs at least two nodes: list them in the hierarchy's `nodes`"
            )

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
                result = await creation.create(
                    self._array,
                    self._place,
                    chunk_kib=self._parameters.bitmap_chunk_kib,
                    filesystem=filesystem,
                    run=self._tools.run,
                )
                await self._look()  # Report the new replica to the agent before the job finishes.
                self._target.notify_disk_changed()
                return result

        return await self._change("create", look, work, f"creating the first replica on {self._place.disk}")

    async def _convert(self, arguments: Arguments) -> str:
        path, request = self._place.disk, Request.parse(arguments)
        converted = f"{path} is converted, and is the first replica of {self._place.device}"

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
                # Check again, because a source could write to the disk until the disk server stopped.
                if (layout := await self._conversion.plan_reversal(await self._look())) is not None:
                    await self._conversion.revert(layout)
                await self._look()
                self._target.notify_disk_changed()
            return (
                f"{path} holds a plain filesystem again; remove {self._place.tag} from the configuration "
                "before you use it"
            )

        if arguments.get("dry_run") == "yes":
            return await self._change("unconvert-dry-run", check, describe, f"{path} is being checked")
        return await self._change("unconvert", check, work, f"{path} is being converted back")

    async def _wipe(self, arguments: Arguments) -> str:
        async def look() -> FoundDisk:
            disk = await self._require_idle("wipe")
            confirmed = disk.holds in {DiskContent.UNRECOGNISED, DiskContent.BLANK}
            if arguments.get("only_unrecognised") == "yes" and not confirmed:
                found = disk.why or f"{self._place.disk} holds a replica of this mirror"
                raise self._refusal("wipe", f"only unrecognised content may be erased, but {found}")
            return disk

        async def work(_disk: FoundDisk) -> str:
            async with self._exclusive_disk("wipe"):
                await self._mapping.apply(None)
                await creation.erase(self._place.disk, self._tools.run)
                await self._look()
                self._target.notify_disk_changed()
            return f"{self._place.disk} was erased and is now blank"

        return await self._change("wipe", look, work, f"{self._place.disk} is being erased")

    async def _change(
        self,
        verb: str,
        look: Callable[[], Coroutine[Any, Any, T]],
        work: Callable[[T], Awaitable[str]],
        text: str,
    ) -> str:
        """Run `check`, and start a background job that passes its result to `work`. Return the response text.

        If `check` fails within `_CHECK_WAIT_S`, its error is raised and no job starts. If it fails later
        because the disk is slow, the job fails with that error.
        """
        self._require_no_job(verb)
        checking = asyncio.create_task(look(), name=f"mirror {verb}: check")

        async def all_of_it(_tell: Tell) -> str:
            return await work(await checking)

        try:
            await asyncio.wait({checking}, timeout=_SOON_S)
            if checking.done():
                checking.result()
            return self._begin(verb, all_of_it, text)
        except BaseException:
            checking.cancel()
            raise

    @asynccontextmanager
    async def _exclusive_disk(self, verb: str) -> AsyncIterator[None]:
        """Lock the local disk and stop its disk server. Raise KitError if the array is running."""
        async with self._target.busy:
            await self._require_no_array(verb)
            await self._target.end()
            yield

    async def _require_no_array(self, verb: str) -> None:
        if await self._array.state() is not None:
            raise self._refusal(
                verb, f"the mirror is in service on {self._place.node}: take it out of service first"
            )

    async def _require_idle(self, verb: str) -> FoundDisk:
        """Check that the local disk is unused and is the expected disk, and return its content.

        Also reject a disk that is not blank if its content was still unknown when the core approved the
        command.
        """
        # An agent that exited during a conversion left the staging device behind.
        if self._mapping.is_staged:
            async with self._target.busy:
                if self._mapping.is_staged:
                    await self._mapping.apply(None)
        await self._require_no_array(verb)
        require_unused(self._place)
        if reason := await self._right_disk.why_not(self._place.disk, tags=False):
            raise self._refusal(verb, reason)
        was_known = self._own.holds is not enums.Holds.UNKNOWN
        found = await self._look()
        if not was_known and found.holds is not DiskContent.BLANK:
            raise self._refusal(
                verb,
                f"the content of {self._place.disk} was not yet known when the command was validated: "
                "run the command again",
            )
        return found

    async def _pause(self, arguments: Arguments) -> str:
        source, controller = self._keeper("pause", arguments)
        await self._memory.pause(controller.node, paused=True)
        source.obey()
        return f"replication to {controller.node} is paused; its replica is out of sync until you resume it"

    async def _resume(self, arguments: Arguments) -> str:
        source, controller = self._keeper("resume", arguments)
        await self._memory.pause(controller.node, paused=False)
        source.obey()
        controller.try_now()
        return f"replication to {controller.node} is resumed; a resync copies the writes that it missed"

    async def _resync(self, arguments: Arguments) -> str:
        return self._afresh("resync", arguments, full=False)

    async def _full_resync(self, arguments: Arguments) -> str:
        return self._afresh("full-resync", arguments, full=True)

    def _afresh(self, verb: str, arguments: Arguments, *, full: bool) -> str:
        """Detach and reattach a target, which triggers a bitmap-based resync, or a full one with `full`."""
        source, controller = self._keeper(verb, arguments)
        if controller.paused:
            raise self._refusal(verb, f"replication to {controller.node} is paused: resume it first")
        controller.copy_afresh(full=full)
        if full:
            # Assume that this fixes the mismatch. With three nodes, only another `verify` can confirm that.
            source.differ = ""
        scope = "a full resync" if full else "a resync of the chunks that may differ"
        return f"{controller.node} is being reattached, and will be in sync again after {scope}"

    async def _verify(self, _arguments: Arguments) -> str:
        source = self._require_source("verify")
        if copying := [leg.node for leg in source.keepers.values() if leg.member is Member.COPYING]:
            raise self._refusal(
                "verify", f"a resync to {copying[0]} is running: repeat the command when it has finished"
            )
        stale = [controller.node for controller in source.keepers.values() if not controller.whole]
        if len(stale) == len(source.keepers):
            raise self._refusal(
                "verify", f"the replica on {stale[0]} is not in sync, so there is nothing to compare"
            )

        compared = [node for node in source.keepers if node not in stale]
        before = await self._array.state()

        async def work(tell: Tell) -> str:
            await self._array.verify()
            while (state := await self._array.state()) is not None and state.sync_action == "check":
                if state.sync_done_bytes is not None and state.sync_total_bytes:
                    tell(100 * state.sync_done_bytes / state.sync_total_bytes)
                await asyncio.sleep(_LOOK_S)
            if state is None or state.last_sync_action != "check" or state.sync_action == FROZEN:
                raise self._refusal("verify", "the comparison was interrupted; repeat the command")
            # md counts unreadable blocks as mismatches, so the result is invalid if a leg failed.
            if before is None or state.degraded > before.degraded:
                raise self._refusal(
                    "verify",
                    "a replica stopped responding during the comparison; repeat the command when all "
                    "replicas are in sync",
                )
            source.differ = self._what_differs(state.mismatch_bytes, compared)
            if source.differ:
                raise self._refusal("verify", source.differ)
            return "the replicas are identical"

        return self._begin("verify", work, "the replicas are being compared")

    def _what_differs(self, about_bytes: int, others: Sequence[str]) -> str:
        """Return the message for a mismatch that `verify` found, or "" if the replicas are identical.

        The message offers two fixes, because md cannot determine which replica is correct. The operator must
        check the application's data, which is read from the source's replica.
        """
        if not about_bytes:
            return ""
        tag, source_node = self._tools.tag, self._tools.node
        resync = ", ".join(f"kage mirror full-resync {tag} {node}" for node in others)
        switchover = f"kage in-service {tag} --node {others[0]}"
        return (
            f"about {about_bytes} bytes differ between the replicas. The service reads the replica on "
            f"{source_node}. If that data is correct, run {resync}. If it is damaged, do not overwrite the "
            f"other replica, but switch over to it: {switchover}"
        )

    async def _grow(self, _arguments: Arguments) -> str:
        source = self._require_source("grow")
        growth = Growth(self._tools.tag, self._array, source, self._tools.run)
        self._require_no_job("grow")  # Check this first, because a running `grow` takes replicas out of sync.
        growth.require_whole()

        async def measure() -> Sizes:
            await self._mapping.follow_growth()
            return await growth.measure()

        async def work(tell: Tell) -> str:
            return await growth.grow(await measuring, tell)

        # Start the job even if there is nothing to grow, so that the status shows the result of every run.
        measuring = asyncio.create_task(measure(), name="mirror grow: measure")
        started = self._begin("grow", work, "growing the mirror and its filesystem to the size of the disks")
        await asyncio.wait({measuring}, timeout=_SOON_S)
        if measuring.done() and measuring.exception() is None and measuring.result().is_complete:
            return measuring.result().whole_disk_message
        return started

    async def _rebuild_bitmap(self, _arguments: Arguments) -> str:
        rebuild = BitmapRebuild(self._tools.tag, self._array, self._require_source("rebuild-bitmap"))
        rebuild.require_ready()
        return self._begin("rebuild-bitmap", rebuild.run, "the bitmap is being rebuilt")

    async def _throttle(self, arguments: Arguments) -> str:
        source, rate = self._require_source("throttle"), arguments.get("bytes_per_s", "")
        if not rate.isdecimal():
            raise self._refusal(
                "throttle", f"bytes_per_s must be a whole number, or 0 for no limit, not {rate!r}"
            )
        await self._memory.limit(int(rate))
        await source.throttle()
        return f"resync is limited to {rate} bytes per second" if int(rate) else "resync has no rate limit"

    async def _encrypt(self, _arguments: Arguments) -> str:
        """Require TLS for replication on this node from now on.

        The subcommand runs on the targets first. The source then reconnects with TLS, and finally requires it
        too.
        """
        if self._place.tls is False:
            raise self._refusal("encrypt", "the configuration has `tls = false`: remove that line first")
        await (self._target.encrypt() if self.source is None else self._encryption.demand())
        return f"{self._place.node} now requires TLS for replication"

    def _begin(self, verb: str, work: Callable[[Tell], Awaitable[str]], text: str) -> str:
        self._require_no_job(verb)
        self.jobs.begin(verb, work)
        return f"{text}; kage mirror status shows the result"

    def _require_no_job(self, verb: str) -> None:
        if self.jobs.running:
            raise self._refusal(verb, f"the {self.jobs.running} job is still running; wait until it ends")

    def _keeper(self, verb: str, arguments: Arguments) -> tuple[Source, LegController]:
        """Return the source and the leg controller of the target in the `node` argument, or raise
        KitError.
        """
        source, node = self._require_source(verb), arguments.get("node", "")
        if node not in source.keepers:
            prefix = f"{node} is the source: " if node == self._tools.node else ""
            raise self._refusal(verb, f"{prefix}specify a target node, {' or '.join(source.keepers)}")
        return source, source.keepers[node]

    def _require_source(self, verb: str) -> Source:
        if self.source is None:
            raise self._refusal(
                verb,
                f"the mirror is not in service on {self._place.node}: run the command on the source node",
            )
        return self.source

    def _refusal(self, verb: str, reason: str) -> KitError:
        return KitError(self._tools.tag, verb, reason)
