"""Harness for the `ebs` kit: a volume, and a fake /dev for each node."""

import sys
from pathlib import Path
from typing import Any

from recovery_kits.contract import ALWAYS, Authority
from recovery_kits.ebs import EbsKit, EbsParameters
from tests.aws_server import REGION
from tests.kits.attachment.harness import FakeAttachable, Zone
from tests.kits.fakes import ScriptedRunner

LINK = "dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_"
CLAIM = (sys.executable, "-I", "-S", "-c")  # Prefix of the command that opens the device exclusively.


class FakeVolume(FakeAttachable):
    """An EBS volume in the fake AWS. Extra constructor arguments are passed to CreateVolume."""

    key, describe_operation, attach_operation, detach_operation = (
        "volume",
        "DescribeVolumes",
        "AttachVolume",
        "DetachVolume",
    )
    response_key, state, missing_id = "Volumes", "State", "vol-0123456789abcdef0"
    detach_command = "aws ec2 detach-volume --volume-id vol-"
    multi_zone_kit, program = "mirror", "blockdev"
    retain_command_suffix = (
        """--block-device-mappings '[{"DeviceName": "/dev/sdf", "Ebs": {"DeleteOnTermination": false}}]'"""
    )

    def __init__(self, zone: Zone, folder: Path, **volume_options: Any) -> None:
        super().__init__(zone, folder)
        self.run = ScriptedRunner()
        self.run.respond(*CLAIM)
        self.run.respond("blockdev", "--flushbufs")
        with zone.ec2_client() as client:
            request: Any = {"AvailabilityZone": f"{REGION}a", "Size": 8} | volume_options
            self.id: str = client.create_volume(**request)["VolumeId"]
        self.name = f"/{LINK}{self.id.replace('-', '')}"
        for node in ("db-01", "db-03"):
            self.show(node)

    def device(self, node: str) -> Path:
        """Return the path at which the node's kit expects the device."""
        return self.root(node) / self.name[1:]

    def show(self, node: str) -> None:
        self.device(node).parent.mkdir(parents=True, exist_ok=True)
        self.device(node).touch()

    def hide(self, node: str) -> None:
        self.device(node).unlink()

    serve = show

    def command_count(self, node: str) -> int:
        """Return how many commands have run on all nodes, which share one scripted runner."""
        return len(self.run.calls)

    def attach(self, node: str) -> None:
        with self.zone.ec2_client() as client:
            client.attach_volume(VolumeId=self.id, InstanceId=self.zone.instances[node], Device="/dev/sdf")

    def attachment(self, description: dict[str, Any]) -> dict[str, Any]:
        return next(iter(description["Attachments"]), {})

    def missing_device_message(self, node: str) -> str:
        return f"the device {self.device(node)} does not exist"

    def kit(self, node: str, *, authority: Authority = ALWAYS, in_zone: str = "a", **changes: Any) -> EbsKit:
        defaults: dict[str, Any] = {"volume": self.id, "wait_ms": 60_000}
        parameters = EbsParameters(**(defaults | changes))
        tools = self.zone.tools(node, self.run, authority, in_zone)
        return EbsKit(parameters, tools, root=self.root(node))
