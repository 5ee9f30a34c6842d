"""An EBS volume as EC2 describes it."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from recovery_kits.attachment.attachable import Attachable, Seen
from recovery_kits.attachment.move import Attachment

USABLE = frozenset({"available", "in-use"})


class Volume(Attachable):
    """One volume; its place at an instance is EC2's name for the attachment, such as /dev/sdf."""

    noun = key = "volume"
    place_key = "device_name"
    elsewhere = "use the kit mirror, which keeps a copy on each node"

    def read(self, told: Mapping[str, Any]) -> Seen:
        """One of DescribeVolumes' volumes."""
        attachments: Sequence[Mapping[str, Any]] = told.get("Attachments", ())
        held = next((each for each in attachments if each["State"] != "detached"), {})
        instance = held.get("InstanceId", "")
        keep = json.dumps([{"DeviceName": held.get("Device"), "Ebs": {"DeleteOnTermination": False}}])
        outlive = f"modify-instance-attribute --instance-id {instance} --block-device-mappings '{keep}'"
        return Seen(
            zone=told["AvailabilityZone"],
            attachment=Attachment(instance, held["State"]) if held else None,
            never=self._never(told),
            detach=f"unmount it there; aws ec2 detach-volume --volume-id {self.id} --instance-id {instance}",
            outlive=f"aws ec2 {outlive}" if held.get("DeleteOnTermination") else "",
        )

    def places(self, instance: Mapping[str, Any]) -> dict[str | int, str]:
        """Its volumes by name."""
        disks = instance.get("BlockDeviceMappings", ())
        return {each["DeviceName"]: each.get("Ebs", {}).get("VolumeId", "another disk") for each in disks}

    def attaching(self) -> dict[str, Any]:
        """The name."""
        return {"Device": self._place}

    def detaching(self, attachment: Attachment) -> dict[str, Any]:
        """From that instance."""
        return {"VolumeId": self.id, "InstanceId": attachment.instance}

    def _never(self, told: Mapping[str, Any]) -> tuple[str, str] | None:
        if told.get("MultiAttachEnabled"):
            why = f"{self.id} has multi-attach on, so being attached keeps no other node from writing"
            return why, "use a volume without it, or the kit mirror"
        if (state := told["State"]) not in USABLE:
            why = f"{self.id} is in the state {state}"
            return why, f"aws ec2 describe-volume-status --volume-ids {self.id}"
        return None
