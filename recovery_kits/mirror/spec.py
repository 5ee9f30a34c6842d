"""The resolved configuration of one mirror on this node: names, addresses and timeouts."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID

from recovery_kits.contract import Tools
from recovery_kits.mirror.holders import mapped_device
from recovery_kits.mirror.md.array import array_uuid
from recovery_kits.mirror.md.sysfs import kernel_name
from recovery_kits.mirror.parameters import MirrorParameters


@dataclass(frozen=True, kw_only=True)
class MirrorSpec:
    """The settings of one mirror on this node, combined from its parameters and the cluster configuration."""

    tag: str
    node: str  # the name of this node
    uuid: UUID  # the UUID of the md array
    name: str
    disk: str  # the path of the local disk
    port: int
    own_addresses: tuple[str, ...]
    peers: Mapping[str, tuple[str, ...]]  # the addresses of each other node, in order of comm path priority
    dead_after_ms: int  # how long an unresponsive leg may block writes
    runtime: Path
    slow_after_ms: int  # the average latency at which a disk is considered slow
    mode: str = "sync"
    tls: bool | None = None  # None leaves the decision to the marker file; see encryption.py.
    drops_slow: bool = False  # whether a slow target is detached
    preferred_path: int = 0  # the index of the replication comm path in each node's addresses

    @classmethod
    def from_parameters(cls, parameters: MirrorParameters, tools: Tools) -> MirrorSpec:
        """Build the spec from the kit's parameters and the cluster settings in `tools`."""
        site, path = tools.site, parameters.comm_path
        return cls(
            tag=tools.tag,
            node=tools.node,
            uuid=array_uuid(site.cluster, tools.tag),
            name=parameters.name or tools.tag,
            disk=str(parameters.disk),
            port=parameters.port,
            own_addresses=site.nodes.get(tools.node, ()),
            peers={node: addresses for node, addresses in site.nodes.items() if node != tools.node},
            dead_after_ms=site.dead_after_ms,
            runtime=site.runtime_dir / "mirror",
            mode=parameters.mode,
            tls=parameters.tls,
            slow_after_ms=parameters.slow_after_ms,
            drops_slow=parameters.slow_target == "drop",
            preferred_path=site.comm_paths.index(path) if path in site.comm_paths else 0,
        )

    @property
    def uses_relays(self) -> bool:
        """Return whether a connection to a target may need a relay process."""
        return self.mode == "async" or self.tls is not False

    @property
    def mapping_name(self) -> str:
        """Return the name of the device-mapper device that presents a converted disk as an md leg."""
        return f"kagemusha-leg-{self.tag}"

    @property
    def leg(self) -> str:
        """Return the path of the device that md and the disk server use as the local leg.

        This is the device-mapper device if the disk is converted and mapped, and otherwise the disk itself.
        """
        mapping = mapped_device(self.mapping_name, on=kernel_name(self.disk))
        return self.disk if mapping is None else f"/dev/{mapping}"

    @property
    def disk_name(self) -> str:
        """Return the local leg's kernel name, such as "nvme1n1". Links can change, so it is not cached."""
        return kernel_name(self.leg)

    @property
    def device(self) -> str:
        """Return the path of the mirror's md device, which exists only on the source node."""
        return f"/dev/md/{self.name}"

    @property
    def wipe_advice(self) -> str:
        """Return the advice to erase a disk that is not blank, for use in messages."""
        return f"if the disk's data is not needed, run kage mirror wipe {self.tag} {self.node}"

    @property
    def convert_advice(self) -> str:
        """Return the advice to convert a disk whose filesystem should be preserved, for use in messages."""
        return f"to keep the disk's files and mirror them, run kage mirror convert {self.tag} {self.node}"

    def identifier(self, node: str) -> str:
        """Return the backend identifier of the NBD device for the target `node`.

        The kernel stores the identifier with the device, so that the agent can find the device again after a
        restart.
        """
        return f"kagemusha/{self.uuid}/{node}"
