"""Generates one-line warnings about a mirror's replicas, with suggested fixes. A healthy mirror has none."""

from __future__ import annotations

from collections.abc import Iterator

from agent.api.analysis.replicas import PRESENT, as_of, copies
from agent.api.reports.mirrors import LegDetails, MirrorOnNode, MirrorReport
from agent.core.enums import Holds
from agent.core.policy.replica_rules import WHAT, Copy, Way

LONG_STALL_MS = 1_000  # Shorter write stalls are normal on a network.
SMALL_CHUNK_RATIO = 16  # Recommend a bitmap rebuild if the chunks are this many times smaller than preferred.


def remarks(mirror: MirrorReport) -> Iterator[str]:
    """Yield the warnings about a mirror, the most urgent first."""
    owner, recovery = mirror.nodes.get(mirror.owner or ""), copies(mirror).way_back()
    if recovery is not None:
        yield from _way_back(mirror, recovery)
    elif mirror.in_service and owner is not None and owner.standing in PRESENT:
        for node, node_status in mirror.nodes.items():
            if node != mirror.owner:
                yield from _about_target(mirror, node, node_status)
        if owner.details is not None and owner.details.encrypted is False:
            yield (
                "replication is not encrypted, so any user on a node can read and modify the other nodes' "
                f"replicas. To enable encryption while the service runs: kage mirror encrypt {mirror.tag}"
            )
        yield from _about_connections(mirror)
        yield from _about_bitmap(mirror.tag, owner)
    else:
        yield from _unsure(mirror)
    for node, node_status in mirror.nodes.items():
        yield from _about_node(node, node_status)


def _about_connections(mirror: MirrorReport) -> Iterator[str]:
    """Yield warnings about problems that only a new replication connection fixes.

    The source never replaces a working connection automatically.
    """
    for node, node_status in mirror.nodes.items():
        leg = mirror.leg(node)
        if leg is None or leg.state not in {"in-sync", "copying"}:
            continue
        arguments = f"{mirror.tag} {node}"
        if leg.address and leg.preferred_address not in {"", leg.address}:
            yield (
                f"replication to {node} uses {leg.address} instead of {leg.preferred_address} on the "
                f"configured comm path. To switch to that path: kage mirror resync {arguments}"
            )
        if node_status.details is not None and node_status.details.outdated_server:
            # `pause` returns before the leg is detached, and the target polls for an idle server.
            reconnect = (
                f"kage mirror pause {arguments}, wait ten seconds, then kage mirror resume {arguments}"
            )
            yield f"{node} runs the slower disk server of an earlier release. To replace it: {reconnect}"


def _about_bitmap(tag: str, source: MirrorOnNode) -> Iterator[str]:
    bitmap = source.details.bitmap if source.details is not None else None
    if bitmap is not None and 0 < bitmap.chunk_bytes * SMALL_CHUNK_RATIO <= bitmap.preferred_chunk_bytes:
        yield (
            f"the write-intent bitmap uses {bitmap.chunk_bytes >> 10} KiB chunks, which slows down random "
            f"writes. To change them to {bitmap.preferred_chunk_bytes >> 10} KiB while the service runs: "
            f"kage mirror rebuild-bitmap {tag}"
        )


def _way_back(mirror: MirrorReport, way: Way) -> Iterator[str]:
    """Yield recovery instructions for a mirror that has no usable in-sync replica.

    Yield nothing while a `create` or `convert` job is building the first replica.
    """
    jobs = (status.details.job for status in mirror.nodes.values() if status.details is not None)
    if any(job is not None and job.verb in {"create", "convert"} and job.state == "running" for job in jobs):
        return
    replicas = copies(mirror)
    if not replicas.counting:
        for node in replicas.filesystem_on:
            convert = f"kage mirror convert {mirror.tag} {node}"
            yield f"the disk on {node} holds a filesystem. To mirror it and keep its files: {convert}"
    chosen = way.copy if way.copy is not None and way.copy.holds is not Holds.BLANK else None
    age = (
        f" (that replica's data is {as_of(chosen)})"
        if chosen is not None and chosen.holds is Holds.WHOLE
        else ""
    )
    repair = " or ".join(
        f"{'check the disk on' if mirror.nodes[node].standing in PRESENT else 'start'} {node}"
        for node in way.mend
    )
    if not mirror.in_sync:
        create = f"choose the node that gets the first replica: kage mirror create {mirror.tag} NODE"
        create += f" --lose-writes-of {','.join(way.mend)}" if way.mend else ""
        next_step = f"use a complete replica: {way.command}{age}" if age else create
        unknown = (
            f", but the data on {' and '.join(way.mend)} cannot be checked: first {repair}" if repair else ""
        )
        separator = ". If that data is lost, " if repair else "; "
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
    reachable = [copy for copy in copies(mirror).each if copy.present]
    if not reachable:
        yield f"none of the mirror's nodes is reachable: {repair}"
        return
    newer_nodes = " or ".join(way.mend)
    problems = "; ".join(_what_is_wrong(copy, newer_nodes) for copy in reachable)
    start_empty = "" if age or "force" in way.command else "start again with an empty mirror: "
    command = f"{start_empty}{way.command}{age}"
    if not newer_nodes:
        yield f"{problems}; {command}"
        return
    yield f"{problems}: {repair}" + (
        f". If the data there is lost{', ' if start_empty else ', run: '}{command}" if way.command else ""
    )


def _what_is_wrong(copy: Copy, whole: str) -> str:
    if problem := WHAT.get(copy.holds):
        return f"the replica on {copy.node} {problem}"
    return f"the replica on {copy.node} is missing writes" + (f" that {whole} may have" if whole else "")


def _unsure(mirror: MirrorReport) -> Iterator[str]:
    for node, node_status in mirror.nodes.items():
        if node_status.may_lack_writes_of and node_status.standing in PRESENT:
            others = " or ".join(node_status.may_lack_writes_of)
            yield (
                f"{others} may have newer writes than {node}. Start {others}, or wait until a majority of "
                "the voters is available."
            )


def _about_target(mirror: MirrorReport, node: str, on: MirrorOnNode) -> Iterator[str]:
    leg = mirror.leg(node)
    exposure = f" (only {mirror.owner} currently has all the data)" if len(mirror.in_sync) == 1 else ""
    if leg is not None and leg.stalled_ms >= LONG_STALL_MS:
        yield (
            f"writes have been waiting {leg.stalled_ms / 1_000:.0f} s for the replica on {node}"
            f"{_because(leg)}"
        )
    elif leg is not None and leg.slow_ms:
        pause = f"kage mirror pause {mirror.tag} {node}"
        yield f"the replica on {node} takes {leg.slow_ms} ms to respond. To continue without it: {pause}"
    elif on.standing not in PRESENT:
        if not on.in_sync:
            yield (
                f"writes continue without the replica on {node}. Start {node}, and its replica is resynced "
                f"automatically{exposure}"
            )
    elif leg is None:
        if not on.in_sync:
            yield (
                f"the replica on {node} is not in sync, and the source {mirror.owner} reports no reason"
                f"{exposure}"
            )
    elif leg.state == "refused" and on.holds == "blank":
        yield f"the disk on {node} was rejected as a replica{_because(leg)}{exposure}"
    elif (text := _about_leg(mirror.tag, leg)) and not on.in_sync:
        yield f"{text}{exposure}"


def _about_leg(tag: str, leg: LegDetails) -> str:
    match leg.state:
        case "in-sync" | "copying":  # The status table already shows the progress.
            return ""
        case "paused":
            return (
                f"an operator paused replication to {leg.node}. To resume it: kage mirror resume {tag} "
                f"{leg.node}"
            )
        case "refused":
            wipe = f"If you need none of its data, erase it: kage mirror wipe {tag} {leg.node}"
            return f"the disk on {leg.node} was rejected as a replica{_because(leg)}. {wipe}"
        case "queued":
            return f"the replica on {leg.node} is missing writes and is queued for a resync{_because(leg)}"
        case "slow":
            resume = f"kage mirror resume {tag} {leg.node}"
            return (
                f"writes continue without the slow replica on {leg.node}{_because(leg)}. "
                f"To retry now: {resume}"
            )
        case "unreachable":
            return (
                f"the source cannot reach the replica on {leg.node}, although the agent there responds"
                f"{_because(leg)}"
            )
        case _:
            return (
                f"{leg.node} is reachable, but its replica is missing writes and will be resynced "
                f"automatically{_because(leg)}"
            )


def _because(leg: LegDetails) -> str:
    return f": {leg.why}" if leg.why else ""


def _about_node(node: str, on: MirrorOnNode) -> Iterator[str]:
    if on.details is None:
        return
    disk, job = on.details.disk, on.details.job
    if disk.path and disk.why.startswith((f"{disk.path} ", f"{disk.path}:")):
        yield f"{node}: {disk.why}"
    elif disk.why:
        yield f"{disk.path or 'the disk'} on {node}: {disk.why}"
    if job is not None and job.state == "failed":
        yield f"the mirror job `{job.verb}` failed on {node}: {job.text}"
