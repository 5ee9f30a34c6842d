"""Parsing of EC2's description of a network interface, and the arguments to attach and detach it."""

from collections.abc import Mapping
from typing import Any

from recovery_kits.attachment.attachable import Attachable, Description
from recovery_kits.attachment.move import Attachment
from recovery_kits.contract import Tools


class EniInterface(Attachable):
    """An elastic network interface (ENI). Its slot on an instance is the device index."""

    resource_type = "network_interface"
    id_key, slot_key = "interface", "device_index"
    multi_zone_remedy = (
        "for nodes in different zones, use the route and ip kits, which move a virtual IP address"
    )

    def __init__(self, object_id: str, device_index: int, mac: str, tools: Tools) -> None:
        super().__init__(object_id, device_index, tools)
        self._mac = mac

    def parse(self, entry: Mapping[str, Any]) -> Description:
        """Parse one interface of a DescribeNetworkInterfaces response."""
        attachment = entry.get("Attachment") or {}
        state, attachment_id = attachment.get("Status", "detached"), attachment.get("AttachmentId", "")
        options = (
            f"--network-interface-id {self.id} "
            f"--attachment AttachmentId={attachment_id},DeleteOnTermination=false"
        )
        attached = state != "detached"
        return Description(
            zone=entry["AvailabilityZone"],
            attachment=Attachment(attachment.get("InstanceId", ""), state, attachment_id)
            if attached
            else None,
            blocker=self._permanent_blocker(entry, attachment if attached else {}),
            detach_command=f"aws ec2 detach-network-interface --attachment-id {attachment_id}",
            retain_command=f"aws ec2 modify-network-interface-attribute {options}"
            if attached and attachment.get("DeleteOnTermination")
            else "",
        )

    def occupied_slots(self, instance: Mapping[str, Any]) -> dict[str | int, str]:
        """Map each device index in use on a described instance to the ID of the attached interface."""
        interfaces = instance.get("NetworkInterfaces", ())
        return {eni["Attachment"]["DeviceIndex"]: eni["NetworkInterfaceId"] for eni in interfaces}

    def attach_arguments(self) -> dict[str, Any]:
        """Return the device index argument of AttachNetworkInterface."""
        return {"DeviceIndex": self._slot}

    def detach_arguments(self, attachment: Attachment) -> dict[str, Any]:
        """Return DetachNetworkInterface arguments that identify `attachment` by its attachment ID."""
        return {"AttachmentId": attachment.id}

    def _permanent_blocker(
        self, entry: Mapping[str, Any], attachment: Mapping[str, Any]
    ) -> tuple[str, str] | None:
        """Return the problem and remedy for an AWS-managed or primary ENI, or a wrong MAC address."""
        kind, mac = entry.get("InterfaceType", "interface"), entry["MacAddress"].lower()
        if entry.get("RequesterManaged") or kind not in {"interface", "efa"}:
            problem = f"{self.id} is managed by AWS (interface type: {kind}) and cannot be moved"
            return (
                problem,
                "create a separate network interface (ENI) for this resource, and configure that ENI instead",
            )
        if mac != self._mac:
            return f"{self.id} has the MAC address {mac}, not {self._mac}", f'set mac = "{mac}"'
        if attachment.get("DeviceIndex") == 0:
            problem = (
                f"{self.id} is the primary interface of {attachment.get('InstanceId')} and cannot be detached"
            )
            return problem, "create a separate interface for the cluster: aws ec2 create-network-interface"
        return None
