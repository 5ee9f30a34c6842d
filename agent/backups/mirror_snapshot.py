"""`kage mirror snapshot`: back up one mirror, or all mirrors of a hierarchy, as EBS snapshots.

docs/decisions/0012-snapshots.md gives the reasons for the design.

Invariants:
- A snapshot is tagged as restorable (`kagemusha:whole`) only if its replica was in sync before and after the
  snapshot, with no resync in between.
- The snapshots of a set come from one node and one instant. A standby is used only if every mirror is
  synchronous.
- A volume is treated as this cluster's only if its node is known to hold a replica of the mirror.
"""

import asyncio
import secrets
import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports.backup_view import KeepReason
from agent.api.reports.mirrors import MirrorDetails, MirrorReport, ResyncDetails
from agent.aws import AwsError
from agent.backups.catalogue import mirrored_hierarchies
from agent.backups.copies import check_copy_region, copy_and_wait
from agent.backups.manifest import write_manifest
from agent.backups.pruning import delete_expired, plan_around_preserved
from agent.backups.retention import (
    CLUSTER,
    MIRROR,
    MIRROR_COUNT,
    NODE,
    SET,
    STOPPED,
    VOLUMES,
    WHOLE,
    Circumstances,
    Retention,
    SkippedSnapshot,
    plan_retention,
)
from agent.backups.verdicts import select_command
from agent.backups.volumes import (
    Ec2Snapshots,
    SnapshotError,
    configured_volumes,
    open_session,
    resolve_volumes,
)
from agent.config.errors import ConfigError
from agent.config.model import Config
from agent.core.enums import Holds
from agent.health.replicas import REACHABLE
from agent.terminal import exits
from agent.terminal.config_file import load_error_hint, load_file
from agent.terminal.output import print_error, print_json, print_line

MAX_TAGGED_VOLUMES = 11  # An EC2 tag value is limited to 256 characters.
MAX_LISTED = 5  # Skipped snapshots per line of text output; --json lists all of them.
HOLDS_REPLICA = frozenset({Holds.WHOLE.value, Holds.PARTIAL.value})


@dataclass(frozen=True, kw_only=True)
class SnapshotOptions:
    """The options of `kage mirror snapshot`, which needs either `tag` or `hierarchy`."""

    config: Path
    socket: Path
    json: bool
    tag: str | None  # The tag of one mirror.
    hierarchy: str | None
    keep: int | None  # The number of backups to keep. None keeps all of them.
    copy_to: str | None  # A second region.


class SnapshotReport(msgspec.Struct, frozen=True, kw_only=True):
    """The `--json` output of `kage mirror snapshot` for a single mirror."""

    snapshot: str
    volume: str
    node: str  # The node whose replica was snapshotted.
    deleted: list[str]
    skipped: list[SkippedSnapshot]


class MirrorSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The EBS snapshot that holds one mirror of a hierarchy."""

    mirror: str
    snapshot: str
    volume: str


class SnapshotSetReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of snapshotting a hierarchy's mirrors, and the `--json` output for `--hierarchy`."""

    set: str | None  # The value of the tag kagemusha:set; None if a single snapshot holds all mirrors.
    snapshots: list[MirrorSnapshot]
    node: str
    deleted: list[str]
    skipped: list[SkippedSnapshot]
    copy: str | None = None  # With `--copy-to`, the ID of the backup in that region.


def make_snapshot(options: SnapshotOptions) -> int:
    """Run `kage mirror snapshot`: create a backup, then delete the old backups beyond `--keep`."""
    if (options.tag is None) == (options.hierarchy is None):
        print_error("specify either one mirror or --hierarchy NAME", "`kage mirror status` lists the mirrors")
        return exits.USAGE
    if options.copy_to and options.tag:
        print_error("--copy-to copies the backup of a whole hierarchy", "use --hierarchy NAME")
        return exits.USAGE
    client, name = AgentClient(options.socket), options.hierarchy or ""
    try:
        config = resolve_volumes(load_file(options.config, options.socket), client)
        mirrors = mirrors_of(client, name) if options.tag is None else [client.mirror(options.tag)]
        asyncio.run(check_copy_region(config, options.copy_to))
        report = asyncio.run(back_up(client, config, mirrors, options.keep, allow_lag=not options.copy_to))
        if options.copy_to:
            backup = report.set or report.snapshots[0].snapshot
            copy = copy_and_wait(config, name, backup, options.copy_to, shows_progress=not options.json)
            report = msgspec.structs.replace(report, copy=copy)
    except ConfigError as error:
        print_error(str(error), load_error_hint(options.config, "kage --config FILE mirror snapshot TAG"))
        return exits.USAGE
    except AwsError as error:
        option = f"--copy-backups-to {options.copy_to}" if options.copy_to else "--with-snapshots"
        hint = f"`kage iam-policy {option}` prints the required IAM permissions"
        print_error(str(error), error.unless_scp(hint))
        return exits.REFUSED
    except SnapshotError as error:
        print_error(str(error), error.hint)
        return exits.REFUSED
    if options.json:
        print_json(report if options.tag is None else _single_mirror_report(report))
    else:
        _print(report)
        if options.tag is not None:
            _mention_other_mirrors(config, mirrors[0])
    if failed := next((skipped for skipped in report.skipped if skipped.failed), None):
        hint = "`kage iam-policy --with-snapshots` prints the required IAM permissions"
        print_error(f"the backup was taken, but {failed.snapshot} was not deleted: {failed.reason}", hint)
        return exits.REFUSED
    return exits.OK


def mirrors_of(client: AgentClient, hierarchy: str) -> list[MirrorReport]:
    """Return the reports of a hierarchy's mirrors. Raise SnapshotError if it has none."""
    all_mirrors = client.mirrors()
    if mirrors := [mirror for mirror in all_mirrors if mirror.hierarchy == hierarchy]:
        return mirrors
    names = ", ".join(sorted({mirror.hierarchy for mirror in all_mirrors})) or "none"
    raise SnapshotError(
        f"hierarchy {hierarchy} does not exist or has no mirror", f"hierarchies with mirrors: {names}"
    )


async def back_up(
    client: AgentClient,
    config: Config,
    mirrors: Sequence[MirrorReport],
    keep: int | None = None,
    *,
    extra_tags: Mapping[str, str] | None = None,
    allow_lag: bool = False,
) -> SnapshotSetReport:
    """Start a backup of `mirrors`, which EBS completes later. Raise SnapshotError or AwsError.

    The backup has every acknowledged write, unless `allow_lag` admits the standby of one asynchronous mirror.
    """
    node, cluster = _choose_node(mirrors, allow_lag=allow_lag), config.cluster.name
    volume_of = {mirror.tag: _volume_on(config, mirror.tag, node) for mirror in mirrors}
    in_use = {mirror.tag: volumes_in_use(config, mirror) for mirror in mirrors}
    own_tags = {volume: _volume_tags(volume, volume_of, in_use) for volume in volume_of.values()}
    set_id = _new_set_id(mirrors[0].hierarchy) if len(own_tags) > 1 else None
    # CreateSnapshots applies the same tags to all snapshots, so per-volume tags of a set are added later.
    tags = {CLUSTER: cluster, NODE: node} | ({SET: set_id} if set_id else next(iter(own_tags.values())))
    hierarchy = mirrors[0].hierarchy
    tags[MIRROR_COUNT] = str(len({*volume_of, *mirrored_hierarchies(config).get(hierarchy, ())}))
    if not all(mirror.in_service for mirror in mirrors):
        tags[STOPPED] = "yes"
    tags |= extra_tags or {}
    await write_manifest(config, mirrors[0].hierarchy, mirrors[0].owner or "")
    with open_session(config.aws.region) as aws:
        ec2 = Ec2Snapshots(aws)
        created = await ec2.create(own_tags, f"{cluster}: {', '.join(volume_of)}, replica on {node}", tags)
        if not await asyncio.to_thread(_stayed_in_sync, client, mirrors, node):
            await ec2.discard(created.values())
            names = ", ".join(created.values())
            raise SnapshotError(
                f"the sync state of the replica on {node} changed during the snapshot, so the "
                f"backup may be inconsistent and was deleted ({names})",
                "run the command again",
            )
        await asyncio.to_thread(_advance_generations, client, mirrors)
        if set_id:
            for volume, snapshot in created.items():
                await ec2.tag([snapshot], own_tags[volume])
        await ec2.tag(created.values(), {WHOLE: "yes"})
        retention = Retention([], []) if keep is None else await _prune(ec2, config, mirrors, keep)
    return SnapshotSetReport(
        set=set_id,
        snapshots=[
            MirrorSnapshot(mirror=tag, snapshot=created[volume], volume=volume)
            for tag, volume in volume_of.items()
        ],
        node=node,
        deleted=retention.expired,
        skipped=retention.skipped,
    )


async def _prune(ec2: Ec2Snapshots, config: Config, mirrors: Sequence[MirrorReport], keep: int) -> Retention:
    tags = [mirror.tag for mirror in mirrors]
    volumes = {volume for mirror in mirrors for volume in volumes_in_use(config, mirror)}
    has_command = bool(select_command(config, mirrors[0].hierarchy, None))
    snapshots = await ec2.list_for_cluster(config.cluster.name)

    def plan(preserved: Mapping[str, KeepReason]) -> Retention:
        circumstances = Circumstances(has_test_command=has_command, preserved=preserved)
        return plan_retention(snapshots, tags, volumes, keep, circumstances=circumstances)

    return await delete_expired(ec2, await plan_around_preserved(ec2, plan), snapshots)


def _volume_on(config: Config, tag: str, node: str) -> str:
    if (volume := configured_volumes(config, tag).get(node)) is None:
        raise SnapshotError(
            f"{config.source} does not identify the EBS volume of {tag} on {node}",
            "set the mirror's disk to its link /dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol…",
        )
    return volume


def volumes_in_use(config: Config, mirror: MirrorReport) -> list[str]:
    """Return the configured volumes of the nodes that are known to hold a replica of the mirror.

    The configuration alone is not proof: a staging copy of the file may still name a production volume for a
    node that is absent.
    """
    holders = {
        node for node, replica in mirror.nodes.items() if replica.in_sync or replica.holds in HOLDS_REPLICA
    }
    return [volume for node, volume in configured_volumes(config, mirror.tag).items() if node in holders]


def _volume_tags(
    volume: str, volume_of: Mapping[str, str], in_use: Mapping[str, Sequence[str]]
) -> dict[str, str]:
    """Return the snapshot tags that list the mirrors on a volume and the volumes of all their replicas."""
    mirrors = [tag for tag in volume_of if volume_of[tag] == volume]
    replica_volumes = (other for tag in mirrors for other in in_use[tag])
    volumes = list(dict.fromkeys([volume, *replica_volumes]))[:MAX_TAGGED_VOLUMES]
    return {MIRROR: " ".join(mirrors), VOLUMES: " ".join(volumes)}


def _new_set_id(hierarchy: str) -> str:
    return f"{hierarchy}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{secrets.token_hex(4)}"


def _choose_node(mirrors: Sequence[MirrorReport], *, allow_lag: bool) -> str:
    """Choose the node to snapshot: a standby whose replicas are mutually consistent, or otherwise the owner.

    Asynchronous mirrors lag independently, so a standby's replicas of several mirrors are not from the same
    instant. Raises SnapshotError if no node is in sync.
    """
    owner = mirrors[0].owner
    standby_allowed = (allow_lag and len(mirrors) == 1) or all(map(_is_synchronous, mirrors))
    for node in sorted(mirrors[0].nodes, key=lambda name: name == owner):
        if (standby_allowed or node == owner) and all(_sync_state(mirror, node) for mirror in mirrors):
            return node
    names = " and ".join(mirror.tag for mirror in mirrors)
    raise SnapshotError(
        f"no node is known to have an in-sync replica of {names}", "check `kage mirror status`"
    )


def _is_synchronous(mirror: MirrorReport) -> bool:
    details = _source_details(mirror)
    return details.role == "source" and details.mode == "sync"


def _source_details(mirror: MirrorReport) -> MirrorDetails:
    source = mirror.nodes.get(mirror.owner or "")
    return (source.details if source else None) or MirrorDetails()


def _sync_state(
    mirror: MirrorReport, node: str, leg_states: Collection[str] = ("in-sync",)
) -> tuple[str | None, ResyncDetails | None] | None:
    """Return the mirror's source and the last resync of a node's replica, or None if it is not in sync."""
    replica, leg = mirror.nodes.get(node), mirror.leg(node)
    # The mirror also runs while the application above it is stopped.
    is_running = mirror.in_service or _source_details(mirror).role == "source"
    if not is_running or replica is None or not replica.in_sync or replica.standing not in REACHABLE:
        return None
    if node != mirror.owner and (leg is None or leg.state not in leg_states or leg.percent is not None):
        return None
    return mirror.owner, leg.last_resync if leg else None


def _stayed_in_sync(client: AgentClient, before: Sequence[MirrorReport], node: str) -> bool:
    # A replica for which a write waits is consistent for as long as it stays in the in-sync set.
    after = (_sync_state(client.mirror(old.tag), node, ("in-sync", "waiting")) for old in before)
    try:
        return all(state == _sync_state(old, node) for old, state in zip(before, after, strict=True))
    except ApiError:  # An unknown state is treated as out of sync.
        return False


def _advance_generations(client: AgentClient, mirrors: Sequence[MirrorReport]) -> None:
    """Make the replicas newer than their snapshots, so that a volume from one is recognized as restored."""
    for mirror in mirrors:
        with suppress(ApiError):  # The backup is valid anyway.
            client.ask_mirror(mirror.tag, "advance-generation")


def _single_mirror_report(report: SnapshotSetReport) -> SnapshotReport:
    (only,) = report.snapshots
    return SnapshotReport(
        snapshot=only.snapshot,
        volume=only.volume,
        node=report.node,
        deleted=report.deleted,
        skipped=report.skipped,
    )


def _print(report: SnapshotSetReport) -> None:
    lines = [f"{item.snapshot}: snapshot of {item.mirror} on {report.node}" for item in report.snapshots]
    if report.set:
        lines.append(f"set {report.set}")
    if report.copy:
        lines.append(f"copy {report.copy}")
    print_line("\n".join(lines) + (f"; deleted {', '.join(report.deleted)}" if report.deleted else ""))
    by_reason = defaultdict[str, list[str]](list)
    for skipped in report.skipped:
        by_reason[skipped.reason].append(skipped.snapshot)
    # These go to stderr, because scripts read the snapshot id from stdout.
    for reason, ids in by_reason.items():
        more = f" and {len(ids) - MAX_LISTED} more" if len(ids) > MAX_LISTED else ""
        print_error(
            f"snapshots that --keep neither counted nor deleted ({reason}): "
            f"{', '.join(ids[:MAX_LISTED])}{more}"
        )


def _mention_other_mirrors(config: Config, mirror: MirrorReport) -> None:
    others = [
        resource.tag
        for hierarchy in config.cluster.hierarchies
        for resource in hierarchy.resources
        if hierarchy.name == mirror.hierarchy and resource.replicated and resource.tag != mirror.tag
    ]
    if others:
        print_error(
            "this snapshot covers only one mirror, so it is not consistent with "
            f"separate snapshots of {', '.join(others)}",
            f"`kage mirror snapshot --hierarchy {mirror.hierarchy}` snapshots all mirrors at one instant",
        )
