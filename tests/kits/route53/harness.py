"""Harness for the `route53` kit: a node of the reference cluster, and direct access to the hosted zone."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from recovery_kits.contract import ALWAYS, Authority, Aws, Run, Site, Tools
from recovery_kits.route53 import Route53Kit, Route53Parameters
from tests.aws_server import AwsServer
from tests.aws_server.world import ADDRESSES
from tests.kits.aws_harness import Agent, KitDriver, no_command

__all__ = ["NAME", "OWNER", "Agent", "Node", "Zone", "owner"]

NAME, OWNER = "groupware.example.com", "_kagemusha-a.groupware.example.com"


class Zone:
    """The hosted zone example.com in the fake AWS. The caller must close it."""

    def __init__(self, server: AwsServer) -> None:
        self.server, self._client = server, server._client("route53")
        created = self._client.create_hosted_zone(Name="example.com", CallerReference="test")
        self.id: str = created["HostedZone"]["Id"].rpartition("/")[2]
        server.clear_calls_and_faults()

    def record(self, name: str = NAME, kind: str = "A") -> list[str] | None:
        """Return the record's values, or None if the record does not exist."""
        listed = self._client.list_resource_record_sets(HostedZoneId=self.id)["ResourceRecordSets"]
        found = [entry for entry in listed if (entry["Name"], entry["Type"]) == (f"{name}.", kind)]
        return [entry["Value"] for entry in found[0]["ResourceRecords"]] if found else None

    def put(self, *values: str, name: str = NAME, kind: str = "A", ttl_s: int = 30, **more: Any) -> None:
        """Create or update a record outside the kit, as an operator would."""
        self._change("UPSERT", name, kind, TTL=ttl_s, ResourceRecords=[{"Value": v} for v in values], **more)

    def put_many(self, names: Iterable[str]) -> None:
        """Create an A record for each name."""
        described: dict[str, Any] = {"Type": "A", "TTL": 30, "ResourceRecords": [{"Value": "10.0.0.1"}]}
        changes: Any = [{"Action": "CREATE", "ResourceRecordSet": {"Name": n} | described} for n in names]
        self._client.change_resource_record_sets(HostedZoneId=self.id, ChangeBatch={"Changes": changes})
        self.server.clear_calls_and_faults()

    def put_alias(self, name: str = NAME) -> None:
        """Create an alias record outside the kit, as an operator would."""
        alias = {"HostedZoneId": "Z2", "DNSName": "lb.example.net", "EvaluateTargetHealth": False}
        self._change("UPSERT", name, "A", AliasTarget=alias)

    def delete(self, name: str = NAME, kind: str = "A", ttl_s: int = 30) -> None:
        """Delete a record outside the kit, as an operator would."""
        values = [{"Value": value} for value in self.record(name, kind) or ()]
        self._change("DELETE", name, kind, TTL=ttl_s, ResourceRecords=values)

    def close(self) -> None:
        """Close the Route 53 client."""
        self._client.close()

    def operations(self) -> list[str]:
        """Return the IAM action names of the calls made since the call journal was last cleared."""
        return [_name(call.operation, self.id) for call in self.server.control.journal()]

    def rule_for(self, operation: str) -> str:
        """Convert an IAM action name to the operation pattern that fault rules use."""
        path = f"/2013-04-01/hostedzone/{self.id}/rrset"
        return {
            "ChangeResourceRecordSets": f"route53:POST {path}/",
            "ListResourceRecordSets": f"route53:GET {path}",
            "GetChange": "route53:GET /2013-04-01/change/*",
            "*": "*",
        }[operation]

    def _change(self, action: str, name: str, kind: str, **described: Any) -> None:
        record = {"Name": name, "Type": kind, **described}
        batch = {"Changes": [{"Action": action, "ResourceRecordSet": record}]}
        self._client.change_resource_record_sets(HostedZoneId=self.id, ChangeBatch=batch)
        self.server.clear_calls_and_faults()


@dataclass
class Node(KitDriver):
    """The node `name` of the reference cluster, whose `route53` kit runs on `agent`'s event loop."""

    agent: Agent
    zone: Zone
    name: str
    authority: Authority = ALWAYS
    cluster: str = "lab"
    tag: str = "dns"
    run: Run = no_command
    aws: Aws | None = None  # Defaults to the agent's session.
    lines: list[str] = field(default_factory=list)  # The kit's log lines.

    def kit(self, **changes: Any) -> Route53Kit:
        """Create a kit for the record `NAME` in the zone. `changes` overrides the default parameters."""
        defaults: dict[str, Any] = {"hosted_zone_id": self.zone.id, "name": NAME}
        tools = Tools(
            tag=self.tag,
            node=self.name,
            run=self.run,
            aws=self.aws or self.agent.aws,
            authority=self.authority,
            site=Site(cluster=self.cluster, nodes=ADDRESSES),
            log=self.lines.append,
        )
        return Route53Kit(Route53Parameters(**(defaults | changes)), tools)

    def restored(self, **changes: Any) -> Route53Kit:
        """Create a kit, run its restore, and return the kit."""
        kit = self.kit(**changes)
        self.run_action(kit.restore())
        return kit


def owner(node: str, serial: int, *, cluster: str = "lab", tag: str = "dns") -> str:
    """Return the value of the TXT record that marks `node` as the owner."""
    return f'"kagemusha cluster={cluster} resource={tag} node={node} serial={serial}"'


def _name(operation: str, zone: str) -> str:
    path = "/2013-04-01/hostedzone/" + zone
    known = {
        f"route53:POST {path}/rrset/": "ChangeResourceRecordSets",
        f"route53:GET {path}/rrset": "ListResourceRecordSets",
        f"route53:GET {path}": "GetHostedZone",
    }
    return known.get(operation) or ("GetChange" if "/change/" in operation else operation)
