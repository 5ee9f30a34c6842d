"""Parsing of EC2's description of an EBS volume, and the arguments to attach and detach the volume."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from recovery_kits.attachment.attachable import Attachable, Description
from recovery_kits.attachment.move import Attachment

USABLE_STATES = frozenset({"available", "in-use"})


class Volume(Attachable):
    """An EBS volume. Its slot on an instance is the EC2 device name, such as /dev/sdf."""

    resource_type = id_key = "volume"
    slot_key = "device_name"
    multi_zone_remedy = "for nodes in different zones, use the mirror kit, which keeps a replica on each node"

    def parse(self, entry: Mapping[str, Any]) -> Description:
        """Parse one volume of a DescribeVolumes response."""
        attachments: Sequence[Mapping[str, Any]] = entry.get("Attachments", ())
        attachment = next((item for item in attachments if item["State"] != "detached"), {})
        instance = attachment.get("InstanceId", "")
        mappings = json.dumps(
            [{"DeviceName": attachment.get("Device"), "Ebs": {"DeleteOnTermination": False}}]
        )
        retain = f"modify-instance-attribute --instance-id {instance} --block-device-mappings '{mappings}'"
        return Description(
            zone=entry["AvailabilityZone"],
            attachment=Attachment(instance, attachment["State"]) if attachment else None,
            blocker=self._permanent_blocker(entry),
            detach_command="unmount the volume on the instance that it is attached "
            "to, then run: aws ec2 detach-volume "
            f"--volume-id {self.id} --instance-id {instance}",
            retain_command=f"aws ec2 {retain}" if attachment.get("DeleteOnTermination") else "",
        )

    def occupied_slots(self, instance: Mapping[str, Any]) -> dict[str | int, str]:
        """Map each device name in use on a described instance to the ID of the attached volume."""
        disks = instance.get("BlockDeviceMappings", ())
        return {disk["DeviceName"]: disk.get("Ebs", {}).get("VolumeId", "another disk") for disk in disks}

    def attach_arguments(self) -> dict[str, Any]:
        """Return the device name argument of AttachVolume."""
        return {"Device": self._slot}

    def detach_arguments(self, attachment: Attachment) -> dict[str, Any]:
        """Return DetachVolume arguments that name both the volume and the instance of `attachment`."""
        return {"VolumeId": self.id, "InstanceId": attachment.instance}

    def _permanent_blocker(self, entry: Mapping[str, Any]) -> tuple[str, str] | None:
        """Return the problem and remedy if the volume has Multi-Attach enabled or is in an unusable state."""
        if entry.get("MultiAttachEnabled"):
            problem = (
                f"{self.id} has Multi-Attach enabled, so another node could write to it at the same time"
            )
            return problem, "use a volume without Multi-Attach, or use the mirror kit"
        if (state := entry["State"]) not in USABLE_STATES:
            problem = f"{self.id} cannot be attached because its state is {state}"
            return problem, f"aws ec2 describe-volume-status --volume-ids {self.id}"
        return None
