"""Provides the data of fake AWS's snapshots and volumes, which it does not keep itself.

While a command runs, the harness copies a disk image for each new snapshot, and puts that copy on a spare
disk of a guest for each attached volume. It also creates the link that udev would.
"""

import shutil
from pathlib import Path
from typing import Any

from agent.backups.policy import TEMPORARY
from agent.backups.restore.account import device_link
from tests.aws_server import World
from tests.aws_server.faults import Rule
from tests.lab import disk
from tests.lab.disk import Disk, DiskFault, KeepPolicy
from tests.lab.guest import Guest
from tests.lab.mirrored_cluster import WAIT_TIMEOUT_S
from tests.lab.uml import UmlGuest
from tests.machines.cloud import Cloud
from tests.machines.machine import Machine, wait_until

SPARES = ("/dev/vdc", "/dev/vdd")
INSTANCE_SPARE_MB = 400
HOLD_SNAPSHOT = Rule(operation="ec2:CreateSnapshot", skips_dry_runs=True, fault="late", left=1)


class GuestWithSpares(UmlGuest):
    """A guest with further disks, which stand for the volumes that are attached while it runs."""

    def __init__(self, name: str, vpc: Machine, directory: Path, size: int | Path) -> None:
        """Create the disks. `size` is that of the data disk in MiB, or the image of an installed guest."""
        super().__init__(name, vpc, directory, size)
        disk_mb = size if isinstance(size, int) else INSTANCE_SPARE_MB
        self.spares = {path: Disk(directory / f"{name}.{Path(path).name}.img", disk_mb) for path in SPARES}

    def _disks(self) -> dict[str, Disk]:
        return super()._disks() | {Path(path).name: spare for path, spare in self.spares.items()}

    def power_cut(self, keep: KeepPolicy = disk.nothing) -> None:
        """Cut the power of the guest and of all its disks."""
        super().power_cut(keep)
        for spare in self.spares.values():
            spare.unplug(keep)


class SnapshotDisks:
    """A mixin for a lab with fake AWS, whose guests have spare disks and one replica each."""

    cloud: Cloud
    world: World
    directory: Path

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.images = dict[str, Path]()  # The content of each snapshot.
        self._replicas = dict[str, str]()  # The volume of each node's replica.
        self._attached = dict[str, tuple[str, str]]()  # The node and the spare disk of each temporary volume.

    def _guest_of(self, node: str) -> Guest:
        raise NotImplementedError

    def _replica_disk(self, node: str) -> Disk:
        raise NotImplementedError

    def _replace_replicas(self) -> None:
        """Attach a new volume to each instance, and delete its former one."""
        device = "/dev/sdg" if self._replicas else "/dev/sdf"
        for node in self.world.nodes:
            if former := self._replicas.get(node.name):
                self._ec2("detach_volume", VolumeId=former, InstanceId=node.instance_id, Device="/dev/sdf")
                self._ec2("delete_volume", VolumeId=former)
            volume = self._ec2("create_volume", AvailabilityZone=node.availability_zone, Size=1)["VolumeId"]
            self._ec2("attach_volume", VolumeId=volume, InstanceId=node.instance_id, Device=device)
            self._replicas[node.name] = volume

    def temporary_volumes(self) -> list[dict[str, Any]]:
        """Return the descriptions of the temporary volumes."""
        filters = [{"Name": "tag-key", "Values": [TEMPORARY]}]
        return list(self._ec2("describe_volumes", Filters=filters)["Volumes"])

    def snapshot_tags(self, snapshot: str) -> dict[str, str]:
        """Return the tags of a snapshot."""
        (found,) = self._ec2("describe_snapshots", SnapshotIds=[snapshot])["Snapshots"]
        return {tag["Key"]: tag["Value"] for tag in found["Tags"]}

    def _ec2(self, operation: str, **parameters: Any) -> Any:
        return self.cloud.call("ec2", operation, **parameters)

    def _serve(self) -> None:
        if not self.cloud.faults()[0].left:
            self._take_snapshot()
        nodes = {node.instance_id: node.name for node in self.world.nodes}
        attached = {
            volume["VolumeId"]: volume for volume in self.temporary_volumes() if volume["Attachments"]
        }
        self._attached = {name: place for name, place in self._attached.items() if name in attached}
        for name in attached.keys() - self._attached.keys():
            node = nodes[attached[name]["Attachments"][0]["InstanceId"]]
            spare = next(path for path in SPARES if (node, path) not in self._attached.values())
            guest, self._attached[name] = self._guest_of(node), (node, spare)
            assert isinstance(guest, GuestWithSpares)
            with (
                guest.spares[spare].image.open("r+b") as target,
                self.images[attached[name]["SnapshotId"]].open("rb") as source,
            ):
                shutil.copyfileobj(source, target)
            if guest.on:
                guest.shell(f"blockdev --flushbufs {spare}; ln -s {spare} {device_link(name)}")

    def _take_snapshot(self) -> None:
        """Copy the replicas while a call of CreateSnapshot is held, and then let that call proceed."""
        copies = {
            volume: self.directory / f"{volume}-{len(self.images)}.img" for volume in self._replicas.values()
        }
        for node, volume in self._replicas.items():
            data = self._replica_disk(node)
            data.set_fault(DiskFault.HANG)
            shutil.copyfile(data.image, copies[volume])
            data.set_fault(DiskFault.NONE)
        self.cloud.set_faults(HOLD_SNAPSHOT)
        self.cloud.release_late()

        def new_snapshots() -> dict[str, Path]:
            found = self._ec2("describe_snapshots", OwnerIds=["self"])["Snapshots"]
            return {
                item["SnapshotId"]: copies[item["VolumeId"]]
                for item in found
                if item["SnapshotId"] not in self.images
            }

        wait_until(new_snapshots, WAIT_TIMEOUT_S, "fake AWS has the snapshot")
        self.images |= new_snapshots()
