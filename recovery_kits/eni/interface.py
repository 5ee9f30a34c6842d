"""A network interface as EC2 describes it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from recovery_kits.attachment.attachable import Attachable, Seen
from recovery_kits.attachment.move import Attachment
from recovery_kits.contract import Tools


class EniInterface(Attachable):
    """One network interface; its place at an instance is the device index."""

    noun = "network_interface"
    key, place_key = "interface", "device_index"
    elsewhere = "use the kits route and ip, which move a virtual IP across zones"

    def __init__(self, name: str, device_index: int, mac: str, tools: Tools) -> None:
        super().__init__(name, device_index, tools)
        self._mac = mac

    def read(self, told: Mapping[str, Any]) -> Seen:
        """One of DescribeNetworkInterfaces' interfaces."""
        held = told.get("Attachment") or {}
        state, name = held.get("Status", "detached"), held.get("AttachmentId", "")
        keep = f"--network-interface-id {self.id} --attachment AttachmentId={name},DeleteOnTermination=false"
        attached = state != "detached"
        return Seen(
            zone=told["AvailabilityZone"],
            attachment=Attachment(held.get("InstanceId", ""), state, name) if attached else None,
            never=self._never(told, held if attached else {}),
            detach=f"aws ec2 detach-network-interface --attachment-id {name}",
            outlive=f"aws ec2 modify-network-interface-attribute {keep}"
            if attached and held.get("DeleteOnTermination")
            else "",
        )

    def places(self, instance: Mapping[str, Any]) -> dict[str | int, str]:
        """Its interfaces by device index."""
        interfaces = instance.get("NetworkInterfaces", ())
        return {each["Attachment"]["DeviceIndex"]: each["NetworkInterfaceId"] for each in interfaces}

    def attaching(self) -> dict[str, Any]:
        """The device index."""
        return {"DeviceIndex": self._place}

    def detaching(self, attachment: Attachment) -> dict[str, Any]:
        """By the attachment's own name."""
        return {"AttachmentId": attachment.id}

    def _never(self, told: Mapping[str, Any], held: Mapping[str, Any]) -> tuple[str, str] | None:
        kind, mac = told.get("InterfaceType", "interface"), told["MacAddress"].lower()
        if told.get("RequesterManaged") or kind not in {"interface", "efa"}:
            return f"{self.id} is a {kind} interface of AWS's own", "create one for the cluster"
        if mac != self._mac:
            return f"{self.id} has the MAC address {mac}, not {self._mac}", f'set mac = "{mac}"'
        if held.get("DeviceIndex") == 0:
            why = f"{self.id} is the primary interface of {held.get('InstanceId')}, which can't be detached"
            return why, "create another for the cluster: aws ec2 create-network-interface"
        return None
