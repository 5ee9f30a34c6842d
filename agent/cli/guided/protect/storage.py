"""Plans the mirror and the filesystem of a database, and prepares a host for them.

Invariants:
- The mirror is created only if every node's disk is blank, or has unrecognised content whose erasure the
  operator has confirmed.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
import uuid
from argparse import Namespace
from contextlib import redirect_stdout
from itertools import count
from pathlib import Path

from agent.api.reports.mirrors import DiskDetails, MirrorReport
from agent.cli import exits
from agent.cli.common.goals import (
    in_service_on,
)
from agent.cli.common.moves import MoveWatcher
from agent.cli.common.polling import Observation, Waiter
from agent.cli.guided import host
from agent.cli.guided.protect import tables
from agent.cli.guided.protect.cluster import Cluster
from agent.cli.guided.steps import Step, StepError
from agent.cli.operate import mirror_destructive
from agent.cli.operate.mirror_new_disks import NEW_VOLUME_NOTE
from agent.config.toml.positions import show_key
from agent.system.atomic_file import replace_file
from agent.system.programs import find_program
from recovery_kits.linux.disks import is_unstable_name
from recovery_kits.mirror.disk import DiskContent, inspect_disk
from recovery_kits.mirror.md.sysfs import device_size_bytes
from recovery_kits.mirror.parameters import MirrorParameters
from recovery_kits.mirror.validation import assembly_findings

INSPECTION_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 1.0
USABLE_SHARE = 0.85  # The mirror and the filesystem need the rest of the disk for their metadata.
_MDADM_CONFIGS = (Path("/etc/mdadm/mdadm.conf"), Path("/etc/mdadm.conf"))
_MDADM_DEFAULTS = Path("/etc/default/mdadm")
_INITRAMFS_PENDING = "# kage protect has yet to run update-initramfs.\n"
_BLANK_DISK_HINT = "choose a blank disk; docs/how-to/convert-to-mirror.md shows how to keep a disk's files"


def mount_point(name: str) -> Path:
    """Return the directory on which the filesystem of the hierarchy `name` is mounted."""
    return Path("/mnt", name)


def plan_host(name: str) -> list[Step]:
    """Return the steps that every node needs before it can have the mirror and the filesystem."""
    if find_program("mdadm") is None:
        raise StepError("mdadm is not installed, and a mirror needs it", "install mdadm on every node")
    point, configs = mount_point(name), [path for path in _MDADM_CONFIGS if path.exists()]
    is_pending = any(_INITRAMFS_PENDING in path.read_text() for path in configs)
    if findings := assembly_findings():
        has_arrays = any(Path("/sys/block").glob("md*/md/dev-*"))
        if has_arrays or any(re.search(r"(?im)^auto\b", path.read_text()) for path in configs):
            raise StepError(
                f"{findings[0].problem}, and this host's own arrays may depend on automatic assembly",
                f"give each of them an ARRAY line, then {findings[0].remedy}",
            )

    def make_mount_point() -> None:
        point.mkdir(parents=True)
        point.chmod(0o755)

    return [
        Step(f"mount point {point}", make_mount_point, done=point.is_dir()),
        Step(
            "mdadm's automatic assembly and monthly check disabled",
            _configure_mdadm,
            done=not (findings or is_pending),
            mark="~",
        ),
    ]


class Storage:
    """The mirror and the filesystem of the hierarchy `name`, which may or may not be configured yet."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster, self.name = cluster, name
        self._tag, self.filesystem_tag = f"{name}-mirror", f"{name}-filesystem"
        self._disks = tables.parse_disks(cluster.options.mirror, cluster.nodes)
        existing = cluster.hierarchy(name)
        resources = existing.get("resource", {}) if existing else {}
        self.is_configured = existing is not None
        if existing and not {self._tag, self.filesystem_tag} <= resources.keys():
            raise StepError(
                f"the hierarchy {name} already exists, but a database with a new mirror needs its own",
                "add --hierarchy with a new name; other services can join that hierarchy afterwards",
                exits.USAGE,
            )
        default_type = "xfs" if find_program("mkfs.xfs") else "ext4"
        self._type = resources.get(self.filesystem_tag, {}).get("type", default_type)
        self.tables = self._render()
        if existing:
            self._require_same_disks(resources[self._tag])

    def notes(self) -> list[str]:
        """Return a warning if a disk's name may denote another disk after a reboot."""
        return [
            f"{disk} may be another disk after a reboot. Prefer --mirror NODE=/dev/disk/by-id/DISK,NODE=..."
            for disk in dict.fromkeys(self._disks.values())
            if is_unstable_name(disk) and not self.is_configured
        ]

    def require_usable_disk(self, data_bytes: int) -> None:
        """Raise StepError if this node's disk holds data or is too small. The agents check all
        disks later.
        """
        disk = self._disks[self._cluster.me]
        if self.is_configured:
            return

        async def read(offset: int, length: int) -> bytes:
            return await asyncio.to_thread(os.pread, file.fileno(), length, offset)

        async def run(*argv: str, **_: object) -> str:
            return await asyncio.to_thread(host.run, *argv)

        with Path(disk).open("rb") as file:
            found = asyncio.run(inspect_disk(disk, uuid.uuid4(), read, run))
        if found.content not in {DiskContent.BLANK, DiskContent.UNRECOGNISED}:
            raise StepError(f"{found.problem} on {self._cluster.me}; nothing was changed", _BLANK_DISK_HINT)
        if data_bytes > USABLE_SHARE * device_size_bytes(Path(disk)):
            raise StepError(
                f"{disk} is too small for the database's {data_bytes / 1e6:,.0f} MB; nothing was changed",
                "choose a larger disk on every node",
            )

    def step(self) -> Step:
        """Return the step that configures and creates the mirror."""
        is_created = self.is_configured and bool(self._cluster.client.mirror(self._tag).in_sync)
        disks = ", ".join(f"{disk} on {node}" for node, disk in self._disks.items())
        detail = f"Formats {disks}, unless one of them holds data.\n"
        return Step(
            f"mirror with an {self._type} filesystem at {mount_point(self.name)}",
            self._create,
            done=is_created,
            detail=detail + ("" if self.is_configured else self.tables),
        )

    def mount_here(self) -> None:
        """Bring the filesystem in service on this node, where it may no longer be after an interruption."""
        cluster, view = self._cluster, self._cluster.view(self.name)
        goal = in_service_on(cluster.me)
        if view is not None and view.owner != cluster.me:
            goal = MoveWatcher(cluster.client, cluster.client.status()).arrival(self.name, cluster.me)
            response = cluster.client.bring_in_service(self.name, cluster.me)
            if not response.accepted:
                raise StepError(f"cannot move {self.name} to {cluster.me}: {response.text}")
        cluster.await_goal(self.name, goal)
        if not mount_point(self.name).is_mount():
            raise StepError(f"{mount_point(self.name)} is not mounted on {cluster.me}")

    def _render(self) -> str:
        name, others = self.name, self._cluster.resources("mirror")
        used = {table.get("port", MirrorParameters.port) for owner, _, table in others if owner != name}
        port = next(port for port in count(MirrorParameters.port) if port not in used)
        mirror = {"kit": "mirror", "name": name, "tls": True, "port": port}
        mirror |= {show_key(("node", node, "disk")): disk for node, disk in self._disks.items()}
        filesystem = {"kit": "filesystem", "depends_on": [self._tag], "device": f"/dev/md/{name}"}
        filesystem |= {"mount_point": str(mount_point(name)), "type": self._type}
        return (
            tables.hierarchy_table(name, self._cluster.nodes)
            + tables.resource_table(name, self._tag, "Replicates every write to the standbys' disks.", mirror)
            + tables.resource_table(name, self.filesystem_tag, "Mounted on the active node only.", filesystem)
        )

    def _require_same_disks(self, mirror: dict[str, dict[str, dict[str, str]]]) -> None:
        for node, disk in self._disks.items():
            if (configured := mirror.get("node", {}).get(node, {}).get("disk", mirror.get("disk"))) != disk:
                raise StepError(
                    f"{self._tag} already uses {configured} on {node}",
                    "name that disk in --mirror, or change the mirror with `kage config apply`",
                    exits.USAGE,
                )

    def _create(self) -> None:
        cluster, options = self._cluster, self._cluster.options
        if not self.is_configured:
            cluster.add(self.tables)
        try:
            self._require_blank_disks()
        except StepError:
            if self.tables in cluster.text:  # Withdraw the mirror, so that other disks can be chosen.
                cluster.change(lambda text: text.replace(self.tables, ""))
            raise
        arguments = {"tag": self._tag, "node": cluster.me, "mkfs": self._type, "json": False}
        arguments |= {"overwrite": False, "lose_writes_of": None, "no_wait": False}
        with redirect_stdout(sys.stderr if options.json else sys.stdout):
            code = mirror_destructive.create(Namespace(**vars(options) | arguments))
        if code:
            hint = (
                "run the same command again. If a crash has interrupted the creation, first run: "
                f"kage mirror create {self._tag} {cluster.me} --mkfs {self._type} --overwrite"
            )
            raise StepError("the mirror is not in service; the database was not touched", hint, code)

    def _require_blank_disks(self) -> None:
        options, disks = self._cluster.options, self._inspect_disks()
        confirmed = mirror_destructive.parse_node_list(options.erase_unrecognised)
        will_prompt = options.erase_unrecognised is None and sys.stdin.isatty()
        own_bytes = disks[self._cluster.me].size_bytes or 0
        for node, disk in disks.items():
            if disk.state == "unrecognised" and not (will_prompt or node in confirmed):
                nodes = ",".join(node for node, disk in disks.items() if disk.state == "unrecognised")
                raise StepError(
                    f"{disk.path} on {node} has unrecognised content. {NEW_VOLUME_NOTE}",
                    f"if the disks hold nothing that you need, add --erase-unrecognised {nodes}",
                )
            # This node's disk is "ok" if an interrupted run has already created the first replica.
            if disk.state not in {"blank", "unrecognised"} and (node, disk.state) != (self._cluster.me, "ok"):
                problem = disk.why or f"{disk.path} is not blank"
                raise StepError(f"{node}: {problem}; no disk was changed", _BLANK_DISK_HINT)
            if disk.size_bytes is not None and disk.size_bytes < own_bytes:
                raise StepError(
                    f"{disk.path} on {node} is smaller than the disk on {self._cluster.me}",
                    "choose disks of the same size",
                )

    def _inspect_disks(self) -> dict[str, DiskDetails]:
        """Wait until every node's agent has inspected its disk, and return the results."""
        waiter = Waiter(timeout_s=INSPECTION_TIMEOUT_S, interval_s=POLL_INTERVAL_S, interrupt_hint="")
        result, mirror = waiter.until(
            lambda: self._cluster.client.mirror(self._tag),
            lambda mirror: Observation(reached=len(_inspected_disks(mirror)) == len(mirror.nodes)),
        )
        disks = _inspected_disks(mirror)
        if not result.reached:
            missing = ", ".join(node for node in mirror.nodes if node not in disks)
            raise StepError(f"the content of the disk on {missing} is unknown", code=result.exit_code)
        return disks


def _inspected_disks(mirror: MirrorReport) -> dict[str, DiskDetails]:
    return {
        node: replica.details.disk
        for node, replica in mirror.nodes.items()
        if replica.details is not None and replica.details.disk.state
    }


def _configure_mdadm() -> None:
    """Keep mdadm from assembling the mirror at boot, and from reading all of it over the network monthly."""
    default = _MDADM_CONFIGS[0] if _MDADM_CONFIGS[0].parent.is_dir() else _MDADM_CONFIGS[1]
    paths = [path for path in _MDADM_CONFIGS if path.exists()] or [default]
    for path in paths:
        if assembly_findings((path,)):
            text = path.read_text() if path.exists() else ""
            added = f"\n# Only Kagemusha may assemble its mirrors.\nAUTO -all\n{_INITRAMFS_PENDING}"
            replace_file(path, (text + added).encode(), mode=0o644)
    if _MDADM_DEFAULTS.exists():
        text = re.sub(r"(?m)^AUTOCHECK=.*", "AUTOCHECK=false", _MDADM_DEFAULTS.read_text())
        replace_file(_MDADM_DEFAULTS, text.encode(), mode=0o644)
    for timer in ("mdcheck_start.timer", "mdcheck_continue.timer", "raid-check.timer"):
        if host.starts_at_boot(timer):
            host.systemctl("disable", "--now", timer)
    if find_program("update-initramfs"):
        host.run("update-initramfs", "-u")
    for path in paths:
        replace_file(path, path.read_text().replace(_INITRAMFS_PENDING, "").encode(), mode=0o644)
