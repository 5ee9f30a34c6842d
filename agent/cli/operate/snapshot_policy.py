"""The IAM permissions that `kage mirror snapshot` needs."""

from __future__ import annotations

from collections.abc import Iterator

from agent.cli.operate.snapshot_retention import CLUSTER
from agent.cli.operate.snapshot_volumes import configured_volumes
from agent.config.model import Config
from recovery_kits.contract import Permission

_ANY_SNAPSHOT = "arn:{partition}:ec2:{region}::snapshot/*"
_IN_ACCOUNT = "arn:{partition}:ec2:{region}:{account}:"


def snapshot_permissions(config: Config) -> Iterator[Permission]:
    """Yield the IAM permissions needed to snapshot the mirrors whose disks are EBS volumes.

    The permissions for multi-volume snapshot sets are included only if a hierarchy has several mirrors.
    """
    volumes, in_sets = set[str](), set[str]()
    for hierarchy in config.cluster.hierarchies:
        mirrors = [
            disks for resource in hierarchy.resources if (disks := configured_volumes(config, resource.tag))
        ]
        arns = {f"{_IN_ACCOUNT}volume/{volume}" for by_node in mirrors for volume in by_node.values()}
        volumes |= arns
        if len(mirrors) > 1:
            in_sets |= arns
    if not volumes:
        return
    yield Permission(why="Backup", actions=("ec2:CreateSnapshot",), resources=(*volumes, _ANY_SNAPSHOT))
    yield _tag_on_create_permission("CreateSnapshot", "TagBackup")
    yield Permission(
        why="KeepBackup",
        actions=("ec2:CreateTags", "ec2:DeleteSnapshot"),
        resources=(_ANY_SNAPSHOT,),
        conditions={"StringEquals": {f"aws:ResourceTag/{CLUSTER}": config.cluster.name}},
    )
    yield Permission(why="Backup", actions=("ec2:DescribeSnapshots",))
    if in_sets:
        # The configuration has no instance ids, so any instance is allowed; the volume ARNs limit access.
        resources = (*in_sets, f"{_IN_ACCOUNT}instance/*", _ANY_SNAPSHOT)
        yield Permission(why="BackupSet", actions=("ec2:CreateSnapshots",), resources=resources)
        yield _tag_on_create_permission("CreateSnapshots", "TagBackupSet")
        yield Permission(why="BackupSet", actions=("ec2:DescribeInstances", "ec2:DescribeVolumes"))


def _tag_on_create_permission(action: str, statement_id: str) -> Permission:
    return Permission(
        why=statement_id,
        actions=("ec2:CreateTags",),
        resources=(_ANY_SNAPSHOT,),
        conditions={"StringEquals": {"ec2:CreateAction": action}},
    )
