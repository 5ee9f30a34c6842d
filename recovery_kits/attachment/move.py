"""A polling loop that moves an EBS volume or a network interface from another instance to this one.

Invariants:
- Each step is chosen from a fresh Describe response, so a move resumes correctly after a cancellation or a
  lost response.
- EC2 is eventually consistent, so the move is complete only when the local device exists. Once the device
  exists, an accepted Attach call is sufficient, even if Describe does not show the attachment yet.
- The object is detached only from an instance that cannot be using it: an instance that EC2 reports as
  stopped or terminated, or a node of this hierarchy. Such a node had stopped its resources or been fenced
  before this node gained the authority that every change requires. That guarantee does not cover other
  instances, to which an operator may have attached the object deliberately.
- IP addresses are unique only within a VPC, so an instance in another VPC is never treated as a node.
- A forced detach gives the instance no chance to release the device, and a `stopped` state may predate the
  instance's last start. EC2 detaches from an instance that really is stopped without force. Force is
  therefore used only if the instance is terminated, or was observed to stop and has stayed stopped.
- Unlike a route, an attachment needs no reassertion. EC2 refuses to attach an object that is already
  attached, and a Detach call names a specific instance or attachment, so a delayed call from the previous
  owner has no effect. The exception is a volume that has since returned to the instance that the call names.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol

from agent.aws import AwsError
from agent.aws.stop_detection import StopDetector
from recovery_kits.aws.retry import with_retries
from recovery_kits.contract import Ec2, Tools

POLL_INTERVAL_S = 0.5  # The time between Describe calls. Detaching and attaching each take several seconds.
# The minimum wait for the device after EC2 reports the attachment, even if this exceeds the timeout.
DEVICE_GRACE_S = 5.0
MAX_STALE_READS = 3  # The number of Describe responses after a change that may still show the earlier state.
# Attachment states after a detach request. "busy" means that the instance has not released the device.
DETACHING_STATES = frozenset({"detaching", "detached", "busy"})
STOPPED = frozenset({"stopped", "terminated"})
STOPPING = frozenset({"stopping", "shutting-down"})  # Instance states that will soon allow a forced detach.
SLOT_IN_USE = "InvalidParameterValue"  # EC2's error code for a device index or device name that is in use.
# Error codes that mean that the last Describe response was out of date, so polling continues.
STALE_STATE_CODES = frozenset(
    {
        "IncorrectState",
        "InvalidAttachment.NotFound",
        "InvalidAttachmentID.NotFound",
        "InvalidNetworkInterface.InUse",
        "VolumeInUse",
    }
)


@dataclass(frozen=True)
class Attachment:
    """The attachment of a volume or network interface to an EC2 instance."""

    instance: str  # The instance ID, or "" if the holder is not an instance of this account.
    state: str  # "attaching", "attached", "detaching" or "busy".
    id: str = ""  # The attachment ID, which only network interfaces have.

    def __str__(self) -> str:
        """Format the attachment for messages, for example `in state detaching on i-0123`."""
        return f"in state {self.state} on {self.instance or 'a host that is not an instance of this account'}"


class CannotMoveError(Exception):
    """Raised if a volume or network interface cannot be attached to this node.

    `transient` is true if the move timed out because detaching was slow. Another node would have the same
    problem, so the caller reports an unknown outcome instead of a failure.
    """

    def __init__(self, reason: str, *, transient: bool = False) -> None:
        super().__init__(reason)
        self.transient = transient


class Movable(Protocol):
    """The operations that `Move` needs from a volume or a network interface."""

    @property
    def id(self) -> str:
        """Return the object's EC2 ID, such as "vol-0123456789abcdef0"."""

    async def get_attachment(self) -> Attachment | None:
        """Return the current attachment according to EC2, or None if the object is detached.

        Raises CannotMoveError if the object can never be attached to this node, and AwsError if a call fails.
        """

    async def attach(self, instance: str) -> None:
        """Send the EC2 request that attaches the object to `instance`. Raises AwsError if the call fails."""

    async def detach(self, attachment: Attachment, *, force: bool) -> None:
        """Send the EC2 request that removes `attachment`. Raises AwsError if the call fails."""


@dataclass(frozen=True)
class Holder:
    """The EC2 instance to which a volume or network interface is currently attached."""

    id: str
    state: str
    addresses: frozenset[str]

    def detach_blocker(self, tools: Tools) -> str:
        """Return the reason why the object must not be detached from this instance, or "" if it may be.

        Detaching is allowed if the instance is stopped, is terminated, or has the address of a node of the
        hierarchy.
        """
        node_addresses = {address for addresses in tools.site.nodes.values() for address in addresses}
        if self.state in STOPPED or self.addresses & node_addresses:
            return ""
        return (
            f"is attached to {self.id or 'an unknown host'}, which is {self.state} and is not a node of "
            "this hierarchy"
        )


class Move[T]:
    """One attempt to attach a volume or network interface to the local instance.

    `instance` is the ID of the local instance. `find_device` returns the object's local device, or None while
    the device is absent.
    """

    def __init__(
        self, movable: Movable, instance: str, tools: Tools, find_device: Callable[[], T | None]
    ) -> None:
        self._movable, self._instance, self._tools, self._find_device = movable, instance, tools, find_device
        self._accepted = self._maybe_accepted = self._forced = self._was_elsewhere = False
        self._stop_detectors: defaultdict[str, StopDetector] = defaultdict(StopDetector)

    async def run(self, deadline_s: float) -> T | None:
        """Detach and attach the object as needed, and return its local device as soon as the device appears.

        `deadline_s` is a time on the event loop's clock. Return None if EC2 reports the object as attached to
        this instance but no device has appeared by the deadline, which is extended to allow at least
        DEVICE_GRACE_S for the device.

        Raises CannotMoveError if the move is not allowed or times out, and AwsError if an EC2 call fails.
        """
        clock, started_s = asyncio.get_running_loop().time, asyncio.get_running_loop().time()
        previous: Attachment | None = None
        pending_error: AwsError | None = None
        unchanged = 0
        while True:
            current = await with_retries(self._movable.get_attachment)
            attached_here = current is not None and (current.instance, current.state) == (
                self._instance,
                "attached",
            )
            if (attached_here or self._accepted) and (device := self._find_device()) is not None:
                return device
            unchanged = unchanged + 1 if current == previous else 0
            if pending_error and unchanged >= MAX_STALE_READS:
                raise pending_error  # The request got no response, and EC2 shows no effect of it.
            if attached_here and not unchanged:
                deadline_s = max(deadline_s, clock() + DEVICE_GRACE_S)
            if clock() >= deadline_s:
                if attached_here:
                    return None
                raise self._timeout_error(current, clock() - started_s)
            previous, pending_error = current, await self._step(current)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _step(self, current: Attachment | None) -> AwsError | None:
        """Send the Attach or Detach request that the current attachment calls for, if any.

        Return the request's error if it was transient, such as a timeout, and otherwise None.
        """
        if current is None:
            return await _send_change(self._attach)
        if (
            current.instance == self._instance
        ):  # The attachment is still changing, or the device is not up yet.
            return None
        return await self._detach_from_holder(current)

    async def _attach(self) -> None:
        """Send the Attach request, and record whether EC2 has or may have accepted it."""
        try:
            await self._movable.attach(self._instance)
        except AwsError as error:
            if self._maybe_accepted and error.code == SLOT_IN_USE:
                return  # An earlier attempt occupies the slot, although Describe does not show it yet.
            self._maybe_accepted |= error.maybe_applied
            raise
        self._accepted = self._maybe_accepted = True

    async def _detach_from_holder(self, attachment: Attachment) -> AwsError | None:
        """Request detachment from another instance if that is safe, using force only if the instance is off.

        Return the request's error if it was transient. Raises CannotMoveError if the instance may be using
        the object.
        """
        self._was_elsewhere = True
        holder = await describe_holder(self._tools.aws.ec2, attachment.instance, self._instance)
        confirmed_stopped = self._stop_detectors[holder.id].observe(
            holder.state, asyncio.get_running_loop().time()
        )
        if reason := holder.detach_blocker(self._tools):
            if holder.state in STOPPING:
                return None
            raise CannotMoveError(
                f"{self._movable.id} {reason}. If it is not in use there, detach it and retry"
            )
        force = confirmed_stopped or holder.state == "terminated"
        if attachment.state in DETACHING_STATES and (self._forced or not force):
            return None
        error = await _send_change(lambda: self._movable.detach(attachment, force=force))
        self._forced = force and error is None
        return error

    def _timeout_error(self, current: Attachment | None, elapsed_s: float) -> CannotMoveError:
        """Build the error for a move that timed out after `elapsed_s` seconds."""
        if current is None:
            reason = (
                f"{self._movable.id} is still detached after {elapsed_s:.0f} "
                "s, although EC2 reported no error"
            )
            return CannotMoveError(reason, transient=self._was_elsewhere)
        reason = f"{self._movable.id} is still {current} after {elapsed_s:.0f} s"
        detaching = current.state in DETACHING_STATES
        if detaching and current.instance != self._instance:
            reason += (
                f"; stop {current.instance}, or force the detachment if you are sure that the instance is off"
            )
        return CannotMoveError(reason, transient=detaching or self._was_elsewhere)


async def describe_holder(ec2: Ec2, instance: str, own_instance: str) -> Holder:
    """Fetch the state and IP addresses of `instance` from EC2.

    The addresses are omitted if `instance` is not in the same VPC as `own_instance`, the local instance.
    Raises AwsError if the call fails.
    """
    if not instance:
        return Holder("", "not visible", frozenset())
    response = await with_retries(lambda: ec2("describe_instances", InstanceIds=[instance, own_instance]))
    instances = {
        entry["InstanceId"]: entry for group in response["Reservations"] for entry in group["Instances"]
    }
    if instance not in instances:
        return Holder(instance, "not visible", frozenset())
    description = instances[instance]
    same_vpc = description.get("VpcId") == instances.get(own_instance, {}).get("VpcId")
    return Holder(
        instance, description["State"]["Name"], _addresses(description) if same_vpc else frozenset()
    )


async def _send_change(change: Callable[[], Awaitable[None]]) -> AwsError | None:
    """Send an Attach or Detach request with retries. Return its error if it was transient, otherwise None.

    After a transient error, the next Describe call shows whether the request took effect. Errors caused by an
    out-of-date Describe response are ignored, and any other AwsError is raised.
    """
    try:
        await with_retries(change)
    except AwsError as error:
        if error.passing:
            return error
        if error.code not in STALE_STATE_CODES:
            raise
    return None


def _addresses(instance: dict[str, Any]) -> frozenset[str]:
    """Return the private and public IP addresses of all network interfaces of a described instance."""
    found = [instance.get("PrivateIpAddress"), instance.get("PublicIpAddress")]
    for interface in instance.get("NetworkInterfaces", ()):
        found += [entry["Ipv6Address"] for entry in interface.get("Ipv6Addresses", ())]
        for private in interface.get("PrivateIpAddresses", ()):
            found += [private["PrivateIpAddress"], private.get("Association", {}).get("PublicIp")]
    return frozenset(address for address in found if address)
