"""The IAM permissions for taking, copying and restoring backups of mirrored data."""

from collections.abc import Collection, Iterator, Mapping

from agent.backups.retention import CLUSTER, HOLD, TESTED
from agent.backups.volumes import configured_volumes
from agent.config.model import Config
from recovery_kits.contract import Permission

Conditions = Mapping[str, Mapping[str, str | tuple[str, ...]]]

BILLING = (
    "AWS bills the storage of snapshots: the used blocks of a volume, and then the changed ones. After a\n"
    "switchover, the other node's volume may be billed in full as well. A copy adds the transfer to its\n"
    "region and the storage there. A test or a restore adds a volume while it runs."
)
TEMPORARY = "kagemusha:temporary"  # The tag of a volume that was created from a backup.
_ANY_SNAPSHOT = "arn:{partition}:ec2:{region}::snapshot/*"
_FOR_AWS = "kms:GrantIsForAWSResource"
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
        own = {volume for by_node in mirrors for volume in by_node.values()}
        volumes |= own
        if len(mirrors) > 1:
            in_sets |= own
    if volumes:
        yield from volume_permissions(config.cluster.name, volumes, in_sets)


def volume_permissions(
    cluster: str, volumes: Collection[str], in_sets: Collection[str]
) -> Iterator[Permission]:
    """Yield the permissions to snapshot `volumes`, of which `in_sets` may also be snapshotted together."""
    yield Permission(
        why="Backup", actions=("ec2:CreateSnapshot",), resources=(*_arns(volumes), _ANY_SNAPSHOT)
    )
    yield _tag_on_create_permission("CreateSnapshot", "TagBackup")
    yield Permission(
        why="KeepBackup",
        actions=("ec2:CreateTags", "ec2:DeleteSnapshot"),
        resources=(_ANY_SNAPSHOT,),
        conditions={"StringEquals": {f"aws:ResourceTag/{CLUSTER}": cluster}},
    )
    yield Permission(
        why="Backup", actions=("ec2:DescribeImages", "ec2:DescribeLockedSnapshots", "ec2:DescribeSnapshots")
    )
    if in_sets:
        # The configuration has no instance ids, so any instance is allowed; the volume ARNs limit access.
        resources = (*_arns(in_sets), f"{_IN_ACCOUNT}instance/*", _ANY_SNAPSHOT)
        yield Permission(why="BackupSet", actions=("ec2:CreateSnapshots",), resources=resources)
        yield _tag_on_create_permission("CreateSnapshots", "TagBackupSet")
        yield Permission(why="BackupSet", actions=("ec2:DescribeInstances", "ec2:DescribeVolumes"))


def backup_permissions(cluster: str, regions: Collection[str], source: str | None) -> Iterator[Permission]:
    """Yield the permissions to restore backups, also those of the cluster `source`, and to copy them.

    A volume can get the tag `TEMPORARY` only at its creation, so the role can never delete a replica.
    """
    volume, names = f"{_IN_ACCOUNT}volume/*", tuple({cluster, source or cluster})
    restorable = {"StringEquals": {f"aws:ResourceTag/{CLUSTER}": names}}
    marks: Conditions = {
        "ForAllValues:StringEquals": {"aws:TagKeys": (HOLD, TESTED)},
        "Null": {"aws:TagKeys": "false"},
    }

    def temporary(prefix: str) -> Conditions:
        return {"StringEquals": {f"{prefix}/{CLUSTER}": cluster}, "Null": {f"{prefix}/{TEMPORARY}": "false"}}

    yield _allow("RestoreFrom", "ec2:CreateVolume", [_ANY_SNAPSHOT], restorable)
    yield _allow("MarkBackup", "ec2:CreateTags ec2:DeleteTags", [_ANY_SNAPSHOT], {**restorable, **marks})
    yield _allow("CreateTemporary", "ec2:CreateVolume", [volume], temporary("aws:RequestTag"))
    yield _tag_on_create_permission("CreateVolume", "TagTemporary", [volume])
    attach = "ec2:AttachVolume ec2:DetachVolume"
    yield _allow("UseTemporary", f"{attach} ec2:DeleteVolume", [volume], temporary("aws:ResourceTag"))
    yield _allow("AttachTemporary", attach, [f"{_IN_ACCOUNT}instance/*"], {})
    yield _allow("Backup", "ec2:DescribeInstances ec2:DescribeSnapshots ec2:DescribeVolumes", ["*"], {})
    # Only a customer managed key needs these. EC2 uses it on behalf of the role. The key may belong to
    # another account, whose key policy must then admit this one.
    keys = [f"arn:{{partition}}:kms:{region}:*:key/*" for region in ("{region}", *regions)]
    through_ec2: Conditions = {"StringLike": {"kms:ViaService": "ec2.*.amazonaws.com"}}
    use = "kms:Decrypt kms:DescribeKey kms:GenerateDataKey kms:GenerateDataKeyWithoutPlaintext kms:ReEncrypt*"
    yield _allow("UseKeys", use, keys, through_ec2)
    yield _allow("GrantKeys", "kms:CreateGrant", keys, {**through_ec2, "Bool": {_FOR_AWS: "true"}})
    if remote := [f"arn:{{partition}}:ec2:{region}::snapshot/" for region in regions]:
        own, copies = {"StringEquals": {f"aws:ResourceTag/{CLUSTER}": cluster}}, [f"{arn}*" for arn in remote]
        # EC2 authorizes both the original and the copy. The copy has no ID yet, but a literal asterisk.
        # AWS's sources disagree on whether EC2 supplies the original's tags, so the condition is optional.
        source_tag = {"StringEqualsIfExists": own["StringEquals"]}
        yield _allow("CopyFrom", "ec2:CopySnapshot", ["arn:{partition}:ec2:*::snapshot/snap-*"], source_tag)
        tagged = {"StringEquals": {f"aws:RequestTag/{CLUSTER}": cluster}}
        yield _allow("CopyTo", "ec2:CopySnapshot", [f"{arn}${{*}}" for arn in remote], tagged)
        yield _tag_on_create_permission("CopySnapshot", "TagCopy", copies)
        yield _allow("KeepCopy", "ec2:DeleteSnapshot", copies, own)


def _allow(statement_id: str, actions: str, resources: Collection[str], conditions: Conditions) -> Permission:
    return Permission(
        why=statement_id, actions=tuple(actions.split()), resources=tuple(resources), conditions=conditions
    )


def _arns(volumes: Collection[str]) -> list[str]:
    return [f"{_IN_ACCOUNT}volume/{volume}" for volume in volumes]


def _tag_on_create_permission(
    action: str, statement_id: str, resources: Collection[str] = (_ANY_SNAPSHOT,)
) -> Permission:
    return _allow(statement_id, "ec2:CreateTags", resources, {"StringEquals": {"ec2:CreateAction": action}})
