"""The options of `kage protect`."""

from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

from agent.guided.options import NodeOptions
from agent.provision.entry_points.lookup import EntryPointOptions


@dataclass(frozen=True, kw_only=True)
class ProtectOptions(NodeOptions, EntryPointOptions):
    """The application to protect, and the operator's choices for it."""

    service: str  # A systemd unit, or the name of a database engine.
    more_services: Sequence[str] = ()  # Further units of the same application.
    hierarchy: str | None = None  # The hierarchy to create or to join. The default is named after `service`.
    check: str | None = None  # The URL of the health check of `service`.

    vip: IPv4Address | IPv6Address | None = None  # The default is the address given to `kage init`.
    no_vip: bool = False
    force: bool = False  # Add the address even if it is in use.
    route: bool | None = None  # Whether to add a VPC route. With None, a cluster on AWS gets one.

    data: Sequence[Path] = ()  # Further directories to move to the mirror.
    export: Sequence[tuple[Path, str]] = ()  # The directories to export by NFS, each with a client.
    mirror: str | None = None  # The disk of a new mirror: DISK, or NODE=DISK,NODE=DISK.
    mirror_path: str | None = None  # The comm path on which a new mirror replicates.
    erase_unrecognised: str | None = None  # The nodes, separated by commas, whose disks may be erased.
    use_instance_store: bool = False
    use_local_data: bool = False  # Move this node's data although a standby has far more.
    backup_every: int | None = None  # In milliseconds.
    copy_backups_to: str | None = None  # A second AWS region.

    accept: Sequence[str] = ()  # The entries to add to `may_differ`.
    follow: bool | None = None  # Whether settings follow to the standbys. None means undecided.
    test: bool = False  # End with a switchover and back.
    timeout: int  # The limit for each long wait, in milliseconds.
