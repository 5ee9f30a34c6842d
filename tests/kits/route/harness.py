"""Harness that runs the `route` kit synchronously on one node of the reference cluster."""

import asyncio
from contextlib import closing
from ipaddress import ip_network
from pathlib import Path
from typing import Any

from recovery_kits.contract import ALWAYS, Authority, Site, Tools
from recovery_kits.route import RouteKit, RouteParameters
from tests.aws_server import AwsServer, World
from tests.aws_server.world import ADDRESSES
from tests.kits.aws_harness import Agent, KitDriver, no_command


class Node(KitDriver):
    """The node `name` of the reference cluster, whose `route` kit uses `agent`'s event loop and AWS
    session.
    """

    def __init__(
        self,
        agent: Agent,
        world: World,
        name: str,
        authority: Authority = ALWAYS,
        state_dir: Path = Path("/nowhere"),  # Only route table discovery writes state.
    ) -> None:
        self.agent, self.world = agent, world
        self.interface = world.node(name).interfaces[0].id
        self.cache_file = state_dir / "route/route-vip.json"
        self.log: list[str] = []
        self._tools = Tools(
            tag="route-vip",
            node=name,
            run=no_command,
            aws=agent.aws,
            authority=authority,
            site=Site(
                state_dir=state_dir,
                nodes=ADDRESSES,
                cluster_addresses=(*ADDRESSES["db-01"], *ADDRESSES["db-02"]),
            ),
            log=self.log.append,
        )

    def kit(self, **changes: Any) -> RouteKit:
        """Create a new kit, as after an agent restart. It defaults to the cluster's tables and this node's
        ENI.
        """
        defaults: dict[str, Any] = {
            "destination": ip_network(self.world.destination),
            "route_tables": () if "route_tables_by" in changes else self.world.route_tables,
            "interface": self.interface,
        }
        return RouteKit(RouteParameters(**(defaults | changes)), self._tools)

    def restore_with_timeout(self, timeout_s: float) -> None:
        """Run a restore and cancel it after a timeout, as the agent does."""
        self.run_action(asyncio.wait_for(self.kit().restore(), timeout_s))


def targets(server: AwsServer, world: World, destination: str | None = None) -> list[str | None]:
    """Return the ENI that each of the cluster's route tables has for the destination, or None."""
    return [target(server, table, destination or world.destination) for table in world.route_tables]


def target(server: AwsServer, table: str, destination: str) -> str | None:
    """Return the ENI that one route table has for the destination, or None."""
    wanted = ip_network(destination)
    with closing(server.ec2()) as client:
        routes = client.describe_route_tables(RouteTableIds=[table])["RouteTables"][0]["Routes"]
    for route in routes:
        cidr = route.get("DestinationCidrBlock") or route["DestinationIpv6CidrBlock"]
        if ip_network(cidr) == wanted:
            return route.get("NetworkInterfaceId")
    return None


def operations(server: AwsServer) -> list[str]:
    """Return the AWS operations that have been called, in order."""
    return [call.operation for call in server.control.journal()]
