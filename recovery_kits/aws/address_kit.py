"""The base class for kits that move an IP address between ENIs with a single EC2 call.

Invariants:
- A change is sent only while this node has authority over the hierarchy.
- If a change gets no response, its result is determined by reading the state back. A change that AWS has
  accepted counts as applied, even if it becomes visible only later.
- The address is taken from whichever ENI has it, as a failover requires. EC2 has no compare-and-swap, so a
  former owner's change may be applied after this node's. `reassert` therefore repeats the change without
  checking first.
- `remove` makes no AWS call, because the next owner takes over the address and AWS may be unreachable.
"""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Protocol

from agent.aws import AwsError, AwsFault
from recovery_kits.aws import errors
from recovery_kits.aws.account_kit import AccountKit
from recovery_kits.aws.consistency import ChangeTracker
from recovery_kits.aws.eni_lookup import attachment_findings, own_interface
from recovery_kits.contract import Check, Finding, Tools


class EniParameters(Protocol):
    """Kit parameters that select the target ENI, either by network device name or by ENI ID."""

    @property
    def device(self) -> str: ...
    @property
    def interface(self) -> str | None: ...


class FloatingAddressKit[P: EniParameters](AccountKit[P]):
    """The base class for a kit that assigns one IP address to the ENI of the active node."""

    brings, looks_at = (), ("network devices",)
    aws_services = ("ec2",)
    reasserts = True
    default_check_interval_ms = 30_000  # at most two Describe calls per minute
    names: ClassVar[str]  # the configuration keys to suggest correcting if AWS rejects a validation request

    def __init__(self, parameters: P, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._tracker = ChangeTracker(self)

    @abstractmethod
    async def _assign_to(self, interface: str) -> object:
        """Assign the address to the ENI `interface`, taking it from any other ENI. Raise AwsError on
        failure.
        """

    @abstractmethod
    async def _describe_mismatch(self, interface: str) -> str | None:
        """Return None if the address is assigned to the ENI `interface`, and otherwise describe the mismatch.

        Raise AwsError if the state cannot be read.
        """

    @abstractmethod
    async def _findings(self, eni: Mapping[str, Any]) -> Sequence[Finding]:
        """Return the problems that would prevent assigning the address to an ENI. Raise AwsError on failure.

        `eni` is the ENI's entry in a DescribeNetworkInterfaces response.
        """

    async def restore(self) -> None:
        """Assign the address to this node's ENI, and verify the assignment by reading it back.

        Raise KitError if AWS rejects the change or if the address or device does not exist. Raise Unanswered
        if the result is unknown or this node's authority has expired. Raise NotShownYet if AWS accepted the
        change but does not show it yet.
        """
        try:
            interface = await self._interface()
        except AwsError as error:
            raise errors.to_kit_error(self, "restore", error) from error
        await self._tracker.apply_and_verify(
            "restore", lambda: self._assign_to(interface), lambda: self._describe_mismatch(interface)
        )

    async def remove(self) -> None:
        """Do nothing, because the next owner reassigns the address."""

    async def recover(self) -> None:
        """Reassign the address to this node's ENI."""
        await self.restore()

    async def quick_check(self) -> Check:
        """Check with one Describe call that the address is assigned to this node's ENI.

        The health is UNKNOWN if AWS does not respond.
        """
        try:
            mismatch = await self._describe_mismatch(await self._interface())
        except AwsError as error:
            return errors.to_check(error)
        return self._tracker.check(mismatch)

    async def validate(self) -> list[Finding]:
        """Check that the ENI exists, is attached to this instance and can be assigned the address."""
        try:
            interface = await self._interface()
            try:
                response = await self.tools.aws.ec2(
                    "describe_network_interfaces", NetworkInterfaceIds=[interface]
                )
            except AwsError as error:
                if error.kind is not AwsFault.NOT_FOUND:
                    raise
                problem = f"{interface} does not exist in this region"
                return [Finding(problem, "correct `interface`, or use `device`")]
            eni = response["NetworkInterfaces"][0]
            return [*await attachment_findings(self.tools.aws, eni), *await self._findings(eni)]
        except AwsError as error:
            return [errors.to_finding(error, self.names)]

    async def _interface(self) -> str:
        return await own_interface(self.tools, self.parameters.interface, self.parameters.device)
