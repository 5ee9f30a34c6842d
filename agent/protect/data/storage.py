"""Plans the mirror and the filesystem of an application, and prepares a host for them.

Invariants:
- The mirror is created only if every node's disk is blank, or has unrecognised content whose erasure the
  operator has confirmed.
"""

import asyncio
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout, suppress
from io import StringIO
from itertools import count
from pathlib import Path

from agent.api.errors import ApiError
from agent.api.reports.mirrors import DiskDetails, MirrorReport
from agent.api.requests.hosts import DiskState, HostReport, Inspect, ListDisks, PrepareMirror
from agent.config.toml.positions import show_key
from agent.core.text.phrases import message
from agent.guided import mirror_creation
from agent.guided.hosts.mirror_setup import BLANK_DISK_HINT, mount_point
from agent.guided.mirror_new_disks import NEW_VOLUME_NOTE
from agent.guided.steps import Step, StepError, recording_cause
from agent.health.goals import Observation
from agent.protect import tables
from agent.protect.cluster import Cluster, Table
from agent.protect.data.downtime import estimate_downtime
from agent.protect.data.resync_estimate import describe_full_resync
from agent.system.manual import page
from agent.system.processes.programs import find_program
from agent.system.sizes import format_bytes
from agent.terminal import exits
from agent.terminal.sentences import Paragraph, Sentence
from agent.terminal.waiting.polling import Waiter
from recovery_kits.linux.disks import (
    INSTANCE_STORE_RISK,
    ebs_volume_id,
    is_same_device,
    is_unstable_name,
    may_have_become,
    normalize_name,
)
from recovery_kits.mirror.parameters import MirrorParameters

INSPECTION_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 1.0
USABLE_SHARE = 0.85  # The mirror and the filesystem need the rest of the disk for their metadata.


def require_first_node(cluster: Cluster, name: str) -> None:
    """Raise StepError if another node has begun to move its data to the hierarchy's mirror."""
    existing = cluster.hierarchy(name)
    if existing and cluster.has_only_storage(name) and (first := existing["nodes"][0]) != cluster.me:
        raise StepError(
            Sentence(message("mistake-move-elsewhere", name=name, node=first)),
            Sentence(message("hint-choose-node", node=first), cli=f"run this command on {first}"),
            field="node",
        )


def require_comm_path(cluster: Cluster, name: str, *, adds_mirror: bool) -> None:
    """Raise StepError unless the hierarchy's mirror uses the comm path of `--mirror-path`, or will use it."""
    if (path := cluster.options.mirror_path) is None:
        return
    if path not in (paths := cluster.values["comm_path"]):
        hint = Sentence(message("hint-comm-paths", names=list(paths), page=page("docs/tutorials/aws.md")))
        raise StepError(
            Sentence(message("mistake-comm-path", name=path)), hint, exits.USAGE, field="mirror_path"
        )
    used = [table.get("comm_path") for _, _, table in cluster.resources("mirror", of=name)]
    if path not in used and (used or not adds_mirror):
        text = Sentence(message("mistake-only-new-mirror"), cli="--mirror-path applies only to a new mirror")
        raise StepError(text, Sentence(message("hint-set-comm-path")), exits.USAGE, field="mirror_path")


def describe_free_disks(cluster: Cluster) -> str:
    """Return the lines that end a hint with each node's blank EBS volumes, or "" if no node has one."""
    reports = dict[str, HostReport]()
    for node in cluster.nodes:
        with suppress(ApiError, StepError):  # The node is unreachable.
            reports[node] = cluster.change_host(node, ListDisks(hierarchy="mirror"))
    if not any(report.free_disks for report in reports.values()):
        return ""
    lines = ["", "EBS volumes without recognised data:"]
    for node in cluster.nodes:
        disks = [
            f"{disk.path} ({disk.size_bytes / 2**30:,.0f} GiB, "
            + ("blank)" if disk.is_blank else "unrecognised content)")
            for disk in reports.get(node, HostReport()).free_disks
        ]
        lines.append(f"  {node}: {', '.join(disks) or ('none' if node in reports else 'unknown')}")
    return "\n  ".join(lines)


def describe_downtime(paths: Sequence[str], *, is_copied: bool, is_sealed: bool = False) -> str:
    """Return the plan's estimate of the downtime for moving directories to the mirror."""
    if is_copied:
        return Paragraph(Sentence(message("step-copied-earlier"), "source"))
    if is_sealed:  # The originals have left their paths, so their size is unknown.
        return Paragraph(
            Sentence(message("step-copies-again"), "source"), Sentence(message("step-final-copy"), "downtime")
        )
    data_bytes, downtime = estimate_downtime({Path(path): () for path in paths})
    return Paragraph(
        Sentence(message("step-copies-size", size=format_bytes(data_bytes)), "source"),
        Sentence(message("step-final-copy"), "detail"),
        *downtime,
    )


class Storage:
    """The mirror and the filesystem of the hierarchy `name`, which may or may not be configured yet."""

    _unrecognised: Sequence[str] = ()  # The nodes whose inspected disks are not blank.

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster, self.name = cluster, name
        self._tag, self.filesystem_tag = f"{name}-mirror", f"{name}-filesystem"
        require_first_node(cluster, name)
        existing = cluster.hierarchy(name)
        resources = existing.get("resource", {}) if existing else {}
        self.is_configured = existing is not None
        if existing and not {self._tag, self.filesystem_tag} <= resources.keys():
            cli = "add --name with a new name; other services can join that hierarchy afterwards"
            raise StepError(
                Sentence(message("mistake-mirror-needs-hierarchy", name=name)),
                Sentence(message("guided-other-name"), cli=cli),
                exits.USAGE,
                field="name",
            )
        default_type = "xfs" if find_program("mkfs.xfs") else "ext4"
        self._type = resources.get(self.filesystem_tag, {}).get("type", default_type)
        named = tables.parse_disks(cluster.options.mirror, cluster.nodes) if cluster.options.mirror else {}
        self._disks = _configured_disks(resources[self._tag], existing["nodes"]) if existing else named
        self._require_same_disks(named)
        self._estimates = list[str]()

    @property
    def tables(self) -> str:
        """Return the tables of the hierarchy, the mirror and the filesystem."""
        return self._render()

    def notes(self) -> list[str]:
        """Return the duration of a full resync, and a warning for each disk with an unstable name."""
        advice = "Prefer --mirror NODE=/dev/disk/by-id/DISK,NODE=..."
        return self._estimates + [
            Sentence(
                message("note-unstable-disk", disk=disk),
                cli=f"{disk} may be another disk after a reboot. {advice}",
            )
            for disk in dict.fromkeys(self._disks.values())
            if is_unstable_name(disk) and not self.is_configured
        ]

    def require_usable_disk(self, data_bytes: int) -> None:
        """Raise StepError if a disk holds data or is too small, and replace unstable names of the disks."""
        if self.is_configured:
            return
        try:
            with recording_cause():  # The form offers the free disks itself.
                self._require_usable_disks(data_bytes)
        except StepError as error:
            raise StepError(
                error.text, error.hint + describe_free_disks(self._cluster), error.code
            ) from error

    def _require_usable_disks(self, data_bytes: int) -> None:
        disks = dict[str, DiskDetails]()
        for node in self._disks:
            if disk := self._describe_disk(node):
                if disk.is_instance_store and not self._cluster.options.use_instance_store:
                    text = f"{self._disks[node]} on {node} {INSTANCE_STORE_RISK}"
                    hint = "use an EBS volume, or add --use-instance-store if the data may be lost when all "
                    hint += "nodes stop"
                    raise StepError(
                        Sentence(message("mistake-instance-store", disk=self._disks[node]), cli=text),
                        Sentence(message("hint-blank-volume"), cli=hint),
                        field=f"disks.{node}",
                    )
                self._disks[node], state = disk.path, "blank" if disk.is_blank else "unrecognised"
                disks[node] = DiskDetails(path=disk.path, size_bytes=disk.size_bytes, state=state)
                if data_bytes > USABLE_SHARE * disk.size_bytes:
                    size_mb = f"{data_bytes / 1e6:,.0f}"
                    raise StepError(
                        Sentence(message("mistake-disk-small", disk=disk.path, node=node, mb=size_mb)),
                        Sentence(message("hint-larger-disk")),
                        field=f"disks.{node}",
                    )
        self._require_separate_volumes()
        self._require_blank_disks(disks)
        self._unrecognised = [node for node, disk in disks.items() if disk.state == "unrecognised"]
        size, region = disks[self._cluster.me].size_bytes, self._cluster.values.get("aws", {}).get("region")
        estimate = describe_full_resync(self._tag, size or 0, self._disks.values(), region=region)
        self._estimates = [asyncio.run(estimate)]

    def _require_separate_volumes(self) -> None:
        """Raise StepError if two nodes have the same disk, which EBS Multi-Attach permits."""
        users = dict[str, str]()
        for node, disk in self._disks.items():
            other = users.setdefault(normalize_name(disk), node)
            if other != node and (volume := ebs_volume_id(disk)):
                raise StepError(
                    Sentence(message("mistake-shared-volume", volume=volume, node=node, other=other)),
                    Sentence(message("hint-blank-volume")),
                    field=f"disks.{node}",
                )

    def _describe_disk(self, node: str) -> DiskState | None:
        try:
            return self._cluster.change_host(node, Inspect(hierarchy=self.name, disk=self._disks[node])).disk
        except StepError as error:
            hint = Sentence(message("hint-blank-volume"), cli=error.hint) if error.hint else ""
            text = Sentence(message("mistake-disk-unusable", why=error.text), cli=error.text)
            raise StepError(text, hint, error.code, field=f"disks.{node}") from error

    def _is_created(self) -> bool:
        # A deleted hierarchy of the same name leaves its in-sync set behind.
        mirror = self._cluster.client.mirror(self._tag)
        blank = {
            node for node, disk in _inspected_disks(mirror).items() if disk.state in {"blank", "unrecognised"}
        }
        return bool(set(mirror.in_sync) - blank)

    def step(self) -> Step:
        """Return the step that prepares the hosts, and configures and creates the mirror."""
        is_created = self.is_configured and self._is_created()
        disks = [message("step-disk", disk=disk, node=node) for node, disk in self._disks.items()]
        detail = Paragraph(
            Sentence(message("step-formats", disks=disks), "erased"),
            Sentence(message("step-erases", nodes=self._unrecognised), "erased")
            if self._unrecognised
            else "",
            Sentence(message("step-mdadm")),
            toml="" if self.is_configured else self.tables,
        )
        return Step(
            Sentence(message("step-mirror", type=self._type, place=str(mount_point(self.name)))),
            self._create,
            done=is_created,
            detail=detail,
            formats=tuple(self._disks.items()),
        )

    def mount_here(self) -> None:
        """Bring the filesystem in service on this node, where it may no longer be after an interruption."""
        self._cluster.bring_here(self.name)
        if not mount_point(self.name).is_mount():
            raise StepError(f"{mount_point(self.name)} is not mounted on {self._cluster.me}")

    def _render(self) -> str:
        name, others = self.name, self._cluster.resources("mirror")
        used = {table.get("port", MirrorParameters.port) for owner, _, table in others if owner != name}
        port = next(port for port in count(MirrorParameters.port) if port not in used)
        mirror = {"kit": "mirror", "name": name, "tls": True, "port": port}
        mirror |= {"comm_path": self._cluster.options.mirror_path}
        mirror |= {show_key(("node", node, "disk")): disk for node, disk in self._disks.items()}
        filesystem = {"kit": "filesystem", "depends_on": [self._tag], "device": f"/dev/md/{name}"}
        filesystem |= {"mount_point": str(mount_point(name)), "type": self._type}
        return (
            tables.hierarchy_table(name, self._cluster.nodes)
            + tables.resource_table(name, self._tag, "Replicates every write to the standbys' disks.", mirror)
            + tables.resource_table(name, self.filesystem_tag, "Mounted on the active node only.", filesystem)
        )

    def _require_same_disks(self, named: dict[str, str]) -> None:
        for node, disk in named.items():
            configured = str(self._disks.get(node))
            is_local_alias = node == self._cluster.me and is_same_device(disk, configured)
            if not (is_local_alias or may_have_become(disk, configured)):
                cli = "name that disk in --mirror, or change the mirror with `kage config apply`"
                raise StepError(
                    Sentence(message("mistake-other-disk", tag=self._tag, disk=configured, node=node)),
                    Sentence(message("hint-same-disk"), cli=cli),
                    exits.USAGE,
                    field=f"disks.{node}",
                )

    def _create(self) -> None:
        cluster, options = self._cluster, self._cluster.options
        if not self.is_configured:
            for node in self._disks:
                cluster.change_host(node, PrepareMirror(hierarchy=self.name))
            cluster.add(self.tables)
        try:
            self._require_blank_disks(self._inspect_disks())
        except StepError:
            if self.tables in cluster.text:  # Withdraw the mirror, so that other disks can be chosen.
                cluster.change(lambda text: text.replace(self.tables, ""))
            raise
        former = ",".join(cluster.client.mirror(self._tag).in_sync)  # Their disks are blank.
        creation = mirror_creation.CreationOptions(
            socket=options.socket,
            json=False,
            timeout=options.timeout,
            tag=self._tag,
            node=cluster.me,
            mkfs=self._type,
            erase_unrecognised=options.erase_unrecognised,
            lose_writes_of=former or None,
        )
        # The creation would report the hierarchy as in service, although it has no application yet.
        with redirect_stdout(StringIO()):
            code = mirror_creation.create_mirror(creation)
        if code:
            hint = (
                "run the same command again. If a crash has interrupted the creation, first run: "
                f"kage mirror create {self._tag} {cluster.me} --mkfs {self._type} --overwrite"
            )
            raise StepError("the mirror is not in service", hint, code)

    def _require_blank_disks(self, disks: dict[str, DiskDetails]) -> None:
        options = self._cluster.options
        confirmed = mirror_creation.parse_node_list(options.erase_unrecognised)
        will_prompt = options.erase_unrecognised is None and (options.dry_run or sys.stdin.isatty())
        own_bytes = disks[self._cluster.me].size_bytes or 0
        for node, disk in disks.items():
            if disk.state == "unrecognised" and not (will_prompt or node in confirmed):
                nodes = ",".join(node for node, disk in disks.items() if disk.state == "unrecognised")
                text = f"{disk.path} on {node} has unrecognised content. {NEW_VOLUME_NOTE}"
                hint = f"if the disks hold nothing that you need, add --erase-unrecognised {nodes}"
                raise StepError(
                    Sentence(message("mistake-unrecognised", disk=disk.path, node=node), cli=text),
                    Sentence(message("hint-erase"), cli=hint),
                    field="erase_unrecognised",
                )
            # This node's disk is "ok" if an interrupted run has already created the first replica.
            if disk.state not in {"blank", "unrecognised"} and (node, disk.state) != (self._cluster.me, "ok"):
                problem = disk.why or f"{disk.path} is not blank"
                raise StepError(
                    f"{node}: {problem}; no disk was changed", BLANK_DISK_HINT, field=f"disks.{node}"
                )
            if disk.size_bytes is not None and disk.size_bytes < own_bytes:
                raise StepError(
                    Sentence(
                        message("mistake-disk-smaller", disk=disk.path, node=node, other=self._cluster.me)
                    ),
                    Sentence(message("hint-same-size")),
                    field=f"disks.{node}",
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
        # The in-sync set of an earlier protection counts until the node's report of its disk arrives.
        if not (replica.in_sync and replica.holds == "unknown")
    }


def _configured_disks(mirror: Table, nodes: Sequence[str]) -> dict[str, str]:
    return {node: mirror.get("node", {}).get(node, {}).get("disk", mirror.get("disk")) for node in nodes}
