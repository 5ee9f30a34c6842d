"""The cluster of examples/nfs on virtual machines: two NFS servers with agents, and a client guest.

Each server's agent runs in a chroot (`tests.lab.nfs_chroot`). The client is in an application subnet, and
reaches the servers through that subnet's VPC route table, as an application server does.
"""

from ipaddress import IPv4Interface

from tests.lab import nfs_chroot
from tests.lab.guest import BOOT_TIMEOUT_S, Guest
from tests.lab.lab import cards
from tests.lab.mirrored_cluster import TAG, MirroredCluster
from tests.lab.nfs_chroot import ROOT
from tests.lab.nfs_client import SHARE
from tests.machines.machine import PROJECT
from tests.machines.network import Device
from tests.machines.reference import HIERARCHY, NODES, RESOURCE, VIRTUAL_ADDRESS, agent_argv, environment
from tests.machines.settings import Settings, overlay
from tests.machines.supervisor import SupervisedAgent

EXAMPLE = PROJECT / "examples/nfs/cluster.toml"
NFS = "nfs-dir1"
ORDER = (TAG, "fs-dir1", NFS, "ip-files", "route-files")  # Dependencies first.
CLIENT = "app-01"
# Replacements that adapt the example's names and addresses to the lab.
_REPLACEMENTS = {
    "hierarchy.files": f"hierarchy.{HIERARCHY}",
    "files-01": NODES[0],
    "files-02": NODES[1],
    "10.0.3.5": "10.0.3.4",
    "10.0.12.5": "10.0.12.4",
    "10.0.6.5": "10.0.6.4",
    "10.0.14.5": "10.0.14.4",
    "10.1.0.20": VIRTUAL_ADDRESS,
    "(rw)": "(rw,no_root_squash)",  # The client's programs run as root.
}
_SETTINGS: Settings = {f"{RESOURCE}.{tag}": None for tag in ("cyde_5_0", "cyss_cbgrn")}


class FileServers(MirroredCluster):
    """Two NFS servers that export a mirrored filesystem, and a booted guest `client` that can mount it.

    Enter it as a context manager, then call `set_up` to create the mirror.
    """

    order = ORDER

    def __init__(self) -> None:
        self.client: Guest
        super().__init__(_SETTINGS)

    def _base_config(self) -> str:
        text = EXAMPLE.read_text()
        for original, replacement in _REPLACEMENTS.items():
            text = text.replace(original, replacement)
        overrides: Settings = {
            f"{RESOURCE}.route-files.route_tables": self.world.route_tables,
            f"{RESOURCE}.link-clients": None,  # Its targets are in a real region.
            f"{RESOURCE}.{TAG}.tls": False,  # Encryption is slow on emulated machines.
        }
        return overlay(text, overrides)

    def _create_agent(self, name: str, **env: str) -> SupervisedAgent:
        return SupervisedAgent(
            self.machines[name], ("chroot", ROOT, *agent_argv(name)), environment(name) | env
        )

    def _build(self) -> None:
        super()._build()
        self.client = Guest(CLIENT, self.vpc, self.directory, disk_mb=1)
        device = Device("eth0", IPv4Interface("10.0.1.11/24"), "02:00:00:00:0a:01")
        self.network.add(CLIENT, (device,))
        self.client.boot(cards(self.network, CLIENT))
        self.client.wait_up(BOOT_TIMEOUT_S)
        self.network.set_up(self.client)

    def boot(self, *nodes: str) -> None:
        """Boot the given nodes (default: all), and set up their chroots, whose mounts do not survive a power
        cut.
        """
        super().boot(*nodes)
        for name in nodes or NODES:
            nfs_chroot.make(self.machines[name])

    def close(self) -> None:
        """Power off the NFS client and close the cluster."""
        if "client" in vars(self):
            self.client.power_off()
        super().close()

    def exported_path(self, version_file: str) -> str:
        """Return the path that a file in the exported directory has on a server, outside the chroot."""
        return f"{ROOT}{SHARE}/{version_file}"
