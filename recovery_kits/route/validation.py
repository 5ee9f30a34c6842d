"""Checks that `kage check` runs on the route tables, ENI and prefix list of a `route` resource."""

import shlex
from collections.abc import Collection

from agent.aws import AwsError, AwsFault
from recovery_kits.contract import Aws, Finding
from recovery_kits.route.parameters import RouteParameters
from recovery_kits.route.tables import Destination, PrefixListId, RouteTable, destination_parameter


def missing_table_finding(table: str) -> Finding:
    """Return the finding for a configured route table that does not exist."""
    return Finding(
        f"route table {table} does not exist in this region",
        "correct route_tables; `aws ec2 describe-route-tables` lists the existing tables",
    )


def no_tables_finding(parameters: RouteParameters, vpc: str) -> Finding:
    """Return the finding for a `route_tables_by` search that succeeded but matched no table."""
    if tag := parameters.tag:
        key, value = tag
        return Finding(
            f"no route table in {vpc} has the tag {key}={value}",
            "tag the table of each subnet that must reach the destination: aws ec2 create-tags "
            f"--resources rtb-… --tags {shlex.quote(f'Key={key},Value={value}')}",
        )
    destination = parameters.destination
    return Finding(
        f"no route table in {vpc} has a route to {destination}",
        "create the initial route in the table of each subnet that must "
        "reach the destination: aws ec2 create-route "
        f"--route-table-id rtb-… {_destination_option(destination)} --network-interface-id eni-…",
    )


def untagged_finding(parameters: RouteParameters, tables: Collection[str], *, is_routed: bool) -> Finding:
    """Return the note for tables that have lost their tag, and unless `is_routed` also their route."""
    assert parameters.tag
    (key, value), ids = parameters.tag, sorted(tables)
    effect = (
        f"a route to {parameters.destination} remains there, which may not follow a takeover"
        if is_routed
        else f"clients there have lost their route to {parameters.destination}"
    )
    return Finding(
        f"the tag {key}={value} is missing from the route table {', '.join(ids)}, and {effect}",
        f"aws ec2 create-tags --resources {' '.join(ids)} --tags {shlex.quote(f'Key={key},Value={value}')}",
        note=True,
    )


def inclusion_command(parameters: RouteParameters, table: str, target: str) -> str:
    """Return the AWS CLI command after which the search finds a table, or "" if the tables are listed."""
    if parameters.route_tables:
        return ""
    if tag := parameters.tag:
        return f"aws ec2 create-tags --resources {table} --tags {shlex.quote(f'Key={tag[0]},Value={tag[1]}')}"
    destination = _destination_option(parameters.destination)
    return f"aws ec2 create-route --route-table-id {table} {destination} --network-interface-id {target}"


def foreign_route_finding(table: RouteTable, destination: Destination) -> Finding:
    """Return the finding for a route that may belong to another cluster."""
    return Finding(
        f"{table.id} routes {destination} to {table.target}, which belongs to no node of the cluster",
        f"choose another address, or if that route is unused, run: {delete_command(table.id, destination)}",
        access=True,
    )


def delete_command(table: str, destination: Destination) -> str:
    """Return the AWS CLI command that deletes a route."""
    return f"aws ec2 delete-route --route-table-id {table} {_destination_option(destination)}"


def _destination_option(destination: Destination) -> str:
    (name,) = destination_parameter(destination)
    option = {
        "DestinationCidrBlock": "--destination-cidr-block",
        "DestinationIpv6CidrBlock": "--destination-ipv6-cidr-block",
        "DestinationPrefixListId": "--destination-prefix-list-id",
    }[name]
    return f"{option} {destination}"


async def interface_findings(
    aws: Aws, parameters: RouteParameters, interface: str, vpcs: Collection[str]
) -> list[Finding]:
    """Check that the ENI exists, accepts routed packets, and is in the same VPC as the route tables.

    `vpcs` contains the VPC IDs of the tables. Raises AwsError if the EC2 call fails.
    """
    try:
        response = await aws.ec2("describe_network_interfaces", NetworkInterfaceIds=[interface])
    except AwsError as error:
        if error.kind is not AwsFault.NOT_FOUND:
            raise
        return [Finding(f"{interface} does not exist in this region", "correct `interface`, or use `device`")]
    findings: list[Finding] = []
    eni = response["NetworkInterfaces"][0]
    if eni.get("SourceDestCheck", True) and not parameters.repair_source_dest_check:
        findings.append(
            Finding(
                f"{interface} drops packets for the destination because its source/dest check is enabled",
                "aws ec2 modify-network-interface-attribute "
                f"--network-interface-id {interface} --no-source-dest-check",
                access=True,
                unreachable=""
                if isinstance(parameters.destination, PrefixListId)
                else str(parameters.destination),
            )
        )
    if other_vpcs := sorted(set(vpcs) - {eni["VpcId"]}):
        problem = f"{interface} is in {eni['VpcId']}, but some route tables are in {', '.join(other_vpcs)}"
        remedy = "correct route_tables or vpc, so that the tables and the ENI are in the same VPC"
        findings.append(Finding(problem, remedy))
    return findings


async def prefix_list_findings(aws: Aws, parameters: RouteParameters) -> list[Finding]:
    """Check that the destination exists if it is a managed prefix list. Raises AwsError if the call fails."""
    wanted = parameters.destination
    if not isinstance(wanted, PrefixListId):
        return []
    response = await aws.ec2(
        "describe_managed_prefix_lists",
        role=parameters.role_arn,
        Filters=[{"Name": "prefix-list-id", "Values": [wanted]}],
    )
    if response["PrefixLists"]:
        return []
    remedy = "correct destination; `aws ec2 describe-managed-prefix-lists` shows the existing lists"
    return [Finding(f"prefix list {wanted} does not exist in this region", remedy)]
