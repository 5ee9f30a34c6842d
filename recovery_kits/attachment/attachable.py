"""A volume or a network interface: what EC2 says of it, and what is to be said to EC2 to move it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from agent.aws import AwsError, AwsFault
from recovery_kits.attachment.move import Attachment, CannotMove, look_at
from recovery_kits.contract import ALWAYS, Finding, Tools


@dataclass(frozen=True, kw_only=True)
class Seen:
    """One of them at one moment."""

    zone: str
    attachment: Attachment | None
    never: tuple[str, str] | None  # why no node can have it from the kit, and what to do about it
    detach: str  # the command that detaches it from where it is
    outlive: str  # the command that keeps it when its instance is terminated; "": it is kept


class Attachable(ABC):
    """What EC2 attaches to one instance at a time. `seen` is the last reading.

    EC2 names all alike: a `noun` volume has describe_volumes, VolumeIds, attach_volume and so on.
    """

    noun: ClassVar[str]
    key: ClassVar[str]  # the kit's parameter that names it
    place_key: ClassVar[str]  # the one for its place among those of an instance
    elsewhere: ClassVar[str]  # what to use for nodes in several zones

    def __init__(self, name: str, place: str | int, tools: Tools) -> None:
        self.id, self._place, self._tools = name, place, tools
        self._name = self.noun.title().replace("_", "")
        self.seen: Seen | None = None

    @abstractmethod
    def read(self, told: Mapping[str, Any]) -> Seen:
        """What a description says."""

    @abstractmethod
    def places(self, instance: Mapping[str, Any]) -> dict[str | int, str]:
        """What an instance has, by place, as its description says."""

    @abstractmethod
    def attaching(self) -> dict[str, Any]:
        """What EC2 has to know besides its id and the instance's."""

    @abstractmethod
    def detaching(self, attachment: Attachment) -> dict[str, Any]:
        """That attachment, and no other."""

    async def describe(self) -> Seen:
        """Read it anew; raises AwsError."""
        which: dict[str, Any] = {f"{self._name}Ids": [self.id]}
        answer = await self._tools.aws.ec2(f"describe_{self.noun}s", **which)
        if not (things := answer[f"{self._name}s"]):  # no evidence that there is none
            why = "what was asked for by its id isn't in it"
            raise AwsError(AwsFault.SERVER, f"Describe{self._name}s", "EmptyAnswer", text=why)
        self.seen = self.read(things[0])
        return self.seen

    async def look(self) -> Attachment | None:
        """Where it is attached; raises AwsError, and CannotMove where this node can't have it."""
        zone = (await self._tools.aws.identity()).availability_zone
        seen = await self.describe()
        if never := self._objection(seen, zone):
            raise CannotMove("; ".join(never))
        return seen.attachment

    async def attach(self, instance: str) -> None:
        """Ask EC2 to attach it there; raises AwsError."""
        await self._tools.aws.ec2(
            f"attach_{self.noun}", authority=self._tools.authority, **self._attaching_to(instance)
        )

    async def detach(self, attachment: Attachment, *, force: bool = False) -> None:
        """Ask EC2 to end that attachment, and no other; raises AwsError."""
        which = self.detaching(attachment)
        await self._tools.aws.ec2(
            f"detach_{self.noun}", authority=self._tools.authority, Force=force, **which
        )

    async def findings(self) -> list[Finding]:
        """What would keep this node from getting it, or lose it; raises AwsError."""
        here = await self._tools.aws.identity()
        try:
            seen = await self.describe()
        except AwsError as error:
            if error.kind is not AwsFault.NOT_FOUND:
                raise
            lists = f"aws ec2 describe-{self.noun}s".replace("_", "-")
            problem = f"{self.id} doesn't exist in this region"
            return [Finding(problem, f"correct {self.key}; `{lists}` lists what there is")]
        if never := self._objection(seen, here.availability_zone):
            return [Finding(*never)]
        which = self.detaching(seen.attachment or Attachment(here.instance_id, ""))
        return [
            *await self._place_findings(here.instance_id),
            *await self._holder_findings(seen, here.instance_id),
            *await self._permission_findings("attach", self._attaching_to(here.instance_id)),
            # An attachment that there isn't may have no name.
            *(await self._permission_findings("detach", which) if all(which.values()) else ()),
        ]

    def _attaching_to(self, instance: str) -> dict[str, Any]:
        return {f"{self._name}Id": self.id, "InstanceId": instance, **self.attaching()}

    def _objection(self, seen: Seen, zone: str) -> tuple[str, str] | None:
        """Why it can't be attached to a node in `zone`, and what to do about it."""
        if seen.zone != zone:
            return (
                f"{self.id} is in {seen.zone}, which it can't leave; this node is in {zone}",
                self.elsewhere,
            )
        return seen.never

    async def _place_findings(self, here: str) -> list[Finding]:
        answer = await self._tools.aws.ec2("describe_instances", InstanceIds=[here])
        remedy = f"set {self.place_key} to one that is free on this node"
        return [
            Finding(f"{other} has the {self.place_key.replace('_', ' ')} {self._place} on {here}", remedy)
            for group in answer["Reservations"]
            for instance in group["Instances"]
            if (other := self.places(instance).get(self._place, self.id)) != self.id
        ]

    async def _holder_findings(self, seen: Seen, here: str) -> list[Finding]:
        """What is to be said about the instance that has it now."""
        at, findings = seen.attachment, list[Finding]()
        if at is None:
            return []
        if at.instance != here:
            holder = await look_at(self._tools.aws.ec2, at.instance, here)
            if why := holder.objection(self._tools):
                findings.append(Finding(f"{self.id} {why}", seen.detach))
        if seen.outlive:
            findings.append(Finding(f"{self.id} is deleted when {at.instance} is terminated", seen.outlive))
        return findings

    async def _permission_findings(self, action: str, parameters: dict[str, Any]) -> list[Finding]:
        """Whether EC2 would let this node do it, by a dry run, which changes nothing; raises AwsError."""
        try:
            await self._tools.aws.ec2(f"{action}_{self.noun}", authority=ALWAYS, DryRun=True, **parameters)
        except AwsError as error:
            if error.unanswered:
                raise
            if error.kind is AwsFault.AUTH:
                return [Finding(str(error), error.step)]
        return []  # that it would succeed comes as an error, too: DryRunOperation
