"""Checks that `kage check` runs on transit gateway route tables and VPC attachments."""

from collections.abc import Collection, Mapping
from typing import Any

from recovery_kits.contract import Aws, Finding
from recovery_kits.transit_gateway_route.parameters import TransitGatewayRouteParameters


async def findings(aws: Aws, parameters: TransitGatewayRouteParameters) -> list[Finding]:
    """Check that each table and its attachment exist on one gateway and can reach this node.

    Raises AwsError if an EC2 call fails.
    """
    role, attachment_of = parameters.role_arn, parameters.attachment_of
    tables = await _tables(aws, attachment_of.keys(), role)
    attachments = await _attachments(aws, set(attachment_of.values()), role)
    found = [
        Finding(
            f"transit gateway route table {table} does not exist in this region",
            "correct route_tables; `aws ec2 describe-transit-gateway-route-tables` lists the existing tables",
        )
        for table in attachment_of
        if table not in tables
    ]
    for table, attachment in attachment_of.items():
        if table in tables and attachment in attachments:
            table_gateway, attachment_gateway = tables[table], attachments[attachment]["TransitGatewayId"]
            if table_gateway != attachment_gateway:
                problem = (
                    f"{table} belongs to {table_gateway}, but {attachment} belongs to {attachment_gateway}"
                )
                found.append(
                    Finding(
                        problem,
                        "in `attachments`, list one attachment for each entry "
                        "of `route_tables`, in the same order",
                    )
                )
    for attachment in sorted(set(attachment_of.values())):
        if attachment in attachments:
            found += await _attachment_findings(aws, attachments[attachment])
        else:
            problem = f"VPC attachment {attachment} does not exist in this region"
            remedy = (
                "correct attachments; `aws ec2 describe-transit-gateway-vpc-attachments` lists the existing "
                "attachments"
            )
            found.append(Finding(problem, remedy, access=True))
    return found


async def _tables(aws: Aws, ids: Collection[str], role: str | None) -> dict[str, str]:
    """Map each of the route table `ids` that exists to the ID of its transit gateway."""
    filters = [{"Name": "transit-gateway-route-table-id", "Values": sorted(ids)}]
    response = await aws.ec2("describe_transit_gateway_route_tables", role=role, Filters=filters)
    listed = response["TransitGatewayRouteTables"]
    return {table["TransitGatewayRouteTableId"]: table["TransitGatewayId"] for table in listed}


async def _attachments(aws: Aws, ids: Collection[str], role: str | None) -> dict[str, dict[str, Any]]:
    """Map each of the VPC attachment `ids` that exists to its EC2 description."""
    filters = [{"Name": "transit-gateway-attachment-id", "Values": sorted(ids)}]
    response = await aws.ec2("describe_transit_gateway_vpc_attachments", role=role, Filters=filters)
    return {entry["TransitGatewayAttachmentId"]: entry for entry in response["TransitGatewayVpcAttachments"]}


async def _attachment_findings(aws: Aws, attachment: Mapping[str, Any]) -> list[Finding]:
    """Check that the attachment is available, is in this node's VPC, and has a subnet in this node's zone."""
    name, state = attachment["TransitGatewayAttachmentId"], attachment["State"]
    if state != "available":
        return [
            Finding(
                f"attachment {name} is not available: its state is {state}",
                "accept the attachment in the transit gateway's account, or create it again",
                access=True,
            )
        ]
    identity = await aws.identity()
    response = await aws.ec2("describe_instances", InstanceIds=[identity.instance_id])
    vpc = response["Reservations"][0]["Instances"][0]["VpcId"]
    if attachment["VpcId"] != vpc:
        problem = f"{name} is an attachment of {attachment['VpcId']}, but this node is in {vpc}"
        return [Finding(problem, "configure each node with the attachment of its own VPC")]
    subnets = await aws.ec2("describe_subnets", SubnetIds=list(attachment["SubnetIds"]))
    zones = {subnet["AvailabilityZone"] for subnet in subnets["Subnets"]}
    if identity.availability_zone in zones:
        return []
    return [
        Finding(
            f"{name} has no subnet in this node's zone {identity.availability_zone}, "
            "so the node's replies cannot reach the transit gateway",
            "aws ec2 modify-transit-gateway-vpc-attachment "
            f"--transit-gateway-attachment-id {name} --add-subnet-ids subnet-…",
            access=True,
        )
    ]
