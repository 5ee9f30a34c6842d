"""Base class of the recovery kits that attach an EBS volume or a network interface to the active node.

`recovery_kits.attachment.move` defines from which instances the object may be detached, and when force is
used.

Invariants:
- The object is not detached from any instance until it is known to be attachable to this node.
- `remove` needs no network. It only deactivates the local device. The next owner, which has authority over
  the hierarchy, detaches the object.
"""

import asyncio
from abc import abstractmethod
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar

from msgspec import Meta

from agent.aws import AwsError, AwsFault
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.attachment.attachable import Attachable
from recovery_kits.attachment.move import CannotMoveError, Move
from recovery_kits.aws import errors
from recovery_kits.aws.consistency import ChangeTracker
from recovery_kits.contract import Check, Finding, Kit, Tools

AttachTimeoutMs = Annotated[
    int,
    Meta(
        description=(
            "The timeout for detaching the volume or network interface from another instance, attaching "
            "it to this node and waiting for its device to appear."
        ),
        ge=0,
        extra={"alias": "attach_timeout"},
    ),
]


class AttachedKit[P, Device](Kit[P]):
    """Base class for a kit that attaches one EC2 object to the active node, where it appears as a device."""

    looks_at = ()
    aws_services = ("ec2",)
    default_check_interval_ms = 30_000  # This limits the quick checks to two Describe calls per minute.
    program: ClassVar[str]  # The program that `remove` runs.
    where_else: ClassVar[str] = ""  # A hint appended to the error if the device does not appear.

    def __init__(self, parameters: P, tools: Tools, attachable: Attachable, timeout_ms: int) -> None:
        super().__init__(parameters, tools)
        self._attachable, self._timeout_s = attachable, timeout_ms / 1_000
        self._settling = ChangeTracker(self)

    @abstractmethod
    def _find_device(self) -> Device | None:
        """Return the object's device on this node, or None if the device is absent."""

    @abstractmethod
    def _device_problem(self) -> str:
        """Describe the problem with the local device, or return "" if the device is usable."""

    async def restore(self) -> None:
        """Detach the object from the previous owner, attach it to this node, and wait for its device.

        Raises Unanswered if the outcome is unknown, if detaching from the previous owner used up the timeout,
        or if this node has lost its authority over the hierarchy. Raises KitError for any other failure.
        """
        await self._attach()

    async def recover(self) -> None:
        """Attach the object again. Unlike the default `recover`, do not call `remove` first."""
        await self.restore()

    async def quick_check(self) -> Check:
        """Check the attachment with one EC2 Describe call, and check the local device.

        If the call fails, the result is FAILED if the device has a problem, and UNKNOWN otherwise.
        """
        try:
            own_instance = (await self.tools.aws.identity()).instance_id
            attachment = (await self._attachable.describe()).attachment
        except AwsError as error:
            if not (problem := self._device_problem()):
                return Check.unknown(str(error))
            return Check.failed(str(error) if error.kind is AwsFault.NOT_FOUND else problem)
        problem = self._device_problem()
        if attachment is None or attachment.instance != own_instance:
            reason = (
                f"{self._attachable.id} is {attachment or 'detached'}, but "
                f"should be attached to {own_instance}"
            )
            return Check.failed(reason) if problem else self._settling.check(reason)
        if problem:
            return Check.failed(problem)
        if attachment.state != "attached":
            return Check.unknown(
                f"EC2 reports that {self._attachable.id} is {attachment}, but "
                "its device is still present on this node"
            )
        return Check.ok()

    def details(self) -> Mapping[str, Any]:
        """Return the instance, attachment state and availability zone from the most recent Describe call."""
        description = self._attachable.last_description
        attachment = description.attachment if description else None
        return {
            "attached_to": attachment.instance if attachment else None,
            "attachment": attachment.state if attachment else None,
            "zone": description.zone if description else None,
        }

    async def validate(self) -> list[Finding]:
        """Check the required program, the IAM permissions, and that the object is attachable to this node.

        Also report an object that EC2 would delete when its instance is terminated.
        """
        missing = (
            []
            if await asyncio.to_thread(find_program, self.program)
            else [Finding(f"{self.program}(8) is not installed", install_hint(self.program))]
        )
        try:
            return missing + await self._attachable.findings()
        except AwsError as error:
            return [*missing, errors.to_finding(error, f"`{self._attachable.id_key}`")]

    async def _attach(self) -> Device:
        """Move the object to this node and return its device. Raises the same errors as `restore`."""
        deadline_s = asyncio.get_running_loop().time() + self._timeout_s
        try:
            own_instance = (await self.tools.aws.identity()).instance_id
            device = await Move(self._attachable, own_instance, self.tools, self._find_device).run(deadline_s)
        except AwsError as error:
            raise errors.to_kit_error(self, "restore", error) from error
        except CannotMoveError as error:
            raise (self.unanswered if error.transient else self.error)("restore", str(error)) from error
        self._settling.record_change()
        if device is None:
            reason = f"{self._attachable.id} is attached, but {self._device_problem()}"
            raise self.error("restore", "; ".join(filter(None, (reason, self.where_else))))
        return device
