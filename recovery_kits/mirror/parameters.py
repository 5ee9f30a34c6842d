"""What the `mirror` kit is told."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta

from agent.config.errors import BadParameter

_MIN_CHUNK_KIB, _MAX_CHUNK_KIB = 4, 1 << 20


@dataclass(frozen=True, kw_only=True)
class MirrorParameters:
    """The `mirror` kit's parameters."""

    disk: Annotated[
        Path,
        Meta(
            description="The block device for this node's copy; nothing else may use any part of it. "
            "Use a name that stays the same after a reboot.",
            examples=["/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol0123456789abcdef0"],
        ),
    ]
    name: Annotated[
        str | None,
        Meta(
            description="The mirror is /dev/md/NAME on the active node; by default the resource's tag.",
            pattern="^[A-Za-z0-9][A-Za-z0-9._-]{0,30}$",
            examples=["dir1"],
        ),
    ] = None
    mode: Annotated[
        Literal["sync", "async"],
        Meta(
            description="sync: a write is acknowledged when every copy that is in sync has it on disk. "
            "async: when this node's disk has it; the others follow in the same order, and a failed node's "
            "last writes can be lost."
        ),
    ] = "sync"
    lag_most_bytes: Annotated[
        int,
        Meta(
            description="How much another node's copy may be behind in mode async, in bytes: the most that "
            "can be lost. Writes wait there, and for a slow target earlier.",
            ge=1 << 20,
            le=1 << 30,
        ),
    ] = 64 << 20
    lag_within_ms: Annotated[
        int,
        Meta(
            description="For how long a write may be on its way in mode async before the next ones wait: "
            "what can be lost was written within it.",
            ge=100,
            le=60_000,
        ),
    ] = 5_000
    port: Annotated[
        int,
        Meta(
            description="The TCP port of this mirror's server; each mirror needs its own.",
            ge=1,
            le=65535,
        ),
    ] = 10_809
    comm_path: Annotated[
        str | None,
        Meta(
            description="The name of the comm path that carries the replication traffic. The other comm "
            "paths are used when it fails. If not set: the comm path with the highest priority.",
            examples=["replication"],
        ),
    ] = None
    bitmap_chunk_kib: Annotated[
        int | None,
        Meta(
            description="The size of one chunk of the write-intent bitmap, a power of two from 4 to 1048576. "
            "Larger chunks make scattered writes faster; a node that was away receives whole chunks. If not "
            "set: it follows the size of the disk. An existing mirror adopts a new value by "
            "`kage mirror rebuild-bitmap`.",
            examples=[65536],
        ),
    ] = None
    tls: Annotated[
        bool | None,
        Meta(
            description="true: replication is encrypted (TLS 1.3), and both ends prove that they have the "
            "cluster key; no certificates are needed. false: it is unencrypted, and any user of a node can "
            "read and change the other nodes' copies. If not set: true, except for mirrors that the first "
            "release made, until `kage mirror encrypt`."
        ),
    ] = None
    slow_target: Annotated[
        Literal["tell", "drop"],
        Meta(
            description="What is done about another node's copy that is slow by `slow_after`, and takes "
            "twice as long as this node's disk. tell: an alarm, and writes still wait for it. drop: they "
            "continue without it; it isn't in sync until it gets what it missed, five minutes later."
        ),
    ] = "tell"
    slow_after_ms: Annotated[
        int,
        Meta(
            description="A disk, here or on another node, is slow if its answers take this long, on "
            "average over at least five seconds and six answers.",
            ge=10,
            le=60_000,
        ),
    ] = 500
    resync_limit: Annotated[
        int, Meta(description="How much a resync copies in a second at most, in bytes; 0: no limit.", ge=0)
    ] = 0

    def __post_init__(self) -> None:
        chunk = self.bitmap_chunk_kib
        if chunk is not None and (chunk & (chunk - 1) or not _MIN_CHUNK_KIB <= chunk <= _MAX_CHUNK_KIB):
            problem = f"{chunk} is not a power of two from {_MIN_CHUNK_KIB} to {_MAX_CHUNK_KIB}"
            raise BadParameter("bitmap_chunk_kib", f"{problem}: remove the parameter to get the default")
