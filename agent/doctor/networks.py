"""Checks whether security groups allow the traffic between cluster nodes, by evaluating their rules offline.

The evaluation follows "Security group rules" in the Amazon VPC user guide: rules can only allow traffic, the
rules of all groups of an ENI are combined, and a rule that references a group matches the private addresses
of the ENIs in that group.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import permutations

from agent.config.model import Address, Config
from agent.config.ports import AFFINITY, MIRRORS, NODE_TRAFFIC, TUNNEL
from agent.core.ids import NodeId
from agent.doctor.cloud import Cloud, PathInterface, SecurityGroup, SecurityGroupRule
from agent.doctor.contract import DoctorOutcome, DoctorVerdict, ok, problem, require_fact, unknown

_PROTOCOL_NUMBERS = {"tcp": "6", "udp": "17"}


@dataclass(frozen=True, kw_only=True)
class TrafficFlow:
    """A traffic flow that the cluster requires, from one node to a port of another node on one comm path."""

    purpose: str  # The kind of traffic, such as "heartbeats".
    path: str  # The name of the comm path.
    protocol: str
    port: int
    sender: NodeId
    receiver: NodeId
    source: Address
    target: Address


def required_flows(config: Config) -> Iterator[TrafficFlow]:
    """Yield every required traffic flow between the nodes, with each direction as a separate flow."""
    mirrors, gateways = config.mirror_ports(), config.gateway_nodes()
    preferred = min(config.paths, key=lambda path: path.priority, default=None)
    for path in config.paths:
        uses = [(row, row.purpose, path.port, set(path.addresses)) for row in NODE_TRAFFIC if row.is_agent]
        uses += [(MIRRORS, f"mirror {tag}", port, set(nodes)) for tag, (port, nodes) in mirrors.items()]
        if path is preferred:
            uses += [
                (TUNNEL, f"the tunnel of {tag}", TUNNEL.default_port, set(nodes))
                for tag, nodes in gateways.items()
            ]
            uses += [
                (AFFINITY, f"the affinity of {tag}", port, set(nodes))
                for tag, (port, nodes) in config.affinity_ports().items()
            ]
        for (sender, source), (receiver, target) in permutations(path.addresses.items(), 2):
            for traffic, purpose, port, nodes in uses:
                if {sender, receiver} <= nodes:
                    yield TrafficFlow(
                        purpose=purpose,
                        path=path.name,
                        protocol=traffic.protocol,
                        port=port,
                        sender=sender,
                        receiver=receiver,
                        source=source,
                        target=target,
                    )


def check_security_groups(config: Config, cloud: Cloud) -> Iterator[DoctorVerdict]:
    """Check that the security groups allow every required traffic flow between the nodes.

    Yield a verdict for each flow that is blocked or cannot be evaluated, and one summary for all allowed
    flows.
    """
    groups, allowed_count = require_fact(cloud.groups), 0
    for flow in required_flows(config):
        sender, receiver = cloud.interface(flow.source), cloud.interface(flow.target)
        blockers = list(_check_flow(flow, sender, receiver, groups))
        allowed_count += not blockers
        yield from blockers
    if allowed_count:
        yield ok(f"the security groups allow {allowed_count} required traffic flows between the nodes")


def find_blocked_flows(
    config: Config,
    node: NodeId,
    interfaces: Mapping[str, PathInterface],
    *,
    groups: Mapping[str, SecurityGroup],
) -> Iterator[DoctorVerdict]:
    """Yield a verdict for each required flow that the security groups of `node` certainly block."""
    for flow in required_flows(config):
        if node not in {flow.sender, flow.receiver}:
            continue
        sender, receiver = interfaces.get(str(flow.source)), interfaces.get(str(flow.target))
        own = sender if node == flow.sender else receiver
        if sender and receiver and own and own.groups and groups.keys() >= set(own.groups):
            verdicts = _check_flow(flow, sender, receiver, groups, only=own)
            yield from (verdict for verdict in verdicts if verdict.outcome is DoctorOutcome.PROBLEM)


def _check_flow(
    flow: TrafficFlow,
    sender: PathInterface,
    receiver: PathInterface,
    groups: Mapping[str, SecurityGroup],
    *,
    only: PathInterface | None = None,
) -> Iterator[DoctorVerdict]:
    """Yield a verdict for each side (sender's egress, receiver's ingress) that blocks or may block `flow`."""
    egress_rules = [
        rule for group_id in sender.groups if group_id in groups for rule in groups[group_id].outgoing
    ]
    ingress_rules = [
        rule for group_id in receiver.groups if group_id in groups for rule in groups[group_id].incoming
    ]
    port = f"{flow.protocol.upper()} {flow.port}"
    description = f"{flow.purpose} ({port}) from {flow.sender} to {flow.receiver} on {flow.path}"
    for preposition, direction, interface, remote, address, rules in (
        ("out of", "egress", sender, receiver, flow.target, egress_rules),
        ("into", "ingress", receiver, sender, flow.source, ingress_rules),
    ):
        if only not in {None, interface}:
            continue
        allowed = is_allowed(rules, remote, address, protocol=flow.protocol, port=flow.port)
        if allowed is None:
            text = (
                f"{description}: cannot determine whether this traffic is allowed {preposition} "
                f"{interface.id}, because that depends on a prefix list"
            )
            yield unknown(
                text,
                "check manually that this traffic is allowed by the prefix lists in the "
                f"security groups {', '.join(interface.groups)}",
            )
        elif not allowed:
            text = f"{description}: no security group allows this traffic {preposition} {interface.id}"
            yield problem(text, _remedy(flow, direction, interface, address))


def is_allowed(
    rules: list[SecurityGroupRule], remote: PathInterface, address: Address, *, protocol: str, port: int
) -> bool | None:
    """Return whether any of `rules` allows traffic with `address`, which belongs to the ENI `remote`.

    Return None if the result depends on a prefix list.
    """
    matching = [rule for rule in rules if matches_port(rule, protocol, port)]
    if any(set(rule.groups) & set(remote.groups) for rule in matching):
        return True
    # An address never matches a network of the other IP version.
    if any(address in network for rule in matching for network in rule.networks):
        return True
    return None if any(rule.prefix_lists for rule in matching) else False


def matches_port(rule: SecurityGroupRule, protocol: str, port: int) -> bool:
    if rule.protocol == "-1":
        return True
    if rule.protocol not in (protocol, _PROTOCOL_NUMBERS[protocol]):
        return False
    first, last = rule.from_port, rule.to_port
    return first is None or last is None or first == -1 or first <= port <= last


def _remedy(flow: TrafficFlow, direction: str, interface: PathInterface, address: Address) -> str:
    ranges = (
        f"IpRanges=[{{CidrIp={address}/32}}]"
        if address.version == 4
        else f"Ipv6Ranges=[{{CidrIpv6={address}/128}}]"
    )
    group = interface.groups[0] if interface.groups else "sg-…"
    return (
        f"aws ec2 authorize-security-group-{direction} --group-id {group} --ip-permissions "
        f"'IpProtocol={flow.protocol},FromPort={flow.port},ToPort={flow.port},{ranges}'"
    )
