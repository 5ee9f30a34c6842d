"""Recovery kit that attaches a network interface (ENI) to the active node, within one availability zone.

The kit does not configure IP addresses on the interface. They come from DHCP, or from an `ip` resource that
depends on this one.

Invariants, in addition to those of `recovery_kits.attachment.kit`:
- `remove` sets the link down, so the interface carries no traffic although it stays attached.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, ClassVar

from msgspec import Meta

from agent.core.model import Thing
from recovery_kits.attachment.kit import AttachedKit, AttachTimeoutMs
from recovery_kits.aws.eni_lookup import InterfaceId
from recovery_kits.contract import CommandFailed, Finding, Permission, Tools
from recovery_kits.eni.interface import EniInterface
from recovery_kits.eni.link import EniDevice, find_link
from recovery_kits.ip.links import Links
from recovery_kits.linux.connections import Address, ConnectionResetter, DynamicAddresses, check_reset_support


@dataclass(frozen=True, kw_only=True)
class EniParameters:
    """Parameters of a resource with `kit = "eni"`."""

    interface: Annotated[
        InterfaceId,
        Meta(
            description="The ID of the ENI. It must be in the availability zone of all nodes.",
            extra={"safe": True, "same_on_all_nodes": True},
        ),
    ]
    mac: Annotated[
        str,
        Meta(
            description="The MAC address of the ENI. A node uses it to find the device without calling AWS.",
            pattern=r"^([0-9a-f]{2}:){5}[0-9a-f]{2}\Z",
            examples=["0a:1b:2c:3d:4e:5f"],
            extra={"safe": True, "same_on_all_nodes": True},
        ),
    ]
    device_index: Annotated[
        int,
        Meta(
            description="The device index of the attachment in EC2. It must be free on every node.",
            ge=1,
            le=63,
        ),
    ] = 1
    wait_ms: AttachTimeoutMs = 120_000


class EniKit(AttachedKit[EniParameters, EniDevice], DynamicAddresses):
    """Recovery kit that attaches one elastic network interface (ENI) to the active node."""

    kind = "eni"
    brings = ("network devices",)
    summary = "a network interface that is attached to the active node, within one availability zone"
    Parameters: ClassVar[type[Any]] = EniParameters
    program = "ip"

    def __init__(self, parameters: EniParameters, tools: Tools, *, root: Path = Path("/")) -> None:
        interface = EniInterface(parameters.interface, parameters.device_index, parameters.mac, tools)
        super().__init__(parameters, tools, interface, parameters.wait_ms)
        self._root = root
        self._resetter = ConnectionResetter(tools.log)

    @classmethod
    def touches(cls, parameters: EniParameters) -> tuple[Thing, ...]:
        """Return the objects that this resource manages: the interface, and its device index on each node."""
        slot = Thing(f"network interface number {parameters.device_index}", local=True)
        return Thing(f"network interface {parameters.interface}"), slot

    @classmethod
    def permissions(cls, parameters: EniParameters) -> tuple[Permission, ...]:
        """Return the IAM permissions to move this interface between any instances, and to describe both."""
        arn = "arn:{partition}:ec2:{region}:{account}:"
        return (
            Permission(
                why="MoveInterface",
                actions=("ec2:AttachNetworkInterface", "ec2:DetachNetworkInterface"),
                resources=(f"{arn}network-interface/{parameters.interface}", f"{arn}instance/*"),
            ),
            Permission(
                why="SeeInterface", actions=("ec2:DescribeInstances", "ec2:DescribeNetworkInterfaces")
            ),
        )

    async def restore(self) -> None:
        """Attach the interface to this node as `AttachedKit.restore` does, then set its link up."""
        await self._set_link_state("restore", await self._attach(), up=True)

    async def remove(self) -> None:
        """Reset the interface's TCP connections and set its link down. The interface stays attached."""
        if link := self._find_device():
            if link.up:
                await self._resetter.reset(self.current_addresses)
            await self._set_link_state("remove", link, up=False)

    async def validate(self) -> list[Finding]:
        """Check the interface, and note if the kernel cannot reset its connections."""
        return [*await super().validate(), *await check_reset_support()]

    def current_addresses(self) -> list[Address]:
        """Return the IP addresses that the interface has on this node."""
        link = self._find_device()
        return Links().addresses_of(link.name, self.parameters.mac) if link else []

    def details(self) -> Mapping[str, Any]:
        """Return the interface ID, the local device name and the last known attachment."""
        link = self._find_device()
        device = link.name if link else None
        return {"interface": self.parameters.interface, "device": device, **super().details()}

    async def _set_link_state(self, action: str, link: EniDevice, *, up: bool) -> None:
        """Set the link up or down and verify the result. A device that has disappeared counts as down."""
        if link.up is up:
            return
        try:
            await self.tools.run("ip", "link", "set", "dev", link.name, "up" if up else "down")
        except (CommandFailed, OSError) as problem:
            if up or self._find_device():
                raise self.error(action, str(problem)) from problem
        current = self._find_device()
        if (current is not None and current.up is not up) or (current is None and up):
            raise self.error(
                action,
                f"`ip link set` reported success, but {self._device_problem() or 'the link is still up'}",
            )

    def _find_device(self) -> EniDevice | None:
        return find_link(self._root, self.parameters.mac)

    def _device_problem(self) -> str:
        link = self._find_device()
        if link is None:
            return f"no network device has the MAC address {self.parameters.mac}"
        return "" if link.up else f"{link.name} is down"
