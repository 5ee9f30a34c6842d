"""The checks of `kage doctor` that predict the effect of losing each availability zone.

All checks are pure functions of the collected facts. The proxy and endpoint settings of this host are assumed
for every node, whereas resolv.conf and the kernel's routes are checked for this node only.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property, partial

from agent.config.model import Address, Config
from agent.config.schema.arbiter import DynamoDbParameters
from agent.config.schema.fencing import Ec2Level
from agent.core.authority.election import ARBITER
from agent.core.ids import NodeId
from agent.core.policy.vote_count import count_configured_votes
from agent.doctor.cloud import Cloud, Instance
from agent.doctor.contract import DoctorOutcome, DoctorVerdict, ok, problem, require_fact, unknown
from agent.doctor.egress import Trace, Tracer, guarded, parse_address
from agent.doctor.host_network import HostNetwork
from agent.doctor.topology import Subnet
from agent.system.text import shell_word
from recovery_kits.registry import kits

_AMAZON_RESOLVERS = frozenset({"AmazonProvidedDNS", "169.254.169.253", "fd00:ec2::253"})
_RESOLVER_REMEDY = "list the Amazon resolver (AmazonProvidedDNS, 169.254.169.253) first"
_MAX_RESOLVER_TIMEOUT_S = 1
_REGION = re.compile(r"\D+\d+")  # The start of a zone's name.


class ZoneOutages:
    """The dependencies of the nodes on each zone. Methods raise FactUnavailableError for a missing fact."""

    def __init__(self, config: Config, node: NodeId, cloud: Cloud, network: HostNetwork) -> None:
        self._config, self._node, self._cloud, self._network = config, node, cloud, network
        self._instances: dict[NodeId, Instance] = {
            name: cloud.instance_of(config.paths[0].addresses[name]) for name in config.cluster.nodes
        }
        self._tracer = Tracer(cloud, network)

    def check_votes(self) -> Iterator[DoctorVerdict]:
        """Check that quorum survives each zone's outage, counting the arbiter only where it is reachable."""
        cluster = self._config.cluster
        arbiter_traces = {
            name: [self._trace(name, *service) for service in self._arbiter_services(name)]
            for name in self._instances
        }
        for zone in self._zones(trace for traces in arbiter_traces.values() for trace in traces):
            lost = [name for name, instance in self._instances.items() if instance.zone == zone]
            findings = [
                (name, finding)
                for name in self._survivors(zone)
                for trace in arbiter_traces[name]
                for finding in trace.without(zone)
            ]
            count = count_configured_votes(cluster, without=[*lost, ARBITER] if findings else lost)
            prefix = f"if {zone} fails, "
            if not count.needed:
                yield ok(f'{prefix}no votes are needed, because quorum is "none"')
            elif count.has_quorum:
                yield ok(prefix + count.describe_remainder())
            elif not count_configured_votes(cluster, without=lost).has_quorum:
                yield problem(
                    prefix + count.describe_remainder(),
                    f"move a voter out of {zone}, or add an arbiter or a witness in another zone",
                )
            else:
                name, cause = min(findings, key=lambda pair: pair[1].outcome is not DoctorOutcome.PROBLEM)
                result = (
                    f"{count.describe_remainder()}, because {name} cannot reach the arbiter"
                    if cause.outcome is DoctorOutcome.PROBLEM
                    else f"quorum needs the arbiter, and it is unknown whether {name} can reach it"
                )
                yield replace(cause, text=f"{prefix}{result}: {cause.text}")

    def check_aws_access(self) -> Iterator[DoctorVerdict]:
        """Check that the nodes outside each zone still reach the AWS services that a takeover needs."""
        traces = {
            (name, f"{service} in {region}"): self._trace(name, service, region)
            for name in self._instances
            for service, region in self._takeover_services(name)
        }
        for zone in self._zones(traces.values()):
            for (name, service), trace in traces.items():
                if name in self._survivors(zone):
                    yield from _verdicts(zone, name, service, trace)

    def check_resolvers(self) -> Iterator[DoctorVerdict]:
        """Check the resolvers of the DHCP options for every node, and those of resolv.conf for this node."""
        for name, instance in self._instances.items():
            subnet = self._tracer.subnet(instance.subnet)
            options = require_fact(require_fact(self._cloud.topology).dhcp_options).get(subnet.vpc)
            if options is None:
                yield unknown(
                    f"{subnet.vpc} has no DHCP option set that names the DNS resolvers of {name}",
                    f"associate an option set that lists AmazonProvidedDNS with {subnet.vpc}",
                )
            else:
                yield from self._check_resolver_list(name, f"DHCP options {options.id}", options.resolvers)

    def check_local_resolvers(self) -> Iterator[DoctorVerdict]:
        """Check the resolvers that this host actually uses."""
        resolvers = require_fact(self._network.resolvers)
        if self._node in self._instances:
            yield from self._check_resolver_list(self._node, resolvers.source, resolvers.addresses)

    def check_path_tables(self) -> Iterator[DoctorVerdict]:
        """Check that the route table of each comm path's subnet reaches the peers without another zone."""
        for path in self._config.paths:
            verdicts = list[DoctorVerdict]()
            for name, peer in ((name, peer) for name in self._instances for peer in self._instances):
                if name == peer:
                    continue
                trace = guarded(partial(self._trace_path, path.addresses[name], path.addresses[peer]))
                subject = f"{peer} on the comm path {path.name}"
                verdicts += [
                    replace(finding, text=f"{name} may not reach {subject}: {finding.text}")
                    for finding in trace.findings
                ]
                for zone in trace.needs.keys() - {self._instances[name].zone, self._instances[peer].zone}:
                    verdicts += _verdicts(zone, name, subject, replace(trace, findings=()))
            yield from verdicts or [
                ok(f"the route tables connect the comm path {path.name} without a third zone")
            ]

    def _trace_path(self, source: Address, target: Address) -> Trace:
        return self._tracer.route(self._tracer.subnet(self._cloud.interface(source).subnet), target)

    def _check_resolver_list(
        self, name: NodeId, source: str, resolvers: Sequence[str]
    ) -> Iterator[DoctorVerdict]:
        if not resolvers:
            yield unknown(f"{name}: no DNS resolver is listed in {source}", _RESOLVER_REMEDY)
            return
        subnet = self._tracer.subnet(self._instances[name].subnet)
        traces = [guarded(partial(self._trace_resolver, subnet, resolver)) for resolver in resolvers]
        local = self._network.resolvers
        skips_quickly = not isinstance(local, Exception) and local.timeout_s <= _MAX_RESOLVER_TIMEOUT_S
        for zone in self._zones(traces):
            if name not in self._survivors(zone):
                continue
            subject = f"DNS ({source})"
            remaining = [trace for trace in traces if zone not in trace.needs]
            if not remaining or zone not in traces[0].needs:
                yield from _verdicts(zone, name, subject, traces[0])
            elif skips_quickly:
                yield from _verdicts(zone, name, subject, remaining[0])
            else:
                yield problem(
                    f"if {zone} fails, each DNS look-up of {name} waits for a timeout, because the first "
                    f"resolver in {source} is unreachable: {traces[0].needs[zone].text}",
                    f"{_RESOLVER_REMEDY}, or set `options timeout:1` in /etc/resolv.conf",
                )

    def _trace_resolver(self, subnet: Subnet, resolver: str) -> Trace:
        address = parse_address(resolver)
        if resolver in _AMAZON_RESOLVERS or address in self._vpc_resolvers[subnet.vpc]:
            return Trace(hops=("the Amazon resolver",))
        if address is None:
            return Trace(
                findings=(unknown(f"the resolver {resolver} is not an IP address", _RESOLVER_REMEDY),)
            )
        remedy = f"{_RESOLVER_REMEDY}, or add a resolver in another zone"
        return self._tracer.to_address(subnet, address, f"resolver {resolver}", remedy)

    @cached_property
    def _vpc_resolvers(self) -> dict[str, list[Address]]:
        """Return the Amazon resolver's address in each VPC, which is the primary CIDR block plus two."""
        return {
            vpc: [block.network_address + 2 for block in blocks[:1]]
            for vpc, blocks in require_fact(self._cloud.vpcs).items()
        }

    def _zones(self, traces: Iterable[Trace]) -> list[str]:
        """Return the zones of the nodes, and the other zones on which any of `traces` depends."""
        needed = {zone for trace in traces for zone in trace.needs}
        return sorted(needed | {instance.zone for instance in self._instances.values()})

    def _survivors(self, zone: str) -> list[NodeId]:
        return [name for name, instance in self._instances.items() if instance.zone != zone]

    def _trace(self, name: NodeId, service: str, region: str) -> Trace:
        return guarded(lambda: self._tracer.to_service(self._instances[name], service, region))

    def _region(self, name: NodeId) -> str:
        zone = self._instances[name].zone
        return self._config.aws.region or (match[0] if (match := _REGION.match(zone)) else zone)

    def _arbiter_services(self, name: NodeId) -> list[tuple[str, str]]:
        """Return the service and region of each arbiter. A witness never needs the arbiter's vote."""
        return [
            (
                "dynamodb" if isinstance(arbiter, DynamoDbParameters) else "s3",
                arbiter.region or self._region(name),
            )
            for arbiter in self._config.arbiters
            if name not in self._config.cluster.witnesses
        ]

    def _takeover_services(self, name: NodeId) -> list[tuple[str, str]]:
        """Return the service and region of each AWS API that a takeover on the node may call."""
        services = set[str]()
        for setup in self._config.resources.values():
            if name in setup.parameters and (used := kits()[setup.kit].aws_services):
                services.update(used)
                if getattr(setup.parameters[name], "role_arn", None):
                    services.add("sts")
        has_ec2_fencing = any(isinstance(level, Ec2Level) for level in self._config.fencing_levels)
        if has_ec2_fencing and name not in self._config.cluster.witnesses:
            services.add("ec2")
        return sorted(
            {*self._arbiter_services(name), *((service, self._region(name)) for service in services)}
        )


def check_source_routing(network: HostNetwork) -> Iterator[DoctorVerdict]:
    """Check that each comm path's packets leave through the device that has their source address."""
    for route in require_fact(network.path_routes):
        subject = f"packets from {route.source} to {route.peer} on the comm path {route.path}"
        if route.leaves_by == route.device:
            yield ok(f"{subject} leave through {route.device}")
            continue
        fault = (
            f"leave through {route.leaves_by} instead of {route.device}, so the VPC drops them or the path "
            f"fails together with {route.leaves_by}"
            if route.leaves_by
            else "have no route"
        )
        yield problem(
            f"{subject} {fault}",
            f"configure persistent source-based routing, as with `ip rule add from {route.source} "
            "table 101` and `ip route add default via SUBNET_ROUTER dev "
            f"{shell_word(route.device)} table 101`",
        )


def _verdicts(zone: str, name: NodeId, target: str, trace: Trace) -> Iterator[DoctorVerdict]:
    """Yield the verdicts on whether the node `name` reaches `target` along `trace` while `zone` is down."""
    findings = trace.without(zone)
    if not findings:
        yield ok(f"if {zone} fails, {name} reaches {target} through {', then '.join(trace.hops)}")
    for finding in findings:
        is_certain = finding.outcome is DoctorOutcome.PROBLEM
        result = f"{name} cannot reach" if is_certain else f"it is unknown whether {name} reaches"
        yield replace(finding, text=f"if {zone} fails, {result} {target}: {finding.text}")
