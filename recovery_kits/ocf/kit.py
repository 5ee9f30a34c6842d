"""An application under an OCF resource agent, as Pacemaker runs them, without Pacemaker.

Invariants: it is in service when `monitor` says so after `start`, and out of service when a probe says so
after `stop`: neither is believed alone; what a stopped server has left running is ended; an agent that can't
be run says nothing about its application.
"""

from __future__ import annotations

import asyncio
import difflib
from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.core.model import Thing
from recovery_kits.contract import Check, Finding, Kit, Same, WorksInPart
from recovery_kits.linux.script_checks import script_findings
from recovery_kits.ocf import agents
from recovery_kits.ocf.agents import DEGRADED, GOOD, NOT_INSTALLED, NOT_RUNNING, OcfAnswer
from recovery_kits.ocf.metadata import Metadata, Undescribed, describe
from recovery_kits.ocf.parameters import IN_OUR_KITS, SERVES_ALONE, OcfParameters

CGROUP_V2 = Path("/sys/fs/cgroup/cgroup.controllers")  # there where all of the machine uses it


class OcfKit(Kit[OcfParameters]):
    """A single server under an agent such as heartbeat:nginx."""

    kind = "ocf"
    looks_at = ("files",)
    by_limits = True
    summary = "an application with an OCF resource agent, as Pacemaker uses them"
    Parameters = OcfParameters

    @classmethod
    def touches(cls, parameters: OcfParameters) -> tuple[Thing, ...]:
        """The server that the agent runs by these parameters; which of them name it only the agent knows."""
        known = {name: value for name, value in parameters.parameters.items() if "pass" not in name}  # words
        given = ", ".join(f"{name} {value}" for name, value in sorted(known.items()))
        return (Thing(f"ocf:{parameters.which}{' with ' if given else ''}{given}", local=True),)

    @classmethod
    def notes(cls, parameters: OcfParameters) -> Sequence[str]:
        """Where a kit of ours does the same."""
        ours = IN_OUR_KITS.get(parameters.which.name)
        return (
            ()
            if ours is None
            else (f'ocf:{parameters.which}: kit = "{ours}" does the same without an agent',)
        )

    async def restore(self) -> None:
        """Start it, and see that it serves."""
        await self._start("restore", self.tools.limits.restore_ms)

    async def remove(self) -> None:
        """Stop it, and see that it doesn't run."""
        await self._stop("remove", self.tools.limits.remove_ms)

    async def force_remove(self) -> None:
        """Stop it again; what counts is what a probe finds, for `stop` may have looked too soon."""
        await self._act("force-remove", "stop", self.tools.limits.remove_ms)
        await self._end_what_is_left()
        await self._require_stopped("force-remove")

    async def recover(self) -> None:
        """Stop it, then start it."""
        half_ms = self.tools.limits.recover_ms // 2
        await self._stop("recover", half_ms)
        await self._start("recover", half_ms)

    async def quick_check(self) -> Check:
        """Ask `monitor`."""
        try:
            found = await self._call("monitor", self.tools.limits.check_ms, again=True)
        except OSError as problem:
            if problem.filename == str(self.parameters.which.path):
                return Check.failed(str(problem))
            return Check.unknown(f"the agent can't be run: {problem}")
        if found.code in DEGRADED:
            raise WorksInPart(self.tools.tag, "quick-check", str(found))
        return Check.ok() if found.code == GOOD else Check.failed(str(found))

    async def relies_on(self) -> list[Same]:
        """The agent."""
        return [Same("program", str(self.parameters.which.path))]

    async def validate(self) -> list[Finding]:
        """The agent is here, safe to run, fit for a single server, and has these parameters."""
        which = self.parameters.which
        if not await asyncio.to_thread(which.path.exists):
            remedy = "install the package that has it, or correct `agent`: kage kit list shows what is here"
            return [Finding(f"there is no {which.path}", remedy)]
        if unsafe := await asyncio.to_thread(script_findings, which.path, "agent"):
            return unsafe
        try:
            metadata = await describe(self.tools.run, which)
        except (Undescribed, OSError) as problem:
            return [Finding(str(problem), f"{which.path} meta-data shows it", certain=False)]
        found = [*self._unfit(metadata), *self._hasty(metadata), *await self._its_own(metadata)]
        if not await asyncio.to_thread(CGROUP_V2.exists):
            lacks = "this machine has no cgroup v2: what a stop leaves running isn't ended"
            found.append(Finding(lacks, "boot it with systemd.unified_cgroup_hierarchy=1", note=True))
        return found

    async def _start(self, action: str, within_ms: int) -> None:
        started = await self._act(action, "start", within_ms)
        if started.code != GOOD:
            raise self.error(action, str(started))
        found = await self._act(action, "monitor", self.tools.limits.check_ms, again=True)
        if found.code in DEGRADED:
            raise WorksInPart(self.tools.tag, action, str(found))
        if found.code != GOOD:
            raise self.error(action, f"start succeeded, but {found}")

    async def _stop(self, action: str, within_ms: int) -> None:
        stopped = await self._act(action, "stop", within_ms)
        if stopped.code not in {GOOD, NOT_INSTALLED}:
            raise self.error(action, str(stopped))
        await self._require_stopped(action)
        await self._end_what_is_left()

    async def _end_what_is_left(self) -> None:
        """Such as workers whose master was killed: they go on serving, and keep the address."""
        if self.tools.group is not None:
            for process in await self.tools.group.end():
                self.tools.log(f"was left running, and is ended: {process}")

    async def _require_stopped(self, action: str) -> None:
        found = await self._act(action, "monitor", self.tools.limits.check_ms)
        if found.code not in {NOT_RUNNING, NOT_INSTALLED}:
            raise self.error(action, f"it isn't stopped: {found}")

    async def _act(self, action: str, verb: str, within_ms: int, *, again: bool = False) -> OcfAnswer:
        """Have the agent do something for an action of the resource."""
        try:
            return await self._call(verb, within_ms, again=again)
        except OSError as problem:
            missing = isinstance(problem, FileNotFoundError | PermissionError)
            raise self.error(action, f"the agent can't be run: {problem}", missing=missing) from problem

    async def _call(self, verb: str, within_ms: int, *, again: bool = False) -> OcfAnswer:
        """Call the agent; `again` is a monitor of what should run, any other is a probe. Raises OSError."""
        return await agents.call(
            self.tools.start if verb == "start" else self.tools.run,
            self.parameters.which,
            verb,
            tag=self.tools.tag,
            parameters=self.parameters.parameters,
            limit_ms=within_ms,
            interval_ms=self.default_check_interval_ms if again else 0,  # agents ask only whether it is 0
            level=self.parameters.check_level if again else 0,
            log=None if verb == "monitor" else self.tools.log,
        )

    def _unfit(self, metadata: Metadata) -> Iterator[Finding]:
        which, given = self.parameters.which, self.parameters.parameters
        if "promote" in metadata.advised_ms and which.name not in SERVES_ALONE and not self.parameters.single:
            yield Finding(
                f"ocf:{which} needs a promoted role, which Kagemusha doesn't give: it would start and never "
                "serve",
                "use another agent or kit; or set `single = true` if it serves after its start alone",
            )
        known = [each.name for each in metadata.parameters]
        for each in metadata.parameters:
            if each.required and not each.default and each.name not in given:
                yield Finding(
                    f"ocf:{which} needs the parameter {each.name}: {each.summary}",
                    f'write parameters = {{ {each.name} = "…" }}',
                )
        for name in given:
            if name not in known:
                near = difflib.get_close_matches(name, known, n=1)
                remedy = f"did you mean {near[0]}?" if near else f"kage kit show {which} lists those it has"
                yield Finding(f"ocf:{which} has no parameter {name}", remedy)

    def _hasty(self, metadata: Metadata) -> Iterator[Finding]:
        below = metadata.below(self.tools.limits, self.parameters.check_level)
        for key, (limit_ms, advised_ms) in below.items():
            yield Finding(
                f"limits.{key} is {limit_ms / 1_000:g}s, and the agent advises {advised_ms / 1_000:g}s",
                f'write limits = {{ {key} = "{advised_ms / 1_000:g}s" }}',
                note=True,
            )

    async def _its_own(self, metadata: Metadata) -> list[Finding]:
        """What `validate-all` says, where it can know: some complain of a server that works."""
        if "validate-all" not in metadata.advised_ms or not await asyncio.to_thread(self._files_are_here):
            return []
        said = await self._act("validate", "validate-all", self.tools.limits.check_ms)
        if said.code == GOOD:
            return []
        return [Finding(str(said), "try whether it works", note=True)]

    def _files_are_here(self) -> bool:
        paths = [each for each in self.parameters.parameters.values() if str(each).startswith("/")]
        return all(Path(str(each)).exists() for each in paths)
