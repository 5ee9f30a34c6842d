"""The `ocf` kit's parameters, and the lists of OCF agents that need special treatment."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from recovery_kits.ocf.agents import OcfAgent, Value

# These OCF agents read or write Pacemaker's cluster-wide state, or report on Pacemaker itself.
_NEEDS_PACEMAKER = (
    *("rabbitmq-cluster", "ClusterMon", "pingd", "SysInfo", "ethmonitor"),
    *("NodeUtilization", "azure-events", "azure-events-az"),
)
# These OCF agents support a promoted role, but also work as a single instance without promotion.
WORKS_WITHOUT_PROMOTION = ("pgsql", "redis", "mysql", "db2", "SAPInstance")
BUILT_IN_KITS = {  # The built-in recovery kit that can replace each OCF agent.
    "IPaddr2": "ip",
    "Filesystem": "filesystem",
    "exportfs": "nfs",
    "nfsserver": "nfs",
    "aws-vpc-move-ip": "route",
    "awseip": "elastic-ip",
    "awsvip": "private-ip",
    "aws-vpc-route53": "route53",
    "pgsql": "postgresql",
    "mysql": "mariadb",
}

ParameterValue = Annotated[Value, Meta(title="a string, an integer, true or false")]


@dataclass(frozen=True, kw_only=True)
class OcfParameters:
    """The `ocf` kit's parameters."""

    agent: Annotated[
        str,
        Meta(
            title="provider:name",
            description="The OCF resource agent. `kage kit list` shows the agents installed on this node.",
            pattern=r"^(ocf:)?[A-Za-z0-9_][A-Za-z0-9_.-]*:[A-Za-z0-9_][A-Za-z0-9_.-]*\Z",
            examples=["heartbeat:nginx"],
            extra={"safe": True},
        ),
    ]
    parameters: Annotated[
        Mapping[str, ParameterValue],
        Meta(description="The parameters to pass to the OCF agent. `kage kit show AGENT` lists them."),
    ] = field(default_factory=dict)
    check_level: Annotated[
        int,
        Meta(
            description="The depth of the `monitor` action (OCF_CHECK_LEVEL), if the OCF agent supports "
            "several levels.",
            ge=0,
            le=1_000,
        ),
    ] = 0
    single: Annotated[
        bool,
        Meta(
            description="Allow an OCF agent that has a promoted role. Set this only if the service works "
            "after `start`, without being promoted."
        ),
    ] = False

    @property
    def which(self) -> OcfAgent:
        """Return the OCF agent that the `agent` parameter names."""
        provider, name = self.agent.removeprefix("ocf:").split(":")
        return OcfAgent(provider, name)

    def __post_init__(self) -> None:
        """Reject OCF agents that need Pacemaker, invalid parameter names, and `pgsql` in replication mode."""
        agent = self.which
        if agent.name in _NEEDS_PACEMAKER or (agent.provider == "pacemaker" and agent.name != "Dummy"):
            raise BadParameter("agent", f"ocf:{agent} cannot be used, because it depends on Pacemaker")
        for name in self.parameters:
            if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name) or name.startswith("CRM_meta_"):
                raise BadParameter("parameters", f'"{name}" is not a valid name for an OCF agent parameter')
        mode = self.parameters.get("rep_mode", "none")
        if agent.name == "pgsql" and mode != "none":
            problem = f'rep_mode = "{mode}" needs a promoted role, which Kagemusha does not support'
            raise BadParameter("parameters", f"{problem}. Remove rep_mode, and put the data on a mirror.")
