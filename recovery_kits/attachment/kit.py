"""The kits of what EC2 attaches to one instance at a time.

Keeps:
- what is taken from whom, and when by force: move.py;
- nothing is detached anywhere before it is known that it can be attached here;
- `remove` needs no network: it makes what is attached certainly inactive here. To detach it is for the next
  owner, which has the authority to.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Generic, TypeVar

from msgspec import Meta

from agent.aws import AwsError, AwsFault
from agent.system.programs import find_program
from recovery_kits.attachment.attachable import Attachable
from recovery_kits.attachment.move import CannotMove, Move
from recovery_kits.aws import errors
from recovery_kits.aws.consistency import Settling
from recovery_kits.contract import Check, Finding, Kit, Tools

P = TypeVar("P")
Device = TypeVar("Device")
WaitMs = Annotated[
    int, Meta(description="How long EC2 may take to detach it, to attach it and to show the device.", ge=0)
]


class AttachedKit(Kit[P], Generic[P, Device]):
    """Has one thing attached to the active node, where it shows as a device."""

    looks_at = ()
    aws_services = ("ec2",)
    default_check_interval_ms = 30_000  # at most two Describe calls a minute
    program: ClassVar[tuple[str, str]]  # what `remove` runs, and the package that has it
    where_else: ClassVar[str] = ""  # where the device may be, if not where it is looked for

    def __init__(self, parameters: P, tools: Tools, thing: Attachable, wait_ms: int) -> None:
        super().__init__(parameters, tools)
        self._thing, self._wait_s = thing, wait_ms / 1_000
        self._settling = Settling(self)

    @abstractmethod
    def _device(self) -> Device | None:
        """The device on this node, if it is there."""

    @abstractmethod
    def _trouble(self) -> str:
        """What is wrong with the device, or ""."""

    async def restore(self) -> None:
        """Attach it here, taking it from the former owner, and wait for the device.

        Raises KitError; Unanswered where nobody could tell, while it has yet to leave the former owner, and
        where this node may not act any more.
        """
        await self._attach()

    async def recover(self) -> None:
        """Attach it again; there is nothing to let go of first."""
        await self.restore()

    async def quick_check(self) -> Check:
        """One Describe call and a look at the device; without AWS, the device alone can be amiss."""
        try:
            here = (await self.tools.aws.identity()).instance_id
            at = (await self._thing.describe()).attachment
        except AwsError as error:
            if error.kind is AwsFault.NOT_FOUND:
                return Check.failed(str(error))
            return Check.failed(trouble) if (trouble := self._trouble()) else Check.unknown(str(error))
        trouble = self._trouble()
        if at is None or at.instance != here:
            why = f"{self._thing.id} is {at or 'attached to nothing'}"
            return Check.failed(why) if trouble else self._settling.check(why)
        if trouble:
            return Check.failed(trouble)
        if at.state != "attached":
            return Check.unknown(f"{self._thing.id} is {at}, and its device still there")
        return Check.ok()

    def details(self) -> Mapping[str, Any]:
        """Where it was when it was last seen."""
        seen = self._thing.seen
        at = seen.attachment if seen else None
        return {
            "attached_to": at.instance if at else None,
            "attachment": at.state if at else None,
            "zone": seen.zone if seen else None,
        }

    async def validate(self) -> list[Finding]:
        """Whether it can be attached here and outlives an instance, and whether this role may."""
        program, package = self.program
        lacking = (
            [] if find_program(program) else [Finding(f"there is no {program}(8)", f"install {package}")]
        )
        try:
            return lacking + await self._thing.findings()
        except AwsError as error:
            return [*lacking, errors.finding(error, f"`{self._thing.key}`")]

    async def _attach(self) -> Device:
        """Do what `restore` says, and return the device."""
        until_s = asyncio.get_running_loop().time() + self._wait_s
        try:
            here = (await self.tools.aws.identity()).instance_id
            device = await Move(self._thing, here, self.tools, self._device).finish(until_s)
        except AwsError as error:
            raise errors.failure(self, "restore", error) from error
        except CannotMove as error:
            raise (self.unanswered if error.passing else self.error)("restore", str(error)) from error
        self._settling.changed()
        if device is None:
            why = f"{self._thing.id} is attached, but {self._trouble()}"
            raise self.error("restore", "; ".join(filter(None, (why, self.where_else))))
        return device
