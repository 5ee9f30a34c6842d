"""A network interface (ENI) that is attached to the active node, within one availability zone.

Keeps, besides what attachment/kit.py says: with its link down the interface carries nothing. Its addresses
are not this kit's: they come by DHCP, or by the kit ip above.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, ClassVar

from msgspec import Meta

from agent.core.model import Thing
from recovery_kits.attachment.kit import AttachedKit, WaitMs
from recovery_kits.aws.eni_lookup import InterfaceId
from recovery_kits.contract import CommandFailed, Permission, Tools
from recovery_kits.eni.interface import EniInterface
from recovery_kits.eni.link import EniDevice, find_link


@dataclass(frozen=True, kw_only=True)
class EniParameters:
    """[hierarchy.….resource.…] with kit = "eni"."""

    interface: Annotated[InterfaceId, Meta(description="The ENI, in the zone that all nodes are in.")]
    mac: Annotated[
        str,
        Meta(
            description="Its MAC address: by this a node knows the device without asking AWS.",
            pattern=r"^([0-9a-f]{2}:){5}[0-9a-f]{2}\Z",
            examples=["0a:1b:2c:3d:4e:5f"],
        ),
    ]
    device_index: Annotated[
        int, Meta(description="EC2's number for the attachment, free on every node.", ge=1, le=63)
    ] = 1
    wait_ms: WaitMs = 120_000


class EniKit(AttachedKit[EniParameters, EniDevice]):
    """One interface, e.g. eni-0123456789abcdef0."""

    kind = "eni"
    brings = ("network devices",)
    summary = "a network interface that is attached to the active node, within one availability zone"
    Parameters: ClassVar[type[Any]] = EniParameters
    program = "ip", "iproute2"

    def __init__(self, parameters: EniParameters, tools: Tools, *, root: Path = Path("/")) -> None:
        interface = EniInterface(parameters.interface, parameters.device_index, parameters.mac, tools)
        super().__init__(parameters, tools, interface, parameters.wait_ms)
        self._root = root

    @classmethod
    def touches(cls, parameters: EniParameters) -> tuple[Thing, ...]:
        """The interface, and its number on the node."""
        at = Thing(f"network interface number {parameters.device_index}", local=True)
        return Thing(f"network interface {parameters.interface}"), at

    @classmethod
    def permissions(cls, parameters: EniParameters) -> tuple[Permission, ...]:
        """Attach and detach this interface, at whatever instances the nodes are; see both."""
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
        """Attach it here as AttachedKit does, and set its link up."""
        await self._set("restore", await self._attach(), up=True)

    async def remove(self) -> None:
        """Set its link down, if it is here at all."""
        if link := self._device():
            await self._set("remove", link, up=False)

    def details(self) -> Mapping[str, Any]:
        """The interface as it was last seen."""
        link = self._device()
        device = link.name if link else None
        return {"interface": self.parameters.interface, "device": device, **super().details()}

    async def _set(self, action: str, link: EniDevice, *, up: bool) -> None:
        """Set the link up or down, and see that it is; gone meanwhile is as good as down."""
        if link.up is up:
            return
        try:
            await self.tools.run("ip", "link", "set", "dev", link.name, "up" if up else "down")
        except (CommandFailed, OSError) as problem:
            if up or self._device():
                raise self.error(action, str(problem)) from problem
        now = self._device()
        if (now is not None and now.up is not up) or (now is None and up):
            raise self.error(action, f"ip(8) said it had worked, but {self._trouble() or 'the link is up'}")

    def _device(self) -> EniDevice | None:
        return find_link(self._root, self.parameters.mac)

    def _trouble(self) -> str:
        link = self._device()
        if link is None:
            return f"no device has the MAC address {self.parameters.mac}"
        return "" if link.up else f"{link.name} is down"
