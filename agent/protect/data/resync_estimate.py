"""Notes on the duration of a mirror's resyncs, for `kage protect` and `kage doctor`."""

import asyncio
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.aws import AwsError, AwsSession
from agent.core.text.phrases import Text, message
from agent.system.manual import page
from agent.system.sizes import format_bytes
from agent.terminal.sentences import Sentence
from agent.terminal.units import format_estimate
from recovery_kits.linux.disks import ebs_volume_id

GP3_BYTES_PER_S = 125 << 20  # The default throughput of a gp3 volume.
EC2_TIMEOUT_S = 5.0


async def describe_full_resync(
    tag: str, size_bytes: int, disks: Iterable[str], *, region: str | None, limit: int = 0
) -> str:
    """Return a note on how long a full resync takes, and how to shorten it.

    `disks` are the paths of all replicas, and `limit` is the mirror's `resync_limit` in bytes per second.
    """
    rate, basis = await _find_throughput(disks, region)
    remedy = message("resync-raise-throughput")
    if 0 < limit < rate:
        rate, basis, remedy = limit, "the mirror's resync_limit", message("resync-raise-limit")
    return Sentence(
        message(
            "note-full-resync",
            tag=tag,
            size=format_bytes(size_bytes),
            length=format_estimate(size_bytes / rate),
            rate=format_bytes(rate),
            basis=basis,
            remedy=remedy,
        ),
        "detail",
    )


def describe_coarse_bitmaps(socket: Path) -> list[str]:
    """Return a note for each running mirror with a coarse bitmap. The agent does not have to be running."""
    try:
        mirrors = AgentClient(socket).mirrors()
    except ApiError:
        return []
    return [
        f"{mirror.tag} has a coarse bitmap, so a replica that returns can need a long resync. To shorten it, "
        f"remove any bitmap_chunk_kib, run `kage mirror rebuild-bitmap {mirror.tag} --kind fine`, and then "
        f"switch over; see {page('docs/how-to/operate-a-mirror.md')}"
        for mirror in mirrors
        for node in mirror.nodes.values()
        if node.details and (bitmap := node.details.bitmap) and bitmap.chunk_bytes and bitmap.fine is False
    ]


async def _find_throughput(disks: Iterable[str], region: str | None) -> tuple[int, str]:
    """Return the throughput of the slowest disk in bytes per second, and the source of that figure."""
    volumes = {ebs_volume_id(disk) for disk in disks}
    reason: Text = message("resync-no-volume-id")
    if all(volumes):
        try:
            with closing(AwsSession(region)) as aws:
                async with asyncio.timeout(EC2_TIMEOUT_S):
                    found = (await aws.ec2("describe_volumes", VolumeIds=sorted(volumes)))["Volumes"]
        except (AwsError, TimeoutError) as error:
            cause = error.code if isinstance(error, AwsError) else "timeout"
            reason = f"the optional ec2:DescribeVolumes failed with {cause}"
        else:
            if slowest := min((volume.get("Throughput", 0) for volume in found), default=0):
                return slowest << 20, Sentence(message("resync-slowest-volume"))
            reason = "EBS reports the throughput of no other volume type"
    return GP3_BYTES_PER_S, Sentence(message("resync-assumed", why=reason))
