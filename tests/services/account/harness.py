"""The surroundings of the account services on db-01 of the reference cluster, without an agent."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from agent.aws import Machine
from agent.config.load import parse
from agent.i18n import in_english
from recovery_kits.contract import Site, Tools
from recovery_kits.registry import kits
from tests.aws_server import REGION, AwsServer, Rule, World
from tests.kits.aws_harness import Agent, FixedIdentitySession, no_command
from tests.support.services import make_context
from tests.support.small_cluster import cluster_tables

TAG = "kagemusha-shop"


def deny(operation: str) -> Rule:
    """Return a rule that rejects matching calls as IAM would."""
    return Rule(operation=operation, fault="error", status=403, code="UnauthorizedOperation")


class Node:
    """A service context, an AWS session and the route kits of a configuration that a test can replace."""

    def __init__(self, agent: Agent, server: AwsServer, world: World, state_dir: Path) -> None:
        own = world.node("db-01")
        self.run, self.server, self.ec2, self.eni = agent.run, server, server.ec2(), own.interfaces[0].id
        machine = Machine(
            instance_id=own.instance_id, region=REGION, availability_zone="a", interfaces={"": self.eni}
        )
        self.aws: Any = FixedIdentitySession(agent.aws, machine)
        self.events, self.has_majority = list[tuple[str, str]](), True
        self.context = make_context(
            "db-01",
            get_config=lambda: self.config,
            state_dir=state_dir,
            emit=lambda kind, _severity, text: self.events.append((kind.value, in_english(text))),
            cluster=SimpleNamespace(resources_in_service=dict, has_majority=lambda _at: self.has_majority),
        )
        self.configure(self.hierarchy())

    def hierarchy(self, number: int = 10, *, by: str = f"tag:{TAG}=vip", has_ip: bool = True) -> str:
        """Return the TOML of a hierarchy with the virtual IP address 10.1.0.`number`."""
        address = f'"10.1.0.{number}/32"'
        route = f'kit = "route", destination = {address}, route_tables_by = "{by}", interface = "{self.eni}"'
        text = f'[hierarchy.app{number}]\nnodes = ["db-01"]\nresource.route{number} = {{ {route} }}\n'
        return text + f'resource.ip{number} = {{ kit = "ip", address = {address}, device = "lo" }}\n' * has_ip

    def configure(self, *hierarchies: str) -> None:
        """Activate a configuration with these hierarchies and any other tables."""
        text = cluster_tables(settings='quorum = "none"', addresses=("10.0.3.4", "10.0.6.4"))
        self.config = parse("\n".join([text, *hierarchies]), Path("cluster.toml"), kits(), None)
        me, site = self.context.me, Site(state_dir=self.context.state_dir)
        self.kits = {
            tag: kits()[setup.kit](setup.parameters[me], Tools(tag, me, no_command, self.aws, site=site))
            for tag, setup in self.config.resources.items()
            if setup.kit == "route"
        }
