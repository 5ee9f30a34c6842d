"""Configuration parameters of the `mirror` recovery kit."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.ports import MIRROR_PORT

_MIN_CHUNK_KIB, _MAX_CHUNK_KIB = 4, 1 << 20


@dataclass(frozen=True, kw_only=True)
class MirrorParameters:
    """The parameters of one `mirror` resource, as written in the TOML configuration."""

    disk: Annotated[
        Path,
        Meta(
            description="The block device that holds this node's replica. Nothing else may use any part of "
            "it. Use a name that stays the same after a reboot.",
            examples=["/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol0123456789abcdef0"],
            extra={"suggest": "disk"},
        ),
    ]
    name: Annotated[
        str | None,
        Meta(
            description="The name of the md device: the mirror appears as /dev/md/NAME on the active node. "
            "Defaults to the resource's tag.",
            pattern="^[A-Za-z0-9][A-Za-z0-9._-]{0,30}$",
            examples=["dir1"],
            extra={"safe": True},
        ),
    ] = None
    mode: Annotated[
        Literal["sync", "async"],
        Meta(
            description="The replication mode. sync: a write is acknowledged when it is on the disk of every "
            "in-sync replica. async: a write is acknowledged when it is on the source's disk. The targets "
            "apply the writes in the same order, and the last writes can be lost if the source fails.",
            extra={"same_on_all_nodes": True},
        ),
    ] = "sync"
    lag_most_bytes: Annotated[
        int,
        Meta(
            description="The maximum replication lag of a target in async mode, in bytes. This is the most "
            "data that a failover can lose. Writes block at this limit, or earlier if the target is slow.",
            ge=1 << 20,
            le=1 << 30,
            extra={"alias": "max_lag_bytes"},
        ),
    ] = 64 << 20
    lag_within_ms: Annotated[
        int,
        Meta(
            description="The maximum time for which a write may remain unreplicated in async mode before "
            "further writes block. A failover can lose only the writes of this period.",
            ge=100,
            le=60_000,
            extra={"alias": "max_lag_time"},
        ),
    ] = 5_000
    port: Annotated[
        int,
        Meta(
            description="The TCP port of the mirror's disk server. Each mirror needs its own port.",
            ge=1,
            le=65535,
            extra={"same_on_all_nodes": True},
        ),
    ] = MIRROR_PORT
    comm_path: Annotated[
        str | None,
        Meta(
            description="The name of the comm path that carries the replication traffic. The other comm "
            "paths are used if it fails. Defaults to the comm path with the highest priority.",
            examples=["replication"],
            extra={"safe": True},
        ),
    ] = None
    bitmap_chunk_kib: Annotated[
        int | None,
        Meta(
            description="The chunk size of the write-intent bitmap in KiB, a power of two from 4 to 1048576. "
            "Larger chunks make scattered writes faster, but a resync copies entire chunks. The default "
            "depends on the size of the disk and the kind of bitmap. A mirror that is created with this "
            "parameter gets a coarse bitmap. To apply a new value to an existing mirror, run "
            "`kage mirror rebuild-bitmap`.",
            examples=[65536],
        ),
    ] = None
    max_hot_pages: Annotated[
        int | None,
        Meta(
            description="The most pages of a fine bitmap that are kept in RAM under load. A page covers "
            "32,768 chunks, and a default bitmap has up to 65 pages. Scattered writes to the other pages are "
            "slower, but a crash of the source costs a resync of everything that the pages in RAM cover. "
            "By default, there is no limit.",
            ge=0,
            examples=[4],
        ),
    ] = None
    tls: Annotated[
        bool | None,
        Meta(
            description="Whether replication uses TLS. true: replication is encrypted with TLS 1.3, and both "
            "ends authenticate with the cluster key, so no certificates are needed. false: replication is "
            "unencrypted, and any user of a node can read and change the other nodes' replicas. Defaults to "
            "true, except that a mirror created by release 0.1.0 stays unencrypted until you run "
            "`kage mirror encrypt`.",
            extra={"same_on_all_nodes": True},
        ),
    ] = None
    slow_target: Annotated[
        Literal["tell", "drop"],
        Meta(
            description="The response to a target whose latency reaches `slow_after` and is at least twice "
            "that of the source's disk. tell: raise an alarm; writes still wait for the target. drop: detach "
            "the target so that writes continue without it. Its replica is then out of sync until a resync, "
            "which starts when a test write is fast again, and at the latest five minutes later."
        ),
    ] = "tell"
    slow_after_ms: Annotated[
        int,
        Meta(
            description="The average latency at which the source's disk or a target is considered slow. The "
            "average covers at least five seconds and six requests.",
            ge=10,
            le=60_000,
        ),
    ] = 500
    resync_limit: Annotated[
        int, Meta(description="The maximum resync rate in bytes per second. 0 means no limit.", ge=0)
    ] = 0
    fast_resync: Annotated[
        bool,
        Meta(
            description="This parameter has no effect. To shorten the resyncs of a mirror with a coarse "
            "bitmap, run `kage mirror rebuild-bitmap TAG --kind fine`.",
        ),
    ] = False

    def __post_init__(self) -> None:
        chunk = self.bitmap_chunk_kib
        if chunk is not None and (chunk & (chunk - 1) or not _MIN_CHUNK_KIB <= chunk <= _MAX_CHUNK_KIB):
            problem = f"{chunk} is not a power of two from {_MIN_CHUNK_KIB} to {_MAX_CHUNK_KIB}"
            raise BadParameter("bitmap_chunk_kib", f"{problem}: remove the parameter to use the default")
