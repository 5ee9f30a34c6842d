"""What isn't fine with replicated data, and what an operator can do: a line each, none where all is well."""

from __future__ import annotations

from collections.abc import Iterator

from agent.api.analysis.replicas import PRESENT, as_of, copies
from agent.api.reports.mirrors import LegDetails, MirrorOnNode, MirrorReport
from agent.core.enums import Holds
from agent.core.policy.replica_rules import WHAT, Copy, Way

LONG_STALL_MS = 1_000  # shorter ones are a network's daily life
SMALL_CHUNK_RATIO = 16  # chunks that are this many times smaller than preferred are worth a rebuild


def remarks(mirror: MirrorReport) -> Iterator[str]:
    """The most urgent first."""
    owner, way = mirror.nodes.get(mirror.owner or ""), copies(mirror).way_back()
    if way is not None:
        yield from _way_back(mirror, way)
    elif mirror.in_service and owner is not None and owner.standing in PRESENT:
        for node, on in mirror.nodes.items():
            if node != mirror.owner:
                yield from _about_target(mirror, node, on)
        if owner.details is not None and owner.details.encrypted is False:
            yield (
                "any user of a node can read and change the other nodes' copies; to encrypt them while the "
                f"service runs: kage mirror encrypt {mirror.tag}"
            )
        yield from _about_connections(mirror)
        yield from _about_bitmap(mirror.tag, owner)
    else:
        yield from _unsure(mirror)
    for node, on in mirror.nodes.items():
        yield from _about_node(node, on)


def _about_connections(mirror: MirrorReport) -> Iterator[str]:
    """Report what only a new connection changes. The source never replaces a working one by itself."""
    for node, on in mirror.nodes.items():
        leg = mirror.leg(node)
        if leg is None or leg.state not in {"in-sync", "copying"}:
            continue
        which = f"{mirror.tag} {node}"
        if leg.address and leg.preferred_address not in {"", leg.address}:
            yield (
                f"replication to {node} uses {leg.address} instead of {leg.preferred_address} on the "
                f"configured comm path; to move it there: kage mirror resync {which}"
            )
        if on.details is not None and on.details.outdated_server:
            # `pause` returns before the leg is detached, and the target polls for an idle server.
            reconnect = f"kage mirror pause {which}, wait ten seconds, then kage mirror resume {which}"
            yield f"{node} runs the slower disk server of an earlier release; to replace it: {reconnect}"


def _about_bitmap(tag: str, source: MirrorOnNode) -> Iterator[str]:
    bitmap = source.details.bitmap if source.details is not None else None
    if bitmap is not None and 0 < bitmap.chunk_bytes * SMALL_CHUNK_RATIO <= bitmap.preferred_chunk_bytes:
        yield (
            f"the bitmap's chunks of {bitmap.chunk_bytes >> 10} KiB slow down scattered writes; to change "
            f"them to {bitmap.preferred_chunk_bytes >> 10} KiB while the service runs: "
            f"kage mirror rebuild-bitmap {tag}"
        )


def _way_back(mirror: MirrorReport, way: Way) -> Iterator[str]:
    """No copy that has everything can be used now."""
    jobs = (on.details.job for on in mirror.nodes.values() if on.details is not None)
    if any(job is not None and job.verb in {"create", "convert"} and job.state == "running" for job in jobs):
        return
    known = copies(mirror)
    if not known.counting:
        for node in known.filesystem_on:
            convert = f"kage mirror convert {mirror.tag} {node}"
            yield f"the disk of {node} holds a filesystem; to keep its files: {convert}"
    used = way.copy if way.copy is not None and way.copy.holds is not Holds.BLANK else None
    dated = f" (its copy is {as_of(used)})" if used is not None and used.holds is Holds.WHOLE else ""
    first = " or ".join(
        f"{'check the disk of' if mirror.nodes[node].standing in PRESENT else 'start'} {node}"
        for node in way.mend
    )
    if not mirror.in_sync:
        create = f"choose the node that gets the first copy: kage mirror create {mirror.tag} NODE"
        create += f" --lose-writes-of {','.join(way.mend)}" if way.mend else ""
        use = f"use a complete copy: {way.command}{dated}" if dated else create
        unknown = f", but {' and '.join(way.mend)} can't be asked: first {first}" if first else ""
        lost = "; if that data is lost, " if first else "; "
        yield f"no copy is in sync yet{unknown}{lost}{use}"
        converted = [node for node, on in mirror.nodes.items() if on.details and on.details.disk.converted]
        for node in converted:
            yield (
                f"the disk of {node} holds a converted filesystem; if the conversion was interrupted, "
                f"repeat kage mirror convert {mirror.tag} {node}"
            )
        if dated and not converted:
            yield "if kage mirror create was interrupted, don't use force: repeat it with --overwrite"
        return
    here = [copy for copy in copies(mirror).each if copy.present]
    if not here:
        yield f"none of its nodes answers: {first}"
        return
    whole = " or ".join(way.mend)
    wrong = "; ".join(_what_is_wrong(copy, whole) for copy in here)
    anew = "" if dated or "force" in way.command else "start again without data: "
    command = f"{anew}{way.command}{dated}"
    if not whole:
        yield f"{wrong}; {command}"
        return
    yield f"{wrong}: {first}" + (
        f"; if the data there is lost{', ' if anew else ': '}{command}" if way.command else ""
    )


def _what_is_wrong(copy: Copy, whole: str) -> str:
    if what := WHAT.get(copy.holds):
        return f"the copy of {copy.node} {what}"
    return f"the copy of {copy.node} lacks writes" + (f" that {whole} may have" if whole else "")


def _unsure(mirror: MirrorReport) -> Iterator[str]:
    for node, on in mirror.nodes.items():
        if on.may_lack_writes_of and on.standing in PRESENT:
            others = " or ".join(on.may_lack_writes_of)
            yield (
                f"{others} may have newer writes than {node}: start {others}, or wait until a majority votes"
            )


def _about_target(mirror: MirrorReport, node: str, on: MirrorOnNode) -> Iterator[str]:
    leg = mirror.leg(node)
    alone = f"; until then only {mirror.owner} has everything" if len(mirror.in_sync) == 1 else ""
    if leg is not None and leg.stalled_ms >= LONG_STALL_MS:
        yield f"writes have waited {leg.stalled_ms / 1_000:.0f} s for {node}{_because(leg)}"
    elif leg is not None and leg.slow_ms:
        pause = f"kage mirror pause {mirror.tag} {node}"
        yield f"{node} takes {leg.slow_ms} ms to answer; to continue without it: {pause}"
    elif on.standing not in PRESENT:
        if not on.in_sync:
            yield (
                f"writes continue without {node}: start that node, and its copy is filled "
                f"automatically{alone}"
            )
    elif leg is None:
        if not on.in_sync:
            yield f"{node} isn't in sync, and {mirror.owner} doesn't report why{alone}"
    elif leg.state == "refused" and on.holds == "blank":
        yield f"the disk of {node} isn't accepted{_because(leg)}{alone}"
    elif (text := _about_leg(mirror.tag, leg)) and not on.in_sync:
        yield f"{text}{alone}"


def _about_leg(tag: str, leg: LegDetails) -> str:
    match leg.state:
        case "in-sync" | "copying":  # on its way; the table shows how far
            return ""
        case "paused":
            return (
                f"an operator paused the copying to {leg.node}; to continue: kage mirror resume {tag} "
                f"{leg.node}"
            )
        case "refused":
            wipe = f"if you need nothing on it: kage mirror wipe {tag} {leg.node}"
            return f"the disk of {leg.node} isn't accepted{_because(leg)}; {wipe}"
        case "queued":
            return f"{leg.node} lacks writes{_because(leg)}"
        case "slow":
            resume = f"kage mirror resume {tag} {leg.node}"
            return f"writes continue without {leg.node}{_because(leg)}; to try again at once: {resume}"
        case "unreachable":
            return f"the copy of {leg.node} can't be reached, though its agent answers{_because(leg)}"
        case _:
            return f"{leg.node} answers, and lacks writes; its copy is filled automatically{_because(leg)}"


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
        yield f"{job.verb} on {node} failed: {job.text}"
