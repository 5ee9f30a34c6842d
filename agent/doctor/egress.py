"""Traces traffic through a VPC to find the availability zones on which it depends, without any I/O.

Invariants:
- A hop that cannot be followed adds an UNKNOWN verdict to the trace. It is never assumed to be redundant.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network

from agent.config.model import Address
from agent.doctor.cloud import Cloud, Instance, VpcRouteTable
from agent.doctor.contract import DoctorVerdict, FactUnavailableError, problem, require_fact, unknown
from agent.doctor.host_network import ENDPOINT_URL, PUBLIC_ADDRESS, HostNetwork
from agent.doctor.topology import Subnet, VpcRoute

_MAX_HOPS = 6
# The names in endpoint host names and in AWS_ENDPOINT_URL_* variables that differ from the botocore name.
_ENDPOINT_NAMES = {"elbv2": "elasticloadbalancing", "ses": "email", "cloudwatch": "monitoring"}
_VARIABLE_NAMES = {"elbv2": "ELASTIC_LOAD_BALANCING_V2", "route53": "ROUTE_53"}
_CHECK_MANUALLY = "check manually that it does not depend on a single availability zone"


@dataclass(frozen=True, kw_only=True)
class Trace:
    """The path of some traffic, and the zones whose outage would interrupt it."""

    hops: tuple[str, ...] = ()
    needs: Mapping[str, DoctorVerdict] = field(default_factory=dict)  # The finding for each such zone.
    findings: tuple[DoctorVerdict, ...] = ()  # The faults and unknown hops, which apply to every zone.

    def then(self, rest: Trace) -> Trace:
        """Return this path followed by `rest`."""
        return Trace(
            hops=self.hops + rest.hops,
            needs={**rest.needs, **self.needs},
            findings=self.findings + rest.findings,
        )

    def without(self, zone: str) -> tuple[DoctorVerdict, ...]:
        """Return the findings that apply while `zone` is down. There are none if the traffic still flows."""
        return (self.needs[zone], *self.findings) if zone in self.needs else self.findings


def guarded(trace: Callable[[], Trace]) -> Trace:
    """Return the result of `trace`, or an UNKNOWN trace if it lacks a fact."""
    try:
        return trace()
    except FactUnavailableError as error:
        return Trace(findings=(unknown(error.reason, error.remedy),))


def _any_of(alternatives: Sequence[Trace]) -> Trace:
    """Combine redundant paths, which depend on a zone only if all of them do."""
    return Trace(
        hops=(" or ".join(", then ".join(trace.hops) for trace in alternatives),),
        needs={
            zone: finding
            for zone, finding in alternatives[0].needs.items()
            if all(zone in trace.needs for trace in alternatives)
        },
        findings=tuple(dict.fromkeys(finding for trace in alternatives for finding in trace.findings)),
    )


def _located(resource: str, zones: set[str], remedy: str) -> Trace:
    """Return a hop through a resource that works while any of `zones` does."""
    hop = f"{resource} in {' and '.join(sorted(zones))}"
    needs = dict.fromkeys(zones, problem(f"it depends on {hop}", remedy)) if len(zones) == 1 else {}
    return Trace(hops=(hop,), needs=needs)


def _broken(text: str, remedy: str) -> Trace:
    return Trace(findings=(problem(f"{text}, even without an outage", remedy),))


class Tracer:
    """Follows traffic through the collected route tables. Methods raise FactUnavailableError."""

    def __init__(self, cloud: Cloud, network: HostNetwork) -> None:
        self._cloud, self._network, self._topology = cloud, network, require_fact(cloud.topology)

    def subnet(self, subnet_id: str) -> Subnet:
        """Return the subnet with this ID."""
        found = require_fact(self._topology.subnets).get(subnet_id)
        if found is None:
            raise FactUnavailableError(f"DescribeSubnets does not list {subnet_id}", _CHECK_MANUALLY)
        return found

    def subnet_with(self, address: Address, vpc: str) -> Subnet | None:
        """Return the subnet of `vpc` that contains `address`, if any."""
        for subnet in require_fact(self._topology.subnets).values():
            if subnet.vpc == vpc and any(address in block for block in subnet.blocks):
                return subnet
        return None

    def to_service(self, instance: Instance, service: str, region: str) -> Trace:
        """Trace a node's calls to an AWS service, using this host's proxy and endpoint settings."""
        start = primary = self.subnet(instance.subnet)
        if instance.id == self._cloud.local_instance_id and self._network.default_source is not None:
            start = self.subnet_with(self._network.default_source, primary.vpc) or primary
        environment, name = require_fact(self._network.environment), _ENDPOINT_NAMES.get(service, service)
        variable = f"{ENDPOINT_URL}_{_VARIABLE_NAMES.get(service, service.upper())}"
        custom = environment.get(variable) or environment.get(ENDPOINT_URL)
        suffix = name if service == "route53" else f"{region}.{name}"  # Route 53 is a global service.
        host = custom or ".".join([*reversed(suffix.split(".")), "amazonaws.com"])

        def from_subnet(subnet: Subnet, is_public: bool | None = None) -> Trace:
            if custom:
                return self._to_host(subnet, custom, "endpoint", lambda _subnet: Trace())
            return self._to_endpoint(subnet, suffix, is_public=is_public)

        proxy = environment.get("https_proxy")
        if proxy and not _bypasses_proxy(host, environment.get("no_proxy", "")):
            return self._to_host(start, proxy, "proxy", from_subnet)
        return from_subnet(start, start.id in instance.public_subnets)

    def to_address(self, start: Subnet, address: Address, resource: str, remedy: str) -> Trace:
        """Trace traffic to `resource`, a server at `address`, including the server's own zone."""
        if address.is_loopback:
            text = f"{resource} runs on the node itself, and its upstream servers are unknown"
            return Trace(findings=(unknown(text, _CHECK_MANUALLY),))
        route, target = self.route(start, address), self.subnet_with(address, start.vpc)
        if target is None:
            text = f"{resource} is outside the subnets of {start.vpc}, so its location is unknown"
            return route.then(Trace(findings=(unknown(text, _CHECK_MANUALLY),)))
        return route.then(_located(resource, {target.zone}, remedy))

    def route(
        self, start: Subnet, address: Address, *, is_public: bool | None = None, hops_left: int = _MAX_HOPS
    ) -> Trace:
        """Follow the route tables from `start` towards `address`.

        `is_public` states whether the sender has a public address, or is None if that is unknown.
        """
        table = self._table(start)
        matching = [route for route in table.routes if address in route.destination]
        route = max(matching, key=lambda route: route.destination.prefixlen, default=None)
        where = f"route table {table.id} of {start.id}"
        if route is None and address == PUBLIC_ADDRESS and _has_ipv6_default(table):
            raise FactUnavailableError(f"{where} has only an IPv6 default route", _CHECK_MANUALLY)
        if route is None or route.is_blackhole or hops_left == 0:
            destination = "the service" if address == PUBLIC_ADDRESS else address
            return _broken(
                f"{where} has no working route to {destination}",
                f"add a route to {table.id}, or a VPC endpoint with private DNS for an AWS service",
            )
        if route.target == "local":
            return Trace()
        if route.target.startswith(("nat-", "eni-", "i-")):
            return self._through_forwarder(table, route, address, hops_left)
        if not route.target.startswith("igw-"):
            raise FactUnavailableError(
                f"{where} sends the traffic to {route.target}, beyond which it cannot be traced",
                _CHECK_MANUALLY,
            )
        if is_public is None:
            raise FactUnavailableError(
                f"{where} uses {route.target}, but it is unknown whether the sender has a public address",
                "check manually that the sender has a public IP address",
            )
        if not is_public:
            return _broken(
                f"{where} uses {route.target}, but the sender has no public address",
                "use a NAT gateway or a VPC endpoint, or assign a public IP address",
            )
        return Trace(hops=(f"internet gateway {route.target}",))

    def _through_forwarder(
        self, table: VpcRouteTable, route: VpcRoute, address: Address, hops_left: int
    ) -> Trace:
        is_gateway = route.target.startswith("nat-")
        resource = f"{'NAT gateway' if is_gateway else 'NAT instance or appliance'} {route.target}"
        known = require_fact(self._topology.nat_gateways if is_gateway else self._topology.nat_instances)
        forwarder = known.get(route.target)
        if forwarder is None:
            raise FactUnavailableError(f"EC2 does not list {resource} of {table.id}", _CHECK_MANUALLY)
        if not forwarder.is_available:
            return _broken(f"{resource} is not available", f"point the route in {table.id} to another one")
        if forwarder.subnet is None:
            return Trace(hops=(f"regional {resource}",))
        subnet = self.subnet(forwarder.subnet)
        remedy = (
            f"give each zone its own route table, whose route to {route.destination} uses a NAT gateway or "
            "appliance in that zone, or use VPC endpoints for AWS services"
        )
        return _located(f"{resource} (route table {table.id})", {subnet.zone}, remedy).then(
            guarded(
                lambda: self.route(subnet, address, is_public=forwarder.is_public, hops_left=hops_left - 1)
            )
        )

    def _to_endpoint(self, start: Subnet, service_suffix: str, *, is_public: bool | None) -> Trace:
        endpoints = [
            endpoint
            for endpoint in require_fact(self._topology.endpoints).values()
            if endpoint.vpc == start.vpc and endpoint.service.endswith(f".{service_suffix}")
        ]
        for endpoint in endpoints:  # Private DNS takes effect before any route does.
            if endpoint.has_private_dns and endpoint.subnets:
                return _located(
                    f"interface endpoint {endpoint.id}",
                    {self.subnet(subnet).zone for subnet in endpoint.subnets},
                    "add a subnet in each node's zone: aws ec2 modify-vpc-endpoint --vpc-endpoint-id "
                    f"{endpoint.id} --add-subnet-ids subnet-…",
                )
        table = self._table(start)
        for endpoint in endpoints:
            if table.id in endpoint.tables:
                return Trace(hops=(f"gateway endpoint {endpoint.id} (route table {table.id})",))
        trace = self.route(start, PUBLIC_ADDRESS, is_public=is_public)
        gateway = next((endpoint for endpoint in endpoints if not endpoint.subnets), None)
        if gateway is None:
            return trace
        remedy = (
            f"aws ec2 modify-vpc-endpoint --vpc-endpoint-id {gateway.id} --add-route-table-ids {table.id}"
        )
        needs = {
            zone: problem(f"{finding.text}, because gateway endpoint {gateway.id} lacks that table", remedy)
            for zone, finding in trace.needs.items()
        }
        return Trace(hops=trace.hops, needs=needs, findings=trace.findings)

    def _to_host(self, start: Subnet, host: str, kind: str, onward: Callable[[Subnet], Trace]) -> Trace:
        """Trace traffic to a proxy or custom endpoint, and with `onward` from that host's subnet."""
        addresses = self._network.hosts.get(host)
        if not addresses:
            raise FactUnavailableError(
                f"cannot resolve the {kind} {host}", "correct its URL in /etc/kagemusha/environment"
            )
        remedy = f"give the {kind} a name with addresses in several zones, or use VPC endpoints directly"

        def through(address: Address) -> Trace:
            resource = f"{kind} {host}" if host == str(address) else f"{kind} {host} ({address})"
            trace, subnet = (
                self.to_address(start, address, resource, remedy),
                self.subnet_with(address, start.vpc),
            )
            return trace if subnet is None else trace.then(guarded(lambda: onward(subnet)))

        return _any_of([through(address) for address in addresses])

    def _table(self, subnet: Subnet) -> VpcRouteTable:
        tables = [table for table in require_fact(self._cloud.tables).values() if table.vpc == subnet.vpc]
        explicit = [table for table in tables if subnet.id in table.subnets]
        for table in explicit or [table for table in tables if table.main]:
            return table
        raise FactUnavailableError(f"DescribeRouteTables lists no table for {subnet.id}", _CHECK_MANUALLY)


def _has_ipv6_default(table: VpcRouteTable) -> bool:
    return any(route.destination == ip_network("::/0") for route in table.routes)


def _bypasses_proxy(host: str, no_proxy: str) -> bool:
    names = [name.strip().lstrip(".").lower() for name in no_proxy.split(",")]
    return no_proxy == "*" or any(name and f".{host}".endswith(f".{name}") for name in names)


def parse_address(text: str) -> Address | None:
    """Return the IP address in `text`, or None if it is not one."""
    try:
        return ip_address(text)
    except ValueError:
        return None
