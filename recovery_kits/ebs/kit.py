"""Recovery kit that attaches an EBS volume to the active node, within one availability zone.

Invariants, in addition to those of `recovery_kits.attachment.kit`:
- `remove` succeeds only if nothing on this node holds the device exclusively and its buffers are flushed.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, ClassVar

from msgspec import Meta

from agent.aws import AwsError
from agent.config.errors import BadParameter
from agent.core.model import Thing
from recovery_kits.attachment.kit import AttachedKit, AttachTimeoutMs
from recovery_kits.attachment.move import Attachment
from recovery_kits.contract import CommandFailed, Permission, Tools
from recovery_kits.ebs.volume import Volume
from recovery_kits.filesystem.unmount import device_busy_reason
from recovery_kits.linux.disks import ebs_link

CLAIM_GRACE_S = 2.0  # How long to wait for exclusive access, because udev may briefly open the device.
DETACH_TIMEOUT_S = 5.0  # The maximum time that `detach_on_remove` adds to `remove`.
VolumeId = Annotated[str, Meta(pattern=r"^vol-[0-9a-f]{8,17}\Z", examples=["vol-0123456789abcdef0"])]


@dataclass(frozen=True, kw_only=True)
class EbsParameters:
    """Parameters of a resource with `kit = "ebs"`."""

    volume: Annotated[
        VolumeId,
        Meta(
            description="The ID of the volume. It must be in the availability zone of all nodes.",
            extra={"safe": True, "same_on_all_nodes": True},
        ),
    ]
    device_name: Annotated[
        str,
        Meta(
            description="The device name of the attachment in EC2. No other volume of the node may use it.",
            pattern=r"^/dev/(sd[b-z]|xvd[b-z][a-z]?)\Z",
            examples=["/dev/sdf"],
            extra={"safe": True},
        ),
    ] = "/dev/sdf"
    device_link: Annotated[
        Path | None,
        Meta(
            description="The path of the device on the node. Defaults to the udev link that contains the "
            "volume ID.",
            examples=["/dev/xvdf"],
        ),
    ] = None
    detach_on_remove: Annotated[
        bool,
        Meta(description="Ask EC2 to detach the volume after `remove`, which speeds up the next restore."),
    ] = False
    wait_ms: AttachTimeoutMs = 120_000

    def __post_init__(self) -> None:
        """Reject a `device_link` outside /dev, because accessing such a path could block on a hung disk."""
        link = self.device_link
        if link and (not link.is_relative_to("/dev") or ".." in link.parts):
            raise BadParameter("device_link", f"{link} is not allowed; use a path under /dev")

    @property
    def device(self) -> Path:
        """Return the path of the volume's device on the node: `device_link`, or udev's link by default."""
        return self.device_link or Path(ebs_link(self.volume))


class EbsKit(AttachedKit[EbsParameters, Path]):
    """Recovery kit that attaches one EBS volume to the active node."""

    kind = "ebs"
    brings = ("disks",)
    summary = "an EBS volume that is attached to the active node, within one availability zone"
    Parameters: ClassVar[type[Any]] = EbsParameters
    program = "blockdev"
    where_else = "find the device with `lsblk -o +SERIAL` and set device_link to its path"

    def __init__(self, parameters: EbsParameters, tools: Tools, *, root: Path = Path("/")) -> None:
        volume = Volume(parameters.volume, parameters.device_name, tools)
        super().__init__(parameters, tools, volume, parameters.wait_ms)
        self._path = root / parameters.device.relative_to("/")

    @classmethod
    def touches(cls, parameters: EbsParameters) -> tuple[Thing, ...]:
        """Return the objects that this resource manages: the volume, and its EC2 device name on each node."""
        slot = Thing(f"attachment {parameters.device_name}", local=True)
        return Thing(f"volume {parameters.volume}"), slot

    @classmethod
    def permissions(cls, parameters: EbsParameters) -> tuple[Permission, ...]:
        """Return the IAM permissions to move this volume between any instances, and to describe both."""
        arn = "arn:{partition}:ec2:{region}:{account}:"
        return (
            Permission(
                why="MoveVolume",
                actions=("ec2:AttachVolume", "ec2:DetachVolume"),
                resources=(f"{arn}volume/{parameters.volume}", f"{arn}instance/*"),
            ),
            Permission(why="SeeVolume", actions=("ec2:DescribeInstances", "ec2:DescribeVolumes")),
        )

    async def remove(self) -> None:
        """Verify that the device is not in use on this node, and flush its buffers.

        The volume stays attached unless `detach_on_remove` is set.
        """
        if self._find_device():
            await self._flush(str(self._path))
        if self.parameters.detach_on_remove:
            await self._try_detach()

    def details(self) -> Mapping[str, Any]:
        """Return the volume ID, the device path and the last known attachment."""
        parameters = self.parameters
        return {"volume": parameters.volume, "device": str(parameters.device), **super().details()}

    async def _flush(self, device: str) -> None:
        if reason := await device_busy_reason(device, self.tools, grace_s=CLAIM_GRACE_S):
            raise self.error("remove", f"{device} is still in use on this node: {reason}")
        try:
            await self.tools.run("blockdev", "--flushbufs", device)
        except (CommandFailed, OSError) as problem:
            if (
                self._find_device()
            ):  # The error is irrelevant if the volume has been detached in the meantime.
                raise self.error("remove", str(problem)) from problem

    async def _try_detach(self) -> None:
        """Ask EC2 to detach the volume from this node.

        A failure is only logged, because the next owner detaches the volume anyway.
        """
        try:
            async with asyncio.timeout(DETACH_TIMEOUT_S):
                own_instance = (await self.tools.aws.identity()).instance_id
                await self._attachable.detach(Attachment(own_instance, "attached"))
        except (AwsError, TimeoutError) as error:
            reason = str(error) or f"no response within {DETACH_TIMEOUT_S:g} s"
            self.tools.log(f"cannot detach {self.parameters.volume}, so it stays attached for now: {reason}")

    def _find_device(self) -> Path | None:
        return self._path if self._path.exists() else None

    def _device_problem(self) -> str:
        return "" if self._find_device() else f"the device {self._path} does not exist"
