"""`kage mirror snapshot`: a backup of replicated data, by an EBS snapshot of a copy that counts.

Keeps: a snapshot is marked as whole only if the copy was in sync before and after it was made, and nothing
was copied to it between; others are deleted only when there are as many newer whole ones as are to be kept.
Why so: docs/decisions/0012-snapshots.md.
"""

from __future__ import annotations

import asyncio
import re
from argparse import Namespace
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import msgspec

from agent.api.client import AgentClient
from agent.api.copies import PRESENT
from agent.api.errors import ApiError
from agent.api.mirrors import MirrorReport, ResyncDetails
from agent.aws import AwsError, AwsFault, AwsSession
from agent.cli import exits
from agent.cli.loading import load_file, unread
from agent.cli.output import complain, print_json, say
from agent.config.errors import ConfigError
from agent.config.model import Config
from agent.core.ids import NodeId, Tag
from recovery_kits.contract import ALWAYS, Permission

ANSWER_WITHIN_MS = 30_000  # nobody waits for it
UNKNOWN_WAITS_S = (0.5, 1.0, 2.0, 4.0, 8.0)  # between tries, until EC2 knows a new snapshot
CLUSTER, MIRROR, NODE = "kagemusha:cluster", "kagemusha:mirror", "kagemusha:node"  # tags of a snapshot
WHOLE = "kagemusha:whole"  # "yes": it can be restored
_VOLUME = re.compile(r"/nvme-Amazon_Elastic_Block_Store_vol-?([0-9a-f]+)(-part\d+)?$")


class SnapshotReport(msgspec.Struct, frozen=True, kw_only=True):
    """What was made, and what was deleted for it."""

    snapshot: str
    volume: str
    node: str  # whose copy
    deleted: list[str]


class _Unfit(Exception):
    """No snapshot, and why; the hint says what to do."""

    def __init__(self, why: str, hint: str) -> None:
        super().__init__(why)
        self.why, self.hint = why, hint


def make_snapshot(options: Namespace) -> int:
    """Make one, and delete what is beyond `--keep`."""
    try:
        config = load_file(options.config, options.socket)
        report = asyncio.run(_make(AgentClient(options.socket), config, options.tag, options.keep))
    except ConfigError as problem:
        complain(str(problem), unread(options.config, "kage --config FILE mirror snapshot TAG"))
        return exits.USAGE
    except AwsError as problem:
        complain(str(problem), problem.step or "kage iam-policy --with-snapshots prints what the role needs")
        return exits.REFUSED
    except _Unfit as problem:
        complain(problem.why, problem.hint)
        return exits.REFUSED
    if options.json:
        print_json(report)
    else:
        deleted = f"; deleted {', '.join(report.deleted)}" if report.deleted else ""
        say(f"{report.snapshot}: {options.tag} as it is on {report.node}{deleted}")
    return exits.OK


def snapshot_permissions(config: Config) -> Iterator[Permission]:
    """What the nodes' role needs for it, where a disk is a volume."""
    disks = [
        getattr(parameters, "disk", "")
        for setup in config.resources.values()
        for parameters in setup.parameters.values()
    ]
    volumes = sorted({found for disk in disks if (found := _volume(str(disk)))})
    if not volumes:
        return
    any_snapshot = "arn:{partition}:ec2:{region}::snapshot/*"
    named = tuple(f"arn:{{partition}}:ec2:{{region}}:{{account}}:volume/{each}" for each in volumes)
    yield Permission(why="Backup", actions=("ec2:CreateSnapshot",), resources=(*named, any_snapshot))
    yield Permission(
        why="TagBackup",
        actions=("ec2:CreateTags",),
        resources=(any_snapshot,),
        conditions={"StringEquals": {"ec2:CreateAction": "CreateSnapshot"}},
    )
    yield Permission(
        why="KeepBackup",
        actions=("ec2:CreateTags", "ec2:DeleteSnapshot"),
        resources=(any_snapshot,),
        conditions={"StringEquals": {f"aws:ResourceTag/{CLUSTER}": config.cluster.name}},
    )
    yield Permission(why="Backup", actions=("ec2:DescribeSnapshots",))


async def _make(client: AgentClient, config: Config, tag: str, keep: int | None) -> SnapshotReport:
    before = await asyncio.to_thread(client.mirror, tag)
    node = _best_copy(before)
    setup = config.resources.get(Tag(tag))  # none: the file isn't what is in force
    disk = getattr(setup.parameters.get(NodeId(node)), "disk", "") if setup else ""
    if (volume := _volume(str(disk))) is None:
        raise _Unfit(
            f"{config.source} doesn't say which EBS volume {node} has for {tag}",
            "name its disk by its link /dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol…",
        )
    with closing(AwsSession(config.aws.region, read_timeout_ms=ANSWER_WITHIN_MS)) as aws:
        tags = {CLUSTER: config.cluster.name, MIRROR: tag, NODE: node}
        made = await aws.ec2(
            "create_snapshot",
            authority=ALWAYS,
            VolumeId=volume,
            Description=f"{config.cluster.name}: {tag}, the copy of {node}",
            TagSpecifications=[
                {"ResourceType": "snapshot", "Tags": [{"Key": k, "Value": v} for k, v in tags.items()]}
            ],
        )
        snapshot: str = made["SnapshotId"]
        if not await asyncio.to_thread(_stayed, client, before, node):
            await _change_new(aws, "delete_snapshot", SnapshotId=snapshot)
            raise _Unfit(
                f"the copy of {node} changed its state meanwhile, so {snapshot} is deleted", "try again"
            )
        whole = [{"Key": WHOLE, "Value": "yes"}]
        await _change_new(aws, "create_tags", Resources=[snapshot], Tags=whole)
        deleted = [] if keep is None else await _delete_old(aws, tags, keep)
    return SnapshotReport(snapshot=snapshot, volume=volume, node=node, deleted=deleted)


async def _change_new(aws: AwsSession, operation: str, **parameters: Any) -> None:
    """Change a snapshot that was just made: EC2 may not know it yet, or not the tag that permits this."""
    for wait_s in (*UNKNOWN_WAITS_S, None):
        try:
            await aws.ec2(operation, authority=ALWAYS, **parameters)
        except AwsError as error:
            if wait_s is None or error.kind is AwsFault.REFUSED:
                raise
            await asyncio.sleep(wait_s)
        else:
            return


def _best_copy(mirror: MirrorReport) -> str:
    """A standby's, and the source's own where no other one counts."""
    for node in sorted(mirror.nodes, key=lambda name: name == mirror.owner):
        if _counting(mirror, node) is not None:
            return node
    raise _Unfit(f"{mirror.tag} has no copy that certainly holds every write", "kage mirror status")


def _counting(mirror: MirrorReport, node: str) -> tuple[str | None, ResyncDetails | None] | None:
    """Whose writes it gets, and what was copied to it last; None: it doesn't count."""
    on, leg = mirror.nodes[node], mirror.leg(node)
    if not mirror.in_service or not on.in_sync or on.standing not in PRESENT:
        return None
    if node != mirror.owner and (leg is None or leg.state != "in-sync"):
        return None
    return mirror.owner, leg.last_resync if leg else None


def _stayed(client: AgentClient, before: MirrorReport, node: str) -> bool:
    """Did the copy count all the time?"""
    try:
        return _counting(client.mirror(before.tag), node) == _counting(before, node)
    except ApiError:  # nobody can tell
        return False


async def _delete_old(aws: AwsSession, tags: dict[str, str], keep: int) -> list[str]:
    filters = [{"Name": f"tag:{key}", "Values": [tags[key]]} for key in (CLUSTER, MIRROR)]
    told = await aws.ec2("describe_snapshots", OwnerIds=["self"], Filters=filters)
    old = beyond(told["Snapshots"], keep)
    for each in old:
        await aws.ec2("delete_snapshot", authority=ALWAYS, SnapshotId=each)
    return old


def beyond(snapshots: list[dict[str, Any]], keep: int) -> list[str]:
    """What is older than the newest `keep` that are whole and complete, whole or not."""
    newest = sorted(snapshots, key=lambda each: each["StartTime"], reverse=True)
    marked = {"Key": WHOLE, "Value": "yes"}
    good = [at for at, each in enumerate(newest) if each["State"] == "completed" and marked in each["Tags"]]
    return [each["SnapshotId"] for each in newest[good[keep - 1] + 1 :]] if len(good) >= keep else []


def _volume(disk: str) -> str | None:
    found = _VOLUME.search(disk)
    return f"vol-{found[1]}" if found else None
