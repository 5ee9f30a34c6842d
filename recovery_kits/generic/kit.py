"""Scripts that start, stop, check and repair something: LifeKeeper's generic application contract.

Invariants: a script gets `-t TAG -i ID` (recover: `-d TAG -n ID`) and KAGE_* in its environment; exit
code 0 is good, anything else is bad; what it prints goes to the journal line by line.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from agent.core.enums import Action
from agent.core.model import Thing
from recovery_kits.contract import Check, CommandFailed, Finding, Kit, Same
from recovery_kits.linux.script_checks import interpreter_findings, script_findings


@dataclass(frozen=True, kw_only=True)
class GenericParameters:
    """The `generic` kit's parameters."""

    id: Annotated[
        str,
        Meta(
            description="What the scripts know it by: passed as -i (recover: -n) and KAGE_ID. Two resources "
            "under one script have two.",
            min_length=1,
        ),
    ]
    restore: Annotated[Path, Meta(description="The script that starts it; 0 if it runs already.")]
    remove: Annotated[Path, Meta(description="The script that stops it; 0 only when it is stopped.")]
    quick_check: Annotated[
        Path | None,
        Meta(description="The script that checks whether it works. Without one nothing watches it (ISU)."),
    ] = None
    recover: Annotated[
        Path | None,
        Meta(description="The script that repairs it in place. Without one a failure is a failover."),
    ] = None
    force_remove: Annotated[
        Path | None,
        Meta(description="The script that stops it by force after `remove` failed."),
    ] = None
    info: Annotated[
        str,
        Meta(
            description="Extra text for the scripts, as KAGE_INFO. It isn't part of the resource's identity."
        ),
    ] = ""

    def scripts(self) -> dict[Path, str]:
        """Those that are configured, each with the first parameter that names it."""
        found = dict[Path, str]()
        for key in ("restore", "remove", "quick_check", "recover", "force_remove"):
            if (script := getattr(self, key)) is not None:
                found.setdefault(script, key)
        return found


class GenericKit(Kit[GenericParameters]):
    """An application under scripts."""

    kind = "generic"
    brings, looks_at = ("disks",), ("files",)
    summary = "anything that scripts can start, stop and check; LifeKeeper's scripts run unchanged"
    Parameters = GenericParameters

    @classmethod
    def touches(cls, parameters: GenericParameters) -> tuple[Thing, ...]:
        """What the script calls by that id; `info` says more of it, and may change while it runs."""
        return (Thing(f"{parameters.restore} with id {parameters.id}", local=True),)

    @classmethod
    def can_check(cls, parameters: GenericParameters) -> bool:
        """Only with a quick_check script."""
        return parameters.quick_check is not None

    @classmethod
    def can_recover(cls, parameters: GenericParameters) -> bool:
        """Only with a recover script. Without one a failure is a failover, as in LifeKeeper."""
        return parameters.recover is not None

    async def restore(self) -> None:
        """Run the restore script."""
        await self._require(Action.RESTORE, self.parameters.restore)

    async def remove(self) -> None:
        """Run the remove script."""
        await self._require(Action.REMOVE, self.parameters.remove)

    async def force_remove(self) -> None:
        """Run the force_remove script; without one, the remove script again."""
        await self._require(Action.FORCE_REMOVE, self.parameters.force_remove or self.parameters.remove)

    async def recover(self) -> None:
        """Run the recover script."""
        if self.parameters.recover is None:
            raise self.error(
                Action.RECOVER.value, "there is no recover script, so nothing can be repaired here"
            )
        await self._require(Action.RECOVER, self.parameters.recover)

    async def quick_check(self) -> Check:
        """Run the quick_check script. Where the agent itself can't run anything, nobody could tell."""
        script = self.parameters.quick_check
        if script is None:
            return Check.unknown("there is no quick_check script")
        try:
            await self._run(Action.CHECK, script)
        except CommandFailed as problem:
            return Check.failed(str(problem))
        except OSError as problem:
            if problem.filename == str(script):  # it is missing
                return Check.failed(await _explained(problem, script))
            return Check.unknown(f"{script} can't be run: {problem}")
        return Check.ok()

    async def validate(self) -> list[Finding]:
        """Each script can be run, and only its owner can change it."""
        scripts = self.parameters.scripts()
        found = [await asyncio.to_thread(script_findings, script, key) for script, key in scripts.items()]
        mistaken = await asyncio.to_thread(_stopping_check, self.parameters)
        return [*(finding for findings in found for finding in findings), *mistaken]

    async def relies_on(self) -> list[Same]:
        """The scripts."""
        return [Same("file", str(script)) for script in self.parameters.scripts()]

    async def _require(self, action: Action, script: Path) -> None:
        try:
            await self._run(action, script)
        except (CommandFailed, OSError) as problem:
            nothing_to_run = isinstance(problem, FileNotFoundError | PermissionError)
            why = await _explained(problem, script)
            raise self.error(action.value, why, missing=nothing_to_run) from problem

    async def _run(self, action: Action, script: Path) -> None:
        tag, id_ = self.tools.tag, self.parameters.id
        arguments = ("-d", tag, "-n", id_) if action is Action.RECOVER else ("-t", tag, "-i", id_)
        environment = {
            "KAGE_TAG": tag,
            "KAGE_ID": id_,
            "KAGE_INFO": self.parameters.info,
            "KAGE_NODE": self.tools.node,
            "KAGE_ACTION": action.value,
        }
        run = self.tools.start if action in {Action.RESTORE, Action.RECOVER} else self.tools.run
        await run(str(script), *arguments, env=environment, log=self.tools.log)


async def _explained(problem: Exception, script: Path) -> str:
    """The kernel says of a script without its interpreter that the script is missing: say what is wrong."""
    if not isinstance(problem, FileNotFoundError) or not await asyncio.to_thread(script.exists):
        return str(problem)
    findings = await asyncio.to_thread(interpreter_findings, script)
    return f"{findings[0].problem}: {findings[0].remedy}" if findings else str(problem)


def _stopping_check(parameters: GenericParameters) -> list[Finding]:
    """A check that would stop what it looks at: by the script that stops it, whatever KAGE_ACTION says."""
    script = parameters.quick_check
    if script is None or script not in (parameters.remove, parameters.force_remove):
        return []
    try:
        text = script.read_bytes()
    except OSError:
        return []  # script_findings says why
    if not text.startswith(b"#!") or b"KAGE_ACTION" in text:
        return []
    remedy = "name the script that checks whether it works, or have this one do what $KAGE_ACTION says"
    return [Finding(f"`quick_check` is {script}, the script that stops it", remedy)]
