"""An in-memory EC2 for cases that moto does not support: routes to prefix lists, and cross-account ENIs.

moto rejects a route to a prefix list, and always reports the instance behind an ENI.
"""

from typing import Any

from agent.aws import AwsError, AwsFault
from recovery_kits.contract import Authority, Site, Tools
from recovery_kits.route import RouteKit, RouteParameters
from recovery_kits.testing import NoAws
from tests.kits.aws_harness import no_command

VPC, INTERFACE, OTHER_INTERFACE = "vpc-00000000", "eni-00000001", "eni-00000002"
TABLES = ("rtb-0000000a", "rtb-0000000c")
KEYS = ("DestinationCidrBlock", "DestinationIpv6CidrBlock", "DestinationPrefixListId")


class ScriptedAws(NoAws):
    """A fake `Aws` with the route tables of one VPC. Each route reports its ENI but no instance."""

    def __init__(self, *prefix_lists: str) -> None:
        self.routes: dict[str, dict[tuple[str, str], str]] = {table: {} for table in TABLES}
        self.prefix_lists = prefix_lists
        self.called: list[str] = []

    async def ec2(
        self, operation: str, *, authority: Authority | None = None, role: str | None = None, **given: Any
    ) -> dict[str, Any]:
        """Record an EC2 call and dispatch it to the method of the same name."""
        self.called.append(operation)
        if given.get("DryRun"):
            raise AwsError(AwsFault.REFUSED, operation, "DryRunOperation", text="It would have succeeded.")
        answer: dict[str, Any] = getattr(self, f"_{operation}")(given)
        return answer

    def _describe_network_interfaces(self, _given: dict[str, Any]) -> dict[str, Any]:
        return {"NetworkInterfaces": [{"VpcId": VPC, "SourceDestCheck": False}]}

    def _describe_managed_prefix_lists(self, given: dict[str, Any]) -> dict[str, Any]:
        (wanted,) = given["Filters"]
        return {"PrefixLists": [list_id for list_id in self.prefix_lists if list_id in wanted["Values"]]}

    def _describe_route_tables(self, _given: dict[str, Any]) -> dict[str, Any]:
        return {
            "RouteTables": [
                {
                    "RouteTableId": table,
                    "VpcId": VPC,
                    "Routes": [
                        {key: value, "NetworkInterfaceId": interface, "State": "active"}
                        for (key, value), interface in routes.items()
                    ],
                }
                for table, routes in self.routes.items()
            ]
        }

    def _replace_route(self, given: dict[str, Any]) -> dict[str, Any]:
        (key,) = given.keys() & set(KEYS)
        routes = self.routes[given["RouteTableId"]]
        if (key, given[key]) not in routes:
            text = f"There is no route defined for '{given[key]}' in the route table."
            raise AwsError(AwsFault.REFUSED, "ReplaceRoute", "InvalidParameterValue", text=text)
        return self._create_route(given)

    def _create_route(self, given: dict[str, Any]) -> dict[str, Any]:
        (key,) = given.keys() & set(KEYS)
        self.routes[given["RouteTableId"]][key, given[key]] = given["NetworkInterfaceId"]
        return {}


def scripted_kit(aws: ScriptedAws, parameters: RouteParameters, site: Site) -> RouteKit:
    """Create a `route` kit that uses the scripted EC2."""
    tools = Tools(tag="route-vip", node="db-01", run=no_command, aws=aws, site=site)  # type: ignore[arg-type]
    return RouteKit(parameters, tools)
