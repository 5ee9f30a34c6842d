"""Finds and verifies the argument of `--elastic-ip`."""

from collections.abc import Iterator

from agent.doctor.collect import parse_tables
from agent.doctor.topology import parse_endpoints
from agent.guided.steps import StepError
from agent.provision.entry_points.model import Call, EntryPoint, Nodes
from recovery_kits.elastic_ip.address import Address, parse_address
from recovery_kits.elastic_ip.kit import ElasticIpKit, ElasticIpParameters


def find_elastic_ip(call: Call, nodes: Nodes, argument: str) -> EntryPoint:
    """Return the entry point for the Elastic IP that has the given public address or allocation ID."""
    key = "allocation-id" if argument.startswith("eipalloc-") else "public-ip"
    found = call("ec2", "DescribeAddresses", Filters=[{"Name": key, "Values": [argument]}])["Addresses"]
    if not found:
        raise StepError(
            f"{argument} is not an Elastic IP of this account and region",
            "`aws ec2 describe-addresses` lists them, and `aws ec2 allocate-address` creates one",
        )
    address = parse_address(found[0])
    ids = [interface.id for interface in nodes.interfaces.values()]
    items = call("ec2", "DescribeNetworkInterfaces", NetworkInterfaceIds=ids)["NetworkInterfaces"]
    primary = {item["NetworkInterfaceId"]: item.get("PrivateIpAddress") for item in items}
    serving = [nodes.interfaces[node].id for node in nodes.serving]
    if address.interface and (
        address.interface not in serving or primary[address.interface] != address.private
    ):
        raise StepError(
            f"the Elastic IP {address.public} leads to {address.private} ({address.interface}) instead of "
            f"{nodes.describe_serving()}, and may serve clients there",
            f"choose another address, or move it yourself: {_association_command(address, serving[0])}",
        )
    notes, obstacles = list[str](), list(_network_obstacles(call, nodes))
    for item in items:
        interface, public = item["NetworkInterfaceId"], item.get("Association", {}).get("PublicIp")
        if public and public != address.public:
            text = f"{primary[interface]} loses its public address {public} when it gets the Elastic IP"
            if serving == [interface]:
                obstacles.append(
                    (text, f"if no client uses it, run: {_association_command(address, interface)}")
                )
            else:
                notes.append(f"{text}.")
    dry_run = {"AllocationId": address.allocation, "NetworkInterfaceId": serving[0], "DryRun": True}
    return EntryPoint(
        summary=f"Elastic IP {address.public}",
        identity={"kit": ElasticIpKit.kind, "allocation_id": address.allocation},
        settings={},
        permissions=ElasticIpKit.permissions(ElasticIpParameters(allocation_id=address.allocation)),
        notes=notes,
        obstacles=obstacles,
        probe=("ec2", "AssociateAddress", dry_run),
    )


def _association_command(address: Address, interface: str) -> str:
    return (
        f"aws ec2 associate-address --allocation-id {address.allocation} --network-interface-id {interface}"
    )


def _network_obstacles(call: Call, nodes: Nodes) -> Iterator[tuple[str, str]]:
    """Yield the reasons why a node could not serve the address, or could not reach AWS without it.

    A subnet that routes to an internet gateway has no NAT, and a node that gives up the Elastic IP has no
    public address for some time. It could then neither reach the arbiter nor take the address back.
    """
    filters = [{"Name": "vpc-id", "Values": [nodes.vpc]}]
    tables = parse_tables(call("ec2", "DescribeRouteTables", Filters=filters)).values()
    endpoints = parse_endpoints(call("ec2", "DescribeVpcEndpoints", Filters=filters)).values()
    for node, interface in nodes.interfaces.items():
        table = max(tables, key=lambda table: (interface.subnet in table.subnets, table.main))
        if not any(
            route.target.startswith("igw-") and route.destination.version == 4 for route in table.routes
        ):
            yield (
                f"{node} cannot answer at an Elastic IP: {table.id} has no route to an internet gateway",
                "put the nodes in public subnets, or use --target-group",
            )
        usable = (
            endpoint for endpoint in endpoints if endpoint.has_private_dns or table.id in endpoint.tables
        )
        served = {endpoint.service.rpartition(".")[2] for endpoint in usable}
        if missing := [api for api in nodes.direct_apis if api not in served]:
            yield (
                f"without the Elastic IP, {node} could not reach {' or '.join(missing)} to take over",
                "create a VPC endpoint for each of these APIs, or set HTTPS_PROXY for the agents",
            )
