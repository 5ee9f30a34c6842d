"""A scripted EC2 in which, unlike in moto, attaching and detaching take time and attachment is exclusive."""

import asyncio
from typing import Any

from agent.aws import AwsError, AwsFault
from recovery_kits.attachment.move import Attachment

POLLS_PER_TRANSITION = 2  # Number of polls that an attach or a detach takes.
POLL_DURATION_S = 0.001


class SlowAttachable:
    """A fake `Movable` that also provides the `ec2` call for describing instances.

    Calls yield to the event loop before and after they act, so that a test can cancel a move at any step.
    These attributes control the fake:

    - `holds`: instances that do not release the object unless the detach is forced.
    - `lost`: the number of attach or detach responses to lose after the change is applied.
    - `refuses`: an error that every attach and detach raises without changing anything.
    - `elsewhere`: instances that are in another VPC.
    - `shows`: whether DescribeInstances returns any instances.
    - `now_s`: the simulated time, which each poll advances by `POLL_DURATION_S`.
    """

    id = "vol-0123456789abcdef0"

    def __init__(self, **instances: tuple[str, str]) -> None:  # name -> state, address
        self.instances = instances
        self.at: Attachment | None = None
        self.changes: list[str] = []
        self.holds: set[str] = set()
        self.elsewhere: set[str] = set()
        self.lost, self.shows, self.now_s = 0, True, 0.0
        self.refuses: AwsError | None = None
        self.in_use = "VolumeInUse"  # The error code for attaching an object that is already attached.
        self._polls_left = 0

    def attach_now(self, instance: str, state: str = "attached") -> None:
        """Set the attachment immediately, without recording a change."""
        self.at, self._polls_left = Attachment(instance, state, "attach-1"), POLLS_PER_TRANSITION

    def reset(self, instance: str) -> None:
        """Clear the recorded changes and attach the object to `instance`, or detach it if `instance` is
        "".
        """
        self.at, self.changes = None, []
        if instance:
            self.attach_now(instance)

    async def get_attachment(self) -> Attachment | None:
        """Return the current attachment. Only this call advances the simulated time and pending
        transitions.
        """
        await asyncio.sleep(0)
        self.now_s += POLL_DURATION_S
        self._advance()
        seen = self.at
        await asyncio.sleep(0)
        return seen

    async def attach(self, instance: str) -> None:
        """Start attaching the object, like AttachVolume."""
        await self._receive_request(f"attach {instance}")
        if self.at is not None:
            raise AwsError(AwsFault.REFUSED, "AttachVolume", self.in_use, text=str(self.at))
        self.at, self._polls_left = Attachment(instance, "attaching", "attach-2"), POLLS_PER_TRANSITION
        await self._send_response()

    async def detach(self, attachment: Attachment, *, force: bool) -> None:
        """Start detaching the object, like DetachVolume."""
        await self._receive_request(f"{'force' if force else 'detach'} {attachment.instance}")
        if self.at is None or self.at.instance != attachment.instance:
            raise AwsError(
                AwsFault.NOT_FOUND, "DetachVolume", "InvalidAttachment.NotFound", text=str(self.at)
            )
        if force:
            self.holds.discard(attachment.instance)
        self.at, self._polls_left = (
            Attachment(attachment.instance, "detaching", attachment.id),
            POLLS_PER_TRANSITION,
        )
        await self._send_response()

    async def ec2(self, operation: str, **parameters: Any) -> dict[str, Any]:
        """Handle DescribeInstances, the only supported operation."""
        assert operation == "describe_instances"
        await asyncio.sleep(0)
        names = [instance for instance in parameters["InstanceIds"] if self.shows]
        return {"Reservations": [{"Instances": [self._describe_instance(name)]} for name in names]}

    def _describe_instance(self, name: str) -> dict[str, Any]:
        state, address = self.instances[name]
        vpc = "vpc-2" if name in self.elsewhere else "vpc-1"
        return {"InstanceId": name, "State": {"Name": state}, "PrivateIpAddress": address, "VpcId": vpc}

    def _advance(self) -> None:
        self._polls_left -= 1
        if self.at is None or self._polls_left > 0:
            return
        if self.at.state == "attaching":
            self.attach_now(self.at.instance)
        elif self.at.state == "detaching" and self.at.instance in self.holds:
            self.attach_now(self.at.instance, "busy")
        elif self.at.state == "detaching":
            self.at = None

    async def _receive_request(self, change: str) -> None:
        await asyncio.sleep(0)
        if self.refuses:
            raise self.refuses
        self.changes.append(change)

    async def _send_response(self) -> None:
        await asyncio.sleep(0)
        if self.lost:
            self.lost -= 1
            raise AwsError(AwsFault.NETWORK, "change", "ReadTimeoutError", text="its answer was lost")
