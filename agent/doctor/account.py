"""The checks of `kage doctor` that concern the AWS account, as pure functions of a `Cloud` snapshot.

Each check raises FactUnavailableError if AWS data that it needs could not be fetched.
"""

from collections.abc import Iterator

from agent.config.local_node import preferred_address
from agent.config.model import Address, Config
from agent.core.ids import NodeId
from agent.doctor.cloud import Cloud, PathInterface, VpcRouteTable
from agent.doctor.contract import DoctorVerdict, FactUnavailableError, ok, problem, require_fact, unknown
from agent.system.devices import AUTO
from recovery_kits.route import RouteParameters
from recovery_kits.route.tables import PrefixListId

_WRONG_ADDRESS_REMEDY = (
    "correct the address of the comm path; `aws ec2 describe-network-interfaces` lists the existing ENIs"
)


def check_addresses(config: Config, cloud: Cloud, node: NodeId) -> Iterator[DoctorVerdict]:
    """Check that each node's comm path addresses belong to the ENIs of one running EC2 instance.

    For the local node `node`, also check that this instance is the host on which the check runs.
    """
    interfaces = require_fact(cloud.interfaces)
    for name in config.cluster.nodes:
        node_addresses = _addresses_of(config, name)
        missing = [str(address) for address in node_addresses if str(address) not in interfaces]
        if missing:
            yield problem(
                f"{name}: no ENI in this AWS account has the comm path address {', '.join(missing)}",
                _WRONG_ADDRESS_REMEDY,
            )
            continue
        instance_ids = {interfaces[str(address)].instance for address in node_addresses}
        if instance_ids == {None} or len(instance_ids) > 1:
            names = ", ".join(sorted(instance_id or "no instance" for instance_id in instance_ids))
            yield problem(
                f"{name}: its comm path addresses must belong to one EC2 instance, but belong to {names}",
                "attach all of the node's ENIs to the same instance",
            )
        elif name == node and require_fact(cloud.local_instance_id) not in instance_ids:
            yield problem(
                f"the addresses of {name} belong to {', '.join(map(str, instance_ids))}, but this host is "
                f"{require_fact(cloud.local_instance_id)}",
                "run `kage doctor` on the node that --node specifies, or correct the comm path addresses",
            )
        else:
            yield _check_running(cloud, name, node_addresses[0])


def _check_running(cloud: Cloud, name: NodeId, address: Address) -> DoctorVerdict:
    instance = cloud.instance_of(address)
    if instance.state == "running":
        return ok(f"node {name} is running as EC2 instance {instance.id} in {instance.zone}")
    return problem(
        f"{name}: instance {instance.id} is {instance.state} instead of running",
        f"aws ec2 start-instances --instance-ids {instance.id}",
    )


def check_zones(config: Config, cloud: Cloud) -> Iterator[DoctorVerdict]:
    """Check that each hierarchy with several nodes spans more than one availability zone."""
    for hierarchy in config.cluster.hierarchies:
        zone_names = {cloud.instance_of(_addresses_of(config, node)[0]).zone for node in hierarchy.nodes}
        if len(zone_names) > 1 or len(hierarchy.nodes) == 1:
            yield ok(f"the nodes of {hierarchy.name} are in {', '.join(sorted(zone_names))}")
        else:
            yield problem(
                f"all nodes of {hierarchy.name} are in {zone_names.pop()}, so an outage of that availability "
                "zone would stop the hierarchy",
                "launch one of the nodes in a subnet of another availability zone",
            )


def check_metadata_options(config: Config, cloud: Cloud, *, in_container: bool) -> Iterator[DoctorVerdict]:
    """Check that the instance metadata service (IMDS) is enabled on every node, with a sufficient hop limit.

    A response needs one extra network hop to reach an agent in a container.
    """
    min_hop_limit = 2 if in_container else 1
    for name in config.cluster.nodes:
        instance = cloud.instance_of(_addresses_of(config, name)[0])
        enable_command = (
            f"aws ec2 modify-instance-metadata-options --instance-id {instance.id} --http-endpoint enabled"
        )
        if instance.metadata_endpoint is None or instance.hop_limit is None:
            yield unknown(
                f"{name}: DescribeInstances did not report the instance metadata options of {instance.id}"
            )
        elif instance.metadata_endpoint != "enabled":
            yield problem(
                f"{name}: the instance metadata service (IMDS) is disabled on {instance.id}", enable_command
            )
        elif instance.hop_limit < min_hop_limit:
            text = (
                f"{name}: the IMDS hop limit is {instance.hop_limit}, but an agent in a container needs "
                f"at least {min_hop_limit}"
            )
            yield problem(text, f"{enable_command} --http-put-response-hop-limit {min_hop_limit}")
        else:
            yield ok(f"{name}: IMDS is enabled, with hop limit {instance.hop_limit}")


def check_instance_profiles(config: Config, cloud: Cloud) -> Iterator[DoctorVerdict]:
    """Check that every node has an IAM instance profile, from which its agent gets AWS credentials."""
    for name in config.cluster.nodes:
        instance = cloud.instance_of(_addresses_of(config, name)[0])
        if instance.has_profile:
            yield ok(f"{name}: {instance.id} has an instance profile")
        else:
            yield problem(
                f"{name}: {instance.id} has no instance profile, so its agent has no AWS credentials",
                "create an IAM role with the policy that `kage iam-policy` prints, then run: aws ec2 "
                f"associate-iam-instance-profile --instance-id {instance.id} --iam-instance-profile "
                "Name=…",
            )


def check_source_dest_checks(config: Config, cloud: Cloud) -> Iterator[DoctorVerdict]:
    """Check that the source/destination check is disabled on every ENI that a route resource can point to.

    Otherwise the ENI drops packets for the virtual address, which is not one of its own addresses.
    """
    for tag, node, parameters in _routes(config):
        subject = f"{tag} on {node}"
        try:
            interface, guessed = route_target(config, cloud, node, parameters)
        except FactUnavailableError as error:
            yield unknown(f"{subject}: {error.reason}", error.remedy)
            continue
        if guessed:
            subject += f", assuming that {interface.id} is that node's network device {parameters.device}"
        if interface.checks_source:
            yield problem(
                f"{subject}: the source/destination check is enabled on {interface.id}, so the ENI drops "
                "packets routed to the virtual address",
                f"aws ec2 modify-network-interface-attribute --network-interface-id {interface.id} "
                "--no-source-dest-check",
            )
        else:
            yield ok(f"{subject}: the source/destination check is disabled on {interface.id}")


def route_devices(config: Config) -> set[str]:
    """Return the names of the network devices, such as eth0, that route resources point to."""
    return {parameters.device for _, _, parameters in _routes(config)}


def check_virtual_addresses(config: Config, cloud: Cloud) -> Iterator[DoctorVerdict]:
    """Check that the destination of each route resource is outside the VPC's CIDR blocks.

    Inside those blocks, the VPC's built-in `local` route applies.
    """
    vpc_blocks = require_fact(cloud.vpcs)
    for destination in dict.fromkeys(parameters.destination for _, _, parameters in _routes(config)):
        if isinstance(destination, PrefixListId):
            yield unknown(
                f"cannot check whether {destination} is outside the VPC's CIDR blocks, because it is a "
                "prefix list"
            )
            continue
        overlapping = [
            f"{block} of {vpc}"
            for vpc, blocks in vpc_blocks.items()
            for block in blocks
            if block.overlaps(destination)
        ]
        if overlapping:
            yield problem(
                f"the route destination {destination} overlaps the VPC's CIDR block {', '.join(overlapping)}",
                "choose a virtual address outside the VPC's CIDR blocks",
            )
        else:
            yield ok(f"the route destination {destination} is outside the VPC's CIDR blocks")


def check_client_routes(config: Config, cloud: Cloud) -> Iterator[DoctorVerdict]:
    """Check that every configured route table is associated with a subnet.

    Also report which subnets use one of these tables, and so can reach the virtual address, and which do not.
    """
    tables, subnets = require_fact(cloud.tables), require_fact(cloud.subnets)
    served: set[str] = set()
    routes = [parameters for _, _, parameters in _routes(config)]
    selected = [table for table in tables.values() if any(selects_table(route, table) for route in routes)]
    explicit = {subnet for table in tables.values() for subnet in table.subnets}
    for table in selected:  # `kage check` reports configured route tables that do not exist.
        implicit = (
            {subnet for subnet, vpc in subnets.items() if vpc == table.vpc} - explicit
            if table.main
            else set()
        )
        if associated := {*table.subnets, *implicit}:
            served |= associated
        else:
            yield problem(
                f"route table {table.id} is not associated with any subnet, so no client uses its route",
                f"aws ec2 associate-route-table --route-table-id {table.id} --subnet-id subnet-…",
            )
    if served:
        unserved = ", ".join(sorted(subnets.keys() - served)) or "none"
        yield ok(
            f"subnets with a route to the virtual address: {', '.join(sorted(served))}; subnets without "
            f"one: {unserved}"
        )


def _routes(config: Config) -> Iterator[tuple[str, NodeId, RouteParameters]]:
    for tag, setup in config.resources.items():
        for node, parameters in setup.parameters.items():
            if isinstance(parameters, RouteParameters):
                yield tag, node, parameters


def selects_table(parameters: RouteParameters, table: VpcRouteTable) -> bool:
    """Return whether a route resource selects `table`: by tag, by an existing route, or by table ID."""
    if parameters.tag:
        key, value = parameters.tag
        return table.tags.get(key) == value
    if parameters.route_tables_by:
        return str(parameters.destination) in table.destinations
    return table.id in parameters.route_tables


def route_target(
    config: Config, cloud: Cloud, node: NodeId, parameters: RouteParameters
) -> tuple[PathInterface, bool]:
    """Return the ENI that a route resource points to on `node`, and whether that ENI is a guess.

    Only the node itself knows the names of its devices. For another node, ethN is assumed to be the ENI with
    device index N, which is usually true, and any name to be an instance's only ENI. Only ENIs that carry a
    comm path are known; raise FactUnavailableError for any other.
    """
    address = preferred_address(config, node)
    if parameters.device == AUTO and parameters.interface is None:
        return cloud.interface(address), False
    interfaces = [cloud.interface(address) for address in _addresses_of(config, node)]
    is_local = any(interface.instance == cloud.local_instance_id for interface in interfaces)
    interface_id = parameters.interface or (cloud.devices.get(parameters.device) if is_local else None)
    is_guess = not is_local and parameters.interface is None
    for interface in interfaces:
        if interface.id == interface_id or (is_guess and parameters.device == f"eth{interface.index}"):
            return interface, is_guess
    if is_guess and cloud.instance_of(address).interface_count == 1:
        return interfaces[0], True
    target_name = parameters.interface or parameters.device
    if is_local:
        raise FactUnavailableError(
            f"cannot identify the ENI of {target_name}, because no comm path uses it",
            "`kage check` checks this interface",
        )
    cause = f"only {node} knows which of its ENIs is {target_name}"
    if parameters.interface:
        cause = f"no comm path uses {target_name}, so it can be checked only on {node}"
    raise FactUnavailableError(cause, f"run `kage check` on {node}")


def _addresses_of(config: Config, node: NodeId) -> list[Address]:
    return [path.addresses[node] for path in config.paths]
