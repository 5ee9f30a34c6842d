"""One mirror, as this node is told of it: names, addresses, times. All of it is configuration."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID

from recovery_kits.contract import Tools
from recovery_kits.mirror.holders import mapped_device
from recovery_kits.mirror.md.array import array_uuid
from recovery_kits.mirror.parameters import MirrorParameters


@dataclass(frozen=True, kw_only=True)
class MirrorSpec:
    """Where a mirror is, and between whom."""

    tag: str
    node: str  # this one
    uuid: UUID  # of the array
    name: str
    disk: str  # this node's, a path
    port: int
    own_addresses: tuple[str, ...]
    peers: Mapping[str, tuple[str, ...]]  # the other nodes -> addresses, the best first
    dead_after_ms: int  # how long a leg may hold writes up
    runtime: Path
    slow_after_ms: int  # a disk that takes so long for an answer is too slow
    mode: str = "sync"
    tls: bool | None = None  # see encryption.py
    drops_slow: bool = False  # another node's, if it is too slow
    preferred_path: int = 0  # the index, in each node's addresses, of the comm path for replication

    @classmethod
    def of(cls, parameters: MirrorParameters, tools: Tools) -> MirrorSpec:
        """What the kit was given, put together."""
        site, path = tools.site, parameters.comm_path
        return cls(
            tag=tools.tag,
            node=tools.node,
            uuid=array_uuid(site.cluster, tools.tag),
            name=parameters.name or tools.tag,
            disk=str(parameters.disk),
            port=parameters.port,
            own_addresses=site.nodes.get(tools.node, ()),
            peers={node: found for node, found in site.nodes.items() if node != tools.node},
            dead_after_ms=site.dead_after_ms,
            runtime=site.runtime_dir / "mirror",
            mode=parameters.mode,
            tls=parameters.tls,
            slow_after_ms=parameters.slow_after_ms,
            drops_slow=parameters.slow_target == "drop",
            preferred_path=site.comm_paths.index(path) if path in site.comm_paths else 0,
        )

    @property
    def mapping_name(self) -> str:
        """The name of the device-mapper device that presents a converted disk as an ordinary leg."""
        return f"kagemusha-leg-{self.tag}"

    @property
    def leg(self) -> str:
        """The device that md and the server use: the disk, or its mapping if it is converted and mapped."""
        mapping = mapped_device(self.mapping_name, on=Path(os.path.realpath(self.disk)).name)
        return self.disk if mapping is None else f"/dev/{mapping}"

    @property
    def disk_name(self) -> str:
        """The kernel's name of `leg`, such as "nvme1n1"; looked up each time, because links can change."""
        return Path(os.path.realpath(self.leg)).name

    @property
    def device(self) -> str:
        """The mirror itself, where it is in service."""
        return f"/dev/md/{self.name}"

    @property
    def wipe_advice(self) -> str:
        """The next step for a disk that is not blank."""
        return f"if you need nothing on it: kage mirror wipe {self.tag} {self.node}"

    @property
    def convert_advice(self) -> str:
        """The next step for a disk with a filesystem that is to be kept."""
        return f"to keep its files and mirror them: kage mirror convert {self.tag} {self.node}"

    def identifier(self, node: str) -> str:
        """What the kernel is told of a network block device, so that it is found again as ours."""
        return f"kagemusha/{self.uuid}/{node}"
