"""The kits of an address that AWS leads to one ENI, and to another by one call.

Keeps:
- a change goes out by this node's authority: without it nothing is sent;
- a change that nobody answered is settled by reading back, not by its error; one that AWS accepted counts,
  though it may show later;
- the address is taken from wherever it is: that is what a failover asks for. EC2 has no compare-and-set, so a
  former owner's change may land after this node's: `reassert` writes again without looking first;
- `remove` calls nothing: the address belongs to whoever takes it next, and AWS may be out of reach.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Protocol, TypeVar

from agent.aws import AwsError, AwsFault
from recovery_kits.aws import errors
from recovery_kits.aws.consistency import Settling
from recovery_kits.aws.eni_lookup import find_interface, place_findings
from recovery_kits.contract import Check, Finding, Kit, Tools


class Led(Protocol):
    """Parameters that say to which ENI."""

    @property
    def device(self) -> str: ...
    @property
    def interface(self) -> str | None: ...


P = TypeVar("P", bound=Led)


class MovedAddressKit(Kit[P]):
    """Leads one address to the ENI of the active node."""

    brings, looks_at = (), ("network devices",)
    aws_services = ("ec2",)
    reasserts = True
    default_check_interval_ms = 30_000  # at most two Describe calls a minute
    names: ClassVar[str]  # the parameters that AWS is asked about, for people

    def __init__(self, parameters: P, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._settling = Settling(self)

    @abstractmethod
    async def _lead_to(self, interface: str) -> object:
        """Ask AWS to, from wherever it is; raises AwsError."""

    @abstractmethod
    async def _why_not(self, interface: str) -> str | None:
        """What is wrong unless it leads there; raises AwsError."""

    @abstractmethod
    async def _findings(self, eni: Mapping[str, Any]) -> Sequence[Finding]:
        """What would keep it from being led to the ENI, as EC2 describes that; raises AwsError."""

    async def restore(self) -> None:
        """Lead it to this node's ENI, and read back that it is there.

        Raises KitError where AWS refuses it or there is no such address or device; Unanswered where nobody
        could tell, and where this node may not act any more; NotShownYet where AWS accepted it.
        """
        try:
            interface = await self._interface()
        except AwsError as error:
            raise errors.failure(self, "restore", error) from error
        await self._settling.settle(
            "restore", lambda: self._lead_to(interface), lambda: self._why_not(interface)
        )

    async def remove(self) -> None:
        """Nothing: the address is left to the next owner."""

    async def recover(self) -> None:
        """Take it back."""
        await self.restore()

    async def quick_check(self) -> Check:
        """One Describe call; UNKNOWN unless AWS answered it."""
        try:
            why = await self._why_not(await self._interface())
        except AwsError as error:
            return errors.check(error)
        return self._settling.check(why)

    async def validate(self) -> list[Finding]:
        """Whether the ENI is there, is this node's and could have the address."""
        try:
            interface = await self._interface()
            try:
                answer = await self.tools.aws.ec2(
                    "describe_network_interfaces", NetworkInterfaceIds=[interface]
                )
            except AwsError as error:
                if error.kind is not AwsFault.NOT_FOUND:
                    raise
                problem = f"{interface} doesn't exist in this region"
                return [Finding(problem, "correct `interface`, or use `device`")]
            eni = answer["NetworkInterfaces"][0]
            return [*await place_findings(self.tools.aws, eni), *await self._findings(eni)]
        except AwsError as error:
            return [errors.finding(error, self.names)]

    async def _interface(self) -> str:
        return await find_interface(self.tools.aws, self.parameters.interface, self.parameters.device)
