"""Bringing here what EC2 attaches to one instance at a time: a volume, a network interface.

Invariants:
- each step follows from a fresh reading, so a move that was cut short, or a change whose answer was lost, is
  gone on with from wherever it is;
- EC2 may answer from before the last changes, so that it is attached here counts with its device alone; and
  with its device, what EC2 accepted counts before it shows;
- it is taken only from an instance that can't be using it: one that EC2 describes as stopped or terminated,
  or a node of this hierarchy, which was harmless before this node got the authority that every change goes
  out by. Authority says nothing of other machines, to which somebody attached it on purpose;
- addresses are unique within a VPC only: a machine of another one is no node, whatever address it has;
- Force leaves the other machine no moment to let go, and a description that says `stopped` may be from before
  its last start. EC2 knows better: from a machine that is off it detaches without Force. So that is only for
  one that is terminated, or was seen going off and has stayed so;
- nothing is to be reasserted, as routes are: EC2 attaches nothing that is attached, and a detachment names
  the instance or the attachment that it is about. A former owner's late call finds neither.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Generic, Protocol, TypeVar

from agent.aws import AwsError
from agent.aws.stop_detection import SwitchedOff
from recovery_kits.aws.retry import patiently
from recovery_kits.contract import Ec2, Tools

T = TypeVar("T")
PAUSE_S = 0.5  # between two looks: a detachment and an attachment take seconds each
DEVICE_GRACE_S = 5.0  # for the device, which comes a moment after the attachment, however late that was
OLD_LOOKS = 3  # so many may be answered from before a change
LEAVING = frozenset({"detaching", "detached", "busy"})  # busy: it was asked to, and the machine holds it
STOPPED = frozenset({"stopped", "terminated"})
STOPPING = frozenset({"stopping", "shutting-down"})  # soon it can be taken by force
PLACE_TAKEN = "InvalidParameterValue"  # EC2's code for a device index or device name that is in use
LOOK_AGAIN = frozenset(  # it is elsewhere by now, or not yet where the last reading had it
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
    """What a thing is attached to."""

    instance: str  # "": to something that is no instance of this account
    state: str  # attaching, attached, detaching, busy
    id: str = ""  # where EC2 gives attachments ids of their own

    def __str__(self) -> str:
        """`detaching at i-0123`."""
        return f"{self.state} at {self.instance or 'something that is no instance of this account'}"


class CannotMove(Exception):
    """It can't be brought here. `passing`: leaving where it was takes its time; no node could do better."""

    def __init__(self, reason: str, *, passing: bool = False) -> None:
        super().__init__(reason)
        self.passing = passing


class Movable(Protocol):
    """A volume or a network interface."""

    @property
    def id(self) -> str:
        """Such as "vol-0abc…"."""

    async def look(self) -> Attachment | None:
        """Where it is attached; AwsError, and CannotMove where it could never be attached here."""

    async def attach(self, instance: str) -> None:
        """Ask EC2 to; raises AwsError."""

    async def detach(self, attachment: Attachment, *, force: bool) -> None:
        """Ask EC2 to; raises AwsError."""


@dataclass(frozen=True)
class Holder:
    """The instance that has it."""

    id: str
    state: str
    addresses: frozenset[str]

    def objection(self, tools: Tools) -> str:
        """Why it may not be taken from there, or ""."""
        own = {address for addresses in tools.site.nodes.values() for address in addresses}
        if self.state in STOPPED or self.addresses & own:
            return ""
        return f"is attached to {self.id or 'something'}, which is {self.state} and no node of this hierarchy"


class Move(Generic[T]):
    """Attaches `thing` to `instance`, which is this one, where `find` finds its device then."""

    def __init__(self, thing: Movable, instance: str, tools: Tools, find: Callable[[], T | None]) -> None:
        self._thing, self._instance, self._tools, self._find = thing, instance, tools, find
        self._accepted = self._maybe_accepted = self._forced = self._was_elsewhere = False
        self._machines: defaultdict[str, SwitchedOff] = defaultdict(SwitchedOff)

    async def finish(self, until_s: float) -> T | None:
        """The device, once it is attached here; `until_s` is a time of the running loop.

        None: EC2 says until then, and for DEVICE_GRACE_S at least, that it is attached here, and there is no
        device. Raises AwsError; CannotMove, also when that takes longer.
        """
        clock, begun_s = asyncio.get_running_loop().time, asyncio.get_running_loop().time()
        before: Attachment | None = None
        unsure: AwsError | None = None
        unchanged = 0
        while True:
            now = await patiently(self._thing.look)
            here = now is not None and (now.instance, now.state) == (self._instance, "attached")
            if (here or self._accepted) and (device := self._find()) is not None:
                return device
            unchanged = unchanged + 1 if now == before else 0
            if unsure and unchanged >= OLD_LOOKS:
                raise unsure  # it doesn't show either
            if here and not unchanged:
                until_s = max(until_s, clock() + DEVICE_GRACE_S)
            if clock() >= until_s:
                if here:
                    return None
                raise self._too_late(now, clock() - begun_s)
            before, unsure = now, await self._step(now)
            await asyncio.sleep(PAUSE_S)

    async def _step(self, now: Attachment | None) -> AwsError | None:
        """Ask for the next change, if it is this node's to ask for; its error if nobody answered."""
        if now is None:
            return await _ask(self._attach)
        if now.instance == self._instance:  # EC2 is at it, or its device has yet to come
            return None
        return await self._take(now)

    async def _attach(self) -> None:
        try:
            await self._thing.attach(self._instance)
        except AwsError as error:
            if self._maybe_accepted and error.code == PLACE_TAKEN:
                return  # by the earlier try, which doesn't show yet
            self._maybe_accepted |= error.maybe_applied
            raise
        self._accepted = self._maybe_accepted = True

    async def _take(self, held: Attachment) -> AwsError | None:
        self._was_elsewhere = True
        holder = await look_at(self._tools.aws.ec2, held.instance, self._instance)
        went_off = self._machines[holder.id].settled(holder.state, asyncio.get_running_loop().time())
        if why := holder.objection(self._tools):
            if holder.state in STOPPING:
                return None
            raise CannotMove(f"{self._thing.id} {why}: detach it there first, if nothing uses it")
        force = went_off or holder.state == "terminated"
        if held.state in LEAVING and (self._forced or not force):
            return None
        error = await _ask(lambda: self._thing.detach(held, force=force))
        self._forced = force and error is None
        return error

    def _too_late(self, now: Attachment | None, took_s: float) -> CannotMove:
        if now is None:
            why = f"{self._thing.id} isn't attached after {took_s:.0f} s, nor refused"
            return CannotMove(why, passing=self._was_elsewhere)
        why = f"{self._thing.id} is still {now} after {took_s:.0f} s"
        leaving = now.state in LEAVING
        if leaving and now.instance != self._instance:
            why += f"; stop {now.instance} or, if it is certainly off, detach it there by force"
        return CannotMove(why, passing=leaving or self._was_elsewhere)


async def look_at(ec2: Ec2, instance: str, here: str) -> Holder:
    """The state of an instance, and all its addresses in the VPC of `here`, this one; raises AwsError."""
    if not instance:
        return Holder("", "not visible", frozenset())
    answer = await patiently(lambda: ec2("describe_instances", InstanceIds=[instance, here]))
    seen = {each["InstanceId"]: each for group in answer["Reservations"] for each in group["Instances"]}
    if instance not in seen:
        return Holder(instance, "not visible", frozenset())
    found = seen[instance]
    near = found.get("VpcId") == seen.get(here, {}).get("VpcId")
    return Holder(instance, found["State"]["Name"], _addresses(found) if near else frozenset())


async def _ask(change: Callable[[], Awaitable[None]]) -> AwsError | None:
    """Send a change; its error if nobody answered, for then the next reading tells."""
    try:
        await patiently(change)
    except AwsError as error:
        if error.passing:
            return error
        if error.code not in LOOK_AGAIN:
            raise
    return None


def _addresses(instance: dict[str, Any]) -> frozenset[str]:
    """Private and public, of all its interfaces."""
    found = [instance.get("PrivateIpAddress"), instance.get("PublicIpAddress")]
    for interface in instance.get("NetworkInterfaces", ()):
        found += [each["Ipv6Address"] for each in interface.get("Ipv6Addresses", ())]
        for private in interface.get("PrivateIpAddresses", ()):
            found += [private["PrivateIpAddress"], private.get("Association", {}).get("PublicIp")]
    return frozenset(each for each in found if each)
