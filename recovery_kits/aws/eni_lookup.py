"""Finds and validates the ENI that a kit uses, which is given either by its ID or by a local network
device.
"""

import contextlib
from collections.abc import Mapping
from typing import Annotated, Any

from msgspec import Meta

from agent.aws import AwsError, AwsFault
from agent.system.devices import AUTO, device_with_address
from recovery_kits.contract import Aws, Finding, Tools

InterfaceId = Annotated[str, Meta(pattern=r"^eni-[0-9a-f]{8,17}\Z", examples=["eni-0123456789abcdef0"])]
DeviceParameter = Annotated[
    str,
    Meta(
        description='The network device whose ENI receives the traffic. `"auto"` selects the device that '
        "has the node's address on the preferred comm path.",
        min_length=1,
        extra={"safe": True, "suggest": "device"},
    ),
]
InterfaceParameter = Annotated[
    InterfaceId | None,
    Meta(description="The ID of the ENI to use instead of the ENI of `device`.", extra={"safe": True}),
]


async def own_interface(tools: Tools, interface: str | None, device: str) -> str:
    """Return the ID of the ENI that a resource's `interface` and `device` select. Raise AwsError on failure.

    A missing comm path address is inconclusive, because a DHCP client can remove it for a moment.
    """
    if device != AUTO or interface:
        return await find_interface(tools.aws, interface, device)
    address = tools.site.nodes[tools.node][0]
    try:
        found, reason = device_with_address(address), f"no network device has this node's address {address}"
    except OSError as error:
        found, reason = None, f"cannot list this host's network devices: {error}"
    if found is None:
        raise AwsError(AwsFault.SERVER, "find the ENI", "NoSuchDevice", text=reason)
    return await find_interface(tools.aws, None, found)


async def find_interface(aws: Aws, interface: str | None, device: str) -> str:
    """Return `interface` if it is set, and otherwise the ID of the ENI that backs `device`.

    Raise AwsError on failure. Its kind is NOT_FOUND if the device is not an ENI of this instance, even after
    the instance metadata has been reread.
    """
    if interface:
        return interface
    identity = await aws.identity()
    with contextlib.suppress(AwsError):
        return identity.interface(device)
    # The ENI may have been attached after the identity was cached.
    return (await aws.refresh_identity()).interface(device)


async def attachment_findings(aws: Aws, eni: Mapping[str, Any]) -> list[Finding]:
    """Return a finding if the ENI, given as EC2 describes it, is not attached to this instance.

    If one ENI is configured for all nodes, traffic goes to the same instance after every failover, although
    no action fails.
    """
    attachment = eni.get("Attachment", {})
    attached_to = attachment.get("InstanceId")
    if attachment and attached_to is None:
        return []  # In a shared VPC, only the account that owns the instance sees its ID.
    try:
        instance_id = (await aws.identity()).instance_id
    except AwsError as error:  # Return a finding instead of raising, so that the other checks still run.
        remedy = error.step or "retry when IMDS responds"
        return [Finding(str(error), remedy, certain=not error.unanswered, access=error.unanswered)]
    if attached_to == instance_id:
        return []
    problem = (
        f"{eni['NetworkInterfaceId']} is attached to {attached_to or 'no instance'}, "
        f"but this node is {instance_id}"
    )
    return [Finding(problem, "set a separate ENI for each node with `node.NAME.interface`, or use `device`")]
