"""Creation of fencing levels from the configuration, and the IAM permissions that they need."""

from collections.abc import Awaitable, Sequence

from agent.config.schema.fencing import AgentLevel, Ec2Level, FencingLevel
from agent.core.ids import NodeId
from agent.fencing.cluster_labs import ClusterLabsFence
from agent.fencing.ec2 import Ec2Fence, own_instance_findings
from agent.fencing.levels import Level, Levels
from recovery_kits.contract import Aws, Ec2, Finding, Permission


def open_levels(levels: Sequence[FencingLevel], me: NodeId, ec2: Ec2) -> Levels:
    """Create the configured fencing levels, with which the node `me` fences other nodes."""
    return Levels(
        [Level(name=level.name, fence=open_fence(level, me, ec2), tries=level.tries) for level in levels]
    )


def open_fence(level: FencingLevel, me: NodeId, ec2: Ec2) -> Ec2Fence | ClusterLabsFence:
    """Create the fencing method of one configured level."""
    match level:
        case Ec2Level():
            return Ec2Fence(me, level.targets, ec2)
        case AgentLevel():
            return ClusterLabsFence(me, level.targets)


async def level_findings(level: FencingLevel, me: NodeId, aws: Aws) -> list[Finding]:
    """Check a fencing level on the node `me` without fencing any node, and return its problems."""
    findings = await open_fence(level, me, aws.ec2).findings()
    if isinstance(level, Ec2Level):
        findings += await own_instance_findings(me, level.targets, aws)
    return findings


def ec2_checks(levels: Sequence[FencingLevel], me: NodeId, aws: Aws) -> list[Awaitable[list[Finding]]]:
    """Return, for each EC2 level, a check that it names the instance of `me`, which may stop the others."""
    return [level_findings(level, me, aws) for level in levels if isinstance(level, Ec2Level)]


def level_permissions(level: FencingLevel, me: NodeId | None) -> tuple[Permission, ...]:
    """Return the IAM permissions that the node `me` needs to fence the other nodes with `level`.

    If `me` is None, return the permissions for a role that all nodes share.
    """
    match level:
        case Ec2Level():
            return Ec2Fence.permissions([target for node, target in level.targets.items() if node != me])
        case AgentLevel():
            return ()  # A fence agent has its own credentials.
