"""Generates one-line warnings about a mirror's replicas, with suggested fixes. A healthy mirror has none."""

from collections.abc import Iterator

from agent.api.reports.mirrors import LegDetails, MirrorOnNode, MirrorReport
from agent.core.enums import Holds
from agent.core.policy.replicas.replica_rules import REPLICA_DEFECTS, RecoveryPlan, Replica
from agent.health.replicas import LONG_STALL_MS, REACHABLE, describe_data_age, replica_set
from agent.system.manual import page

SMALL_CHUNK_RATIO = 16  # Recommend a bitmap rebuild if the chunks are this many times smaller than preferred.
LARGE_RESYNC_BYTES = 8 << 30  # A default EBS volume needs over a minute for this much.
_START_EMPTY = "start again with an empty mirror, with --mkfs for a filesystem: "


def mirror_warnings(mirror: MirrorReport) -> Iterator[str]:
    """Yield the warnings about a mirror, the most urgent first."""
    owner, recovery = mirror.nodes.get(mirror.owner or ""), replica_set(mirror).recovery_plan()
    if recovery is not None:
        yield from _recovery_instructions(mirror, recovery)
    elif mirror.in_service and owner is not None and owner.standing in REACHABLE:
        for node, node_status in mirror.nodes.items():
            if node != mirror.owner:
                yield from _target_warnings(mirror, node, node_status)
        if owner.details is not None and owner.details.encrypted is False:
            yield (
                "replication is not encrypted, so any user on a node can read and modify the other nodes' "
                f"replicas. To enable encryption while the service runs: kage mirror encrypt {mirror.tag}"
            )
        yield from _connection_warnings(mirror)
        yield from _bitmap_warnings(mirror.tag, owner)
        yield from _resync_warnings(mirror.tag, owner)
    else:
        yield from _staleness_warnings(mirror)
    for node, node_status in mirror.nodes.items():
        yield from _node_warnings(node, node_status)


def _connection_warnings(mirror: MirrorReport) -> Iterator[str]:
    """Yield a warning for each replication connection that does not use the configured comm path."""
    for node in mirror.nodes:
        leg = mirror.leg(node)
        if leg is None or leg.state not in {"in-sync", "copying"}:
            continue
        if leg.address and leg.preferred_address not in {"", leg.address}:
            yield (
                f"replication to {node} uses {leg.address} instead of {leg.preferred_address} on the "
                "configured comm path. With a fine bitmap, it returns when that path works. "
                f"To force that, at the cost of a resync: kage mirror resync {mirror.tag} {node}"
            )


def _bitmap_warnings(tag: str, source: MirrorOnNode) -> Iterator[str]:
    bitmap = source.details.bitmap if source.details is not None else None
    if bitmap is not None and 0 < bitmap.chunk_bytes * SMALL_CHUNK_RATIO <= bitmap.preferred_chunk_bytes:
        yield (
            f"the write-intent bitmap uses {bitmap.chunk_bytes >> 10} KiB chunks, which slows down random "
            f"writes. To change them to {bitmap.preferred_chunk_bytes >> 10} KiB while the service runs: "
            f"kage mirror rebuild-bitmap {tag}"
        )
    if bitmap is not None and bitmap.fine and (bitmap.why or not bitmap.wrapped):
        reason = bitmap.why or "that needs a switchover after a conversion, and the kernel module dm-mod"
        yield f"scattered writes are slow, because the bitmap's busy pages cannot move to RAM: {reason}"


def _resync_warnings(tag: str, source: MirrorOnNode) -> Iterator[str]:
    """Point to a fine bitmap during a large resync, and after a large bitmap resync."""
    if (details := source.details) is None:
        return
    sizes = [leg.bytes_left or 0 for leg in details.legs]
    sizes += [last.bytes for leg in details.legs if (last := leg.last_resync) and last.kind == "union"]
    if max(sizes, default=0) < LARGE_RESYNC_BYTES:
        return
    if details.bitmap is not None and details.bitmap.fine is False:
        yield (
            "a replica that returns can need a long resync. To shorten it, convert the bitmap: "
            f"kage mirror rebuild-bitmap {tag} --kind fine; see {page('docs/how-to/operate-a-mirror.md')}"
        )


def _recovery_instructions(mirror: MirrorReport, recovery: RecoveryPlan) -> Iterator[str]:
    """Yield recovery instructions for a mirror that has no usable in-sync replica.

    Yield nothing while a `create` or `convert` job is building the first replica.
    """
    jobs = (status.details.job for status in mirror.nodes.values() if status.details is not None)
    if any(job is not None and job.verb in {"create", "convert"} and job.state == "running" for job in jobs):
        return
    replicas = replica_set(mirror)
    if not replicas.in_sync:
        for node in replicas.filesystem_on:
            convert = f"kage mirror convert {mirror.tag} {node}"
            yield f"the disk on {node} holds a filesystem. To mirror it and keep its files: {convert}"
    chosen = (
        recovery.replica
        if recovery.replica is not None and recovery.replica.holds is not Holds.BLANK
        else None
    )
    age = (
        f" (that replica's data is {describe_data_age(chosen)})"
        if chosen is not None and chosen.holds is Holds.WHOLE
        else ""
    )
    repair = " or ".join(
        f"{'check the disk on' if mirror.nodes[node].standing in REACHABLE else 'start'} {node}"
        for node in recovery.repair_first
    )
    if not mirror.in_sync:
        create = f"choose the node that gets the first replica: kage mirror create {mirror.tag} NODE"
        create += f" --lose-writes-of {','.join(recovery.repair_first)}" if recovery.repair_first else ""
        next_step = f"use a complete replica: {recovery.command}{age}" if age else create
        unknown = (
            f", but the data on {' and '.join(recovery.repair_first)} cannot be checked: first {repair}"
            if repair
            else ""
        )
        separator = ". If the data that cannot be checked is lost, " if repair else "; "
        yield f"no replica is in sync yet{unknown}{separator}{next_step}"
        converted = [
            node for node, status in mirror.nodes.items() if status.details and status.details.disk.converted
        ]
        for node in converted:
            yield (
                f"the disk on {node} holds a converted filesystem. If the conversion was interrupted, "
                f"repeat it: kage mirror convert {mirror.tag} {node}"
            )
        if age and not converted:
            yield (
                "if `kage mirror create` was interrupted, repeat it with --overwrite instead of using "
                "`kage mirror force`"
            )
        return
    reachable = [copy for copy in replica_set(mirror).replicas if copy.reachable]
    if not reachable:
        yield f"none of the mirror's nodes is reachable: {repair}"
        return
    newer_nodes = " or ".join(recovery.repair_first)
    problems = "; ".join(_describe_problem(copy, newer_nodes) for copy in reachable)
    start_empty = "" if age or "force" in recovery.command else _START_EMPTY
    command = f"{start_empty}{recovery.command}{age}"
    if not newer_nodes:
        yield f"{problems}; {command}"
        return
    yield f"{problems}: {repair}" + (
        ". If the data on the nodes that cannot be checked is "
        f"lost{', ' if start_empty else ', run: '}{command}"
        if recovery.command
        else ""
    )


def _describe_problem(copy: Replica, newer_nodes: str) -> str:
    if problem := REPLICA_DEFECTS.get(copy.holds):
        return f"the replica on {copy.node} {problem}"
    return f"the replica on {copy.node} is missing writes" + (
        f" that {newer_nodes} may have" if newer_nodes else ""
    )


def _staleness_warnings(mirror: MirrorReport) -> Iterator[str]:
    for node, node_status in mirror.nodes.items():
        if node_status.may_lack_writes_of and node_status.standing in REACHABLE:
            others = " or ".join(node_status.may_lack_writes_of)
            yield (
                f"{others} may have newer writes than {node}. Start {others}, or wait until a majority of "
                "the voters is available."
            )
    replicas = replica_set(mirror).replicas
    current = next(replica.node for replica in replicas if replica.is_current)
    for replica in replicas:
        if mirror.owner is None and replica.node in mirror.in_sync and replica.state == "older":
            yield (
                f"to keep every write, run: kage start {mirror.hierarchy} --node {current}. To return to the "
                f"older data on {replica.node} instead, run: kage mirror force {mirror.tag} {replica.node}"
            )


def _target_warnings(mirror: MirrorReport, node: str, node_status: MirrorOnNode) -> Iterator[str]:
    leg = mirror.leg(node)
    exposure = f" (only {mirror.owner} currently has all the data)" if len(mirror.in_sync) == 1 else ""
    if leg is not None and leg.stalled_ms >= LONG_STALL_MS:
        yield (
            f"writes have been waiting {leg.stalled_ms / 1_000:.0f} s for the replica on {node}"
            f"{_reason_suffix(leg)}"
        )
    elif leg is not None and leg.slow_ms:
        pause = f"kage mirror pause {mirror.tag} {node}"
        yield f"the replica on {node} takes {leg.slow_ms} ms to respond. To continue without it: {pause}"
    elif node_status.standing not in REACHABLE:
        if not node_status.in_sync:
            yield (
                f"writes continue without the replica on {node}. Start {node}, and its replica is resynced "
                f"automatically{exposure}"
            )
    elif leg is None:
        if not node_status.in_sync:
            yield (
                f"the replica on {node} is not in sync, and the source {mirror.owner} reports no reason"
                f"{exposure}"
            )
    elif leg.state == "refused" and node_status.holds == "blank":
        yield f"the disk on {node} was rejected as a replica{_reason_suffix(leg)}{exposure}"
    elif (text := _leg_warning(mirror.tag, leg)) and not node_status.in_sync:
        yield f"{text}{exposure}"


def _leg_warning(tag: str, leg: LegDetails) -> str:
    match leg.state:
        case "in-sync" | "copying":  # The status table already shows the progress.
            return ""
        case "paused":
            return (
                f"an operator paused replication to {leg.node}. To resume it: kage mirror resume {tag} "
                f"{leg.node}"
            )
        case "refused":
            wipe = (
                "If you need none of the data on that disk, erase the "
                f"disk: kage mirror wipe {tag} {leg.node}"
            )
            return f"the disk on {leg.node} was rejected as a replica{_reason_suffix(leg)}. {wipe}"
        case "queued":
            return (
                f"the replica on {leg.node} is missing writes and is queued for a resync{_reason_suffix(leg)}"
            )
        case "slow":
            resume = f"kage mirror resume {tag} {leg.node}"
            return (
                f"writes continue without the slow replica on {leg.node}{_reason_suffix(leg)}. "
                f"To retry now: {resume}"
            )
        case "unreachable":
            return (
                f"the source cannot reach the replica on {leg.node}, although the agent there responds"
                f"{_reason_suffix(leg)}"
            )
        case _:
            return (
                f"{leg.node} is reachable, but its replica is missing writes and will be resynced "
                f"automatically{_reason_suffix(leg)}"
            )


def _reason_suffix(leg: LegDetails) -> str:
    return f": {leg.why}" if leg.why else ""


def _node_warnings(node: str, node_status: MirrorOnNode) -> Iterator[str]:
    if node_status.details is None:
        return
    disk, job = node_status.details.disk, node_status.details.job
    if disk.path and disk.why.startswith((f"{disk.path} ", f"{disk.path}:")):
        yield f"{node}: {disk.why}"
    elif disk.why:
        yield f"{disk.path or 'the disk'} on {node}: {disk.why}"
    if job is not None and job.state == "failed":
        yield f"the mirror job `{job.verb}` failed on {node}: {job.text}"
