"""Parsing of EC2's description of an EBS volume, and the arguments to attach and detach the volume."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from recovery_kits.attachment.attachable import Attachable, Seen
from recovery_kits.attachment.move import Attachment

USABLE = frozenset({"available", "in-use"})


class Volume(Attachable):
    """An EBS volume. Its slot on an instance is the EC2 device name, such as /dev/sdf."""

    noun = key = "volume"
    place_key = "device_name"
    elsewhere = "for nodes in different zones, use the mirror kit, which keeps a replica on each node"

    def read(self, told: Mapping[str, Any]) -> Seen:
        """Parse one volume of a DescribeVolumes response."""
        attachments: Sequence[Mapping[str, Any]] = told.get("Attachments", ())
        attachment = next((item for item in attachments if item["State"] != "detached"), {})
        instance = attachment.get("InstanceId", "")
        mappings = json.dumps(
            [{"DeviceName": attachment.get("Device"), "Ebs": {"DeleteOnTermination": False}}]
        )
        retain = f"modify-instance-attribute --instance-id {instance} --block-device-mappings '{mappings}'"
        return Seen(
            zone=told["AvailabilityZone"],
            attachment=Attachment(instance, attachment["State"]) if attachment else None,
            never=self._never(told),
            detach=f"unmount the volume on that instance, then run: aws ec2 detach-volume "
            f"--volume-id {self.id} --instance-id {instance}",
            outlive=f"aws ec2 {retain}" if attachment.get("DeleteOnTermination") else "",
        )

    def places(self, instance: Mapping[str, Any]) -> dict[str | int, str]:
        """Map each device name in use on a described instance to the ID of the attached volume."""
        disks = instance.get("BlockDeviceMappings", ())
        return {disk["DeviceName"]: disk.get("Ebs", {}).get("VolumeId", "another disk") for disk in disks}

    def attaching(self) -> dict[str, Any]:
        """Return the device name argument of AttachVolume."""
        return {"Device": self._place}

    def detaching(self, attachment: Attachment) -> dict[str, Any]:
        """Return DetachVolume arguments that name both the volume and the instance of `attachment`."""
        return {"VolumeId": self.id, "InstanceId": attachment.instance}

    def _never(self, told: Mapping[str, Any]) -> tuple[str, str] | None:
        """Return the problem and remedy if the volume has Multi-Attach enabled or is in an unusable state."""
        if told.get("MultiAttachEnabled"):
            problem = (
                f"{self.id} has Multi-Attach enabled, so another node could write to it at the same time"
            )
            return problem, "use a volume without Multi-Attach, or use the mirror kit"
        if (state := told["State"]) not in USABLE:
            problem = f"{self.id} cannot be attached because its state is {state}"
            return problem, f"aws ec2 describe-volume-status --volume-ids {self.id}"
        return None
