"""The router of the mock VPC, which forwards packets according to the route tables in moto.

The AWS route table of each subnet becomes a Linux routing table for packets from that subnet. A
route that was not updated, or that has no target, therefore causes an outage that the client can measure.
So does a route to an ENI whose source/destination check is enabled.
"""

import subprocess
import threading

from moto.ec2.models import ec2_backends
from moto.ec2.models.route_tables import Route

from agent.system.processes.programs import find_program

FIRST_TABLE = 101
FALLBACK_PRIORITY = 10_000  # After the rules of all subnets, whose priority is the number of their table.
COMMAND_TIMEOUT_S = 5.0

Routes = dict[tuple[int, str], str]  # (Linux table, destination) -> "10.1.0.10/32 via 10.0.3.4"


class Router:
    """A thread that copies moto's route tables into the Linux routing tables of its network namespace.

    It runs on request, and after each EC2 call that may have changed a route.
    """

    def __init__(self, region: str) -> None:
        self._region = region
        self._wake = threading.Event()
        self._stopping = False
        self._sources: set[tuple[int, str]] = set()
        self._routes: Routes = {}
        self._thread = threading.Thread(target=self._work, name="router")
        self._thread.start()

    def on_call_applied(self, operation: str) -> None:
        """Schedule a route update after moto has applied an EC2 call, unless the call is read-only."""
        if operation.startswith("ec2:") and not operation.startswith("ec2:Describe"):
            self.schedule_update()

    def schedule_update(self) -> None:
        """Schedule an update of the Linux routing tables. The subnets that the routes point into must
        exist.
        """
        self._wake.set()

    def route_all_sources(self) -> None:
        """Let a packet use any route table if that of its subnet has no route for it.

        A configuration does not say which subnets use a table, so every host must reach every destination.
        As on AWS, no route applies to a packet for a subnet of the VPC.
        """
        tables = (table for table, _ in _desired_routes(self._region)[0])
        fallbacks = (f"rule add priority {FALLBACK_PRIORITY + table} lookup {table}" for table in set(tables))
        _run_ip([f"rule add priority {FIRST_TABLE - 1} lookup main", *fallbacks])

    def close(self) -> None:
        """Stop the router thread and wait for it to exit."""
        self._stopping = True
        self._wake.set()
        self._thread.join()

    def _work(self) -> None:
        while True:
            self._wake.wait()
            # Clear before reading the tables, so that a concurrent change triggers another pass.
            self._wake.clear()
            if self._stopping:
                return
            sources, routes = _desired_routes(self._region)
            self._apply(sources, routes)
            self._sources, self._routes = sources, routes

    def _apply(self, sources: set[tuple[int, str]], routes: Routes) -> None:
        """Apply the changed rules and routes. `ip route replace` moves a route atomically, without a gap."""
        new = (
            f"rule add from {source} priority {table} lookup {table}"
            for table, source in sources - self._sources
        )
        moved = (
            f"route replace {route} table {table}"
            for (table, to), route in routes.items()
            if self._routes.get((table, to)) != route
        )
        gone = (f"route delete {to} table {table}" for table, to in self._routes.keys() - routes.keys())
        if batch := [*new, *moved, *gone]:
            _run_ip(batch)


def _run_ip(commands: list[str]) -> None:
    argv = [find_program("ip") or "ip", "-batch", "-"]
    subprocess.run(argv, input="\n".join(commands), text=True, check=True, timeout=COMMAND_TIMEOUT_S)


def _desired_routes(region: str) -> tuple[set[tuple[int, str]], Routes]:
    """Return the (Linux table, source CIDR) rules and the routes that match the current route tables in
    moto.
    """
    sources: set[tuple[int, str]] = set()
    routes: Routes = {}
    for account in list(ec2_backends.values()):
        backend = account[region]
        subnets = {
            subnet.id: subnet.cidr_block for zone in backend.subnets.values() for subnet in zone.values()
        }
        tables = list(backend.route_tables.values())  # In order of creation.
        for number, table in enumerate(tables, FIRST_TABLE):
            used = {
                subnets[association["SubnetId"]]
                for association in table.associations
                if association.get("SubnetId") in subnets
            }
            sources |= {(number, source) for source in used}
            for route in table.routes if used else ():
                if route.destination_cidr_block and not _is_local_or_gateway(route):
                    routes[number, route.destination_cidr_block] = _linux_route(route)
    return sources, routes


def _linux_route(route: Route) -> str:
    to, interface = route.destination_cidr_block, route.interface
    if not (interface and interface.private_ip_address):
        return f"unreachable {to}"
    return f"blackhole {to}" if interface.source_dest_check else f"{to} via {interface.private_ip_address}"


def _is_local_or_gateway(route: Route) -> bool:
    """Return whether the route is the VPC's local route or leads to a gateway. The router skips both
    kinds.
    """
    gateways = (route.gateway, route.nat_gateway, route.transit_gateway, route.vpc_endpoint_id)
    return route.local or any(gateways)
