"""The reference cluster with its data on a real mirror between two guests, and checks for data loss.

The checks do not rely on the code under test. They use the acknowledgements that an external client received,
the application's data file on the mounted filesystem, and the disk images as read from the host.
"""

import struct
import subprocess
from collections.abc import Callable
from itertools import count
from pathlib import Path

from agent.api.reports import AnswerReport
from agent.api.reports.mirrors import MirrorReport, ResyncDetails
from tests.lab.cluster import VmCluster
from tests.lab.guest import Guest
from tests.lab.leg_images import read_image
from tests.lab.mirror_creation import create
from tests.machines.machine import WaitTimeoutError
from tests.machines.records import RecordWriter, missing
from tests.machines.reference import (
    CLIENTS,
    HIERARCHY,
    NODES,
    PORT,
    RESOURCE,
    UNVERIFIED_PATHS,
    VIRTUAL_ADDRESS,
)
from tests.machines.settings import Settings

TAG, DATA = "mirror-dir1", "/mnt/DIR1/cyde.data"
ORDER = (TAG, "fs-dir1", "cyde_5_0", "cyss_cbgrn", "ip-vip", "route-vip")  # Dependencies first.
OTHER = dict(zip(NODES, reversed(NODES), strict=True))
WAIT_TIMEOUT_S = 300.0  # The waits take about a minute on an idle host.
CHUNK_BYTES = 65_536
# md superblock 1.2, whose sizes are in 512-byte sectors.
_SUPERBLOCK_AT, _DATA_OFFSET_AT, _SIZE_AT = 4_096, 128, 80
RESYNC_LIMIT = 6_000_000  # In bytes per second. An unthrottled resync starves an emulated guest.
SETTINGS: Settings = {
    UNVERIFIED_PATHS: None,
    f"{RESOURCE}.fs-dir1.device": "/dev/md/dir1",
    f"{RESOURCE}.fs-dir1.options": "defaults",
    f"{RESOURCE}.fs-dir1.depends_on": (TAG,),
    f"{RESOURCE}.{TAG}": {
        "kit": "mirror",
        "disk": "/dev/vda",
        "name": "dir1",
        "tls": False,  # Encryption is slow on emulated guests; test_encrypted.py covers it.
        "resync_limit": RESYNC_LIMIT,
    },
}
DISK_MB = {"ext4": 96, "xfs": 320}  # xfs needs 300 MB, which takes minutes to resync in a guest.


class MirroredCluster(VmCluster):
    """The reference cluster on two guests with a mirror between them. `set_up` starts it and creates the
    mirror.
    """

    order: tuple[str, ...] = ORDER

    def __init__(
        self,
        settings: Settings | None = None,
        filesystem: str = "ext4",
        kind: type[Guest] = Guest,
        disk_mb: int | None = None,
    ) -> None:
        self.filesystem = filesystem
        self._first_numbers = count(1, 1_000_000)  # Gives each writer its own range of record numbers.
        self.resets = 0  # Counts guests that self-fenced because an overloaded host made their lease expire.
        own: Settings = {**SETTINGS, f"{RESOURCE}.fs-dir1.type": filesystem}
        super().__init__({**own, **(settings or {})}, disk_mb or DISK_MB[filesystem], kind)

    def set_up(self, first: str = NODES[0]) -> None:
        """Start both nodes, create the mirror on `first`, and wait until it is in service with both replicas
        in sync.
        """
        self.start()
        self.wait_connected(first)
        self.create(first)
        self.wait_in_service(first, WAIT_TIMEOUT_S)
        self.wait_in_sync(first)

    def wait_connected(self, node: str) -> None:
        """Wait until `node` reports its peer as alive."""
        self.wait_until(lambda: self._connected(node), WAIT_TIMEOUT_S, f"{node} sees its peer as alive")

    def create(self, first: str) -> None:
        """Create the mirror and its filesystem on the node `first`, and make that disk the first in-sync
        replica.
        """
        create(self.api(first), TAG, first, self.filesystem, self._wait)

    def switch_over(self, node: str) -> None:
        """Switch the hierarchy over to `node` through the API, and wait until it is in service there."""
        self.wait_until(
            lambda: self.hierarchy(node).nodes[node].eligible, WAIT_TIMEOUT_S, f"{node} is eligible"
        )
        self._retry_until_accepted(
            f"switch over to {node}", lambda: self.api(node).bring_in_service(HIERARCHY, node)
        )
        self.wait_in_service(node, WAIT_TIMEOUT_S)

    def restored(self, node: str) -> list[str]:
        """Return the tags that the node restored when it last brought the hierarchy in service, in order."""
        steps = self.timelines(node, limit=1)[0].steps
        return [step.name.removeprefix("restore ") for step in steps if step.name.startswith("restore ")]

    def timeline_summary(self, node: str) -> str:
        """Return the steps of the node's most recent timeline, with their durations in seconds, as one
        line.
        """
        newest = self.timelines(node, limit=1)[0]
        steps = (f"{step.name} {step.length_ms / 1_000:.1f}" for step in newest.steps)
        return f"{newest.cause} {newest.total_ms / 1_000:.1f} s: {', '.join(steps)}"

    def removed(self, node: str) -> list[str]:
        """Return the tags of the resources in the node's most recent removal of the hierarchy, in order."""
        ended = [event.tag for event in self.events(node, "action-finished") if event.action == "remove"]
        return [tag for tag in ended[-len(self.order) :] if tag is not None]

    def mirror(self, node: str) -> MirrorReport:
        """Return the mirror's status as the node reports it."""
        return self.api(node).mirror(TAG)

    def wait_in_sync(self, seen_by: str) -> None:
        """Wait until both replicas are in the in-sync set. Reboot any node that has reset itself in the
        meantime.
        """

        def in_sync() -> bool:
            for node in [name for name in NODES if not self.machines[name].on]:
                self.resets += 1
                self.start(node)
            return sorted(self.hierarchy(seen_by).in_sync) == list(NODES)

        self.wait_until(in_sync, WAIT_TIMEOUT_S, "both replicas are in sync")

    def wait_equalized(self, source: str) -> None:
        """Wait until the background pass over the unused space of a new mirror has ended."""
        image = self.machines[source].data.image
        self._wait(lambda: read_image(image).blank_space is None, "the mirror is equalized")

    def owner(self, seen_by: str) -> str:
        """Return the owner of the hierarchy, as the node `seen_by` reports it."""
        owner = self.hierarchy(seen_by).owner
        assert owner is not None
        return owner

    def current_owner(self) -> str:
        """Return the owner of the hierarchy, as the first powered-on node reports it."""
        return self.owner(next(node for node in NODES if self.machines[node].on))

    def last_resync(self, source: str, target: str) -> ResyncDetails:
        """Wait until the source reports a completed resync of the target, and return the latest one."""
        found = list[ResyncDetails]()

        def reported() -> bool:
            leg = self.mirror(source).leg(target)
            found.extend([leg.last_resync] if leg is not None and leg.last_resync is not None else [])
            return bool(found)

        self.wait_until(reported, WAIT_TIMEOUT_S, f"{source} reports a completed resync of {target}")
        return found[0]

    def disk_bytes(self, node: str) -> int:
        """Return the size of the node's mirror disk in bytes, including md's metadata."""
        return self.machines[node].data.image.stat().st_size

    def start_records(self, pause_s: float = 0.0) -> RecordWriter:
        """Start a client that writes numbered records through the virtual IP address, and wait for three of
        them.
        """
        records = RecordWriter(
            self.vpc, VIRTUAL_ADDRESS, PORT, CLIENTS[0], next(self._first_numbers), pause_s
        )
        records.wait_more(3, WAIT_TIMEOUT_S)
        return records

    def missing(self, records: RecordWriter, node: str) -> list[int]:
        """Return the acknowledged records that are missing from the data file on `node`, which must be the
        owner.
        """
        acknowledged = records.acknowledged()
        return missing(acknowledged, self.machines[node].read(DATA))

    def shut_down(self, owner: str) -> None:
        """Take the hierarchy out of service and power off both nodes, so that their disks can be compared."""
        self._retry_until_accepted(
            "stop the hierarchy", lambda: self.api(owner).take_out_of_service(HIERARCHY)
        )
        self.wait_until(
            lambda: self.hierarchy(owner).owner is None, WAIT_TIMEOUT_S, "the hierarchy has no owner"
        )
        for node in NODES:
            self.power_off(node)

    def differing_chunks(self) -> list[int]:
        """Return the numbers of the data chunks that differ between the two disks. No writes may be in
        progress.
        """
        one, other = (self.machines[node].data.image for node in NODES)
        (one_at, size), (other_at, same_size) = _data_area(one), _data_area(other)
        assert size == same_size
        found = []
        with one.open("rb") as left, other.open("rb") as right:
            left.seek(one_at)
            right.seek(other_at)
            for number, at in enumerate(range(0, size, CHUNK_BYTES)):
                length = min(CHUNK_BYTES, size - at)
                if left.read(length) != right.read(length):
                    found.append(number)
        return found

    def filesystem_errors(self) -> str:
        """Return the errors that a read-only e2fsck finds on each replica, or "". No writes may be in
        progress.
        """
        assert self.filesystem == "ext4"
        found = []
        for node in NODES:
            image = self.machines[node].data.image
            argv = ("e2fsck", "-f", "-n", f"{image}?offset={_data_area(image)[0]}")
            checked = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
            if checked.returncode != 0:
                found.append(f"{node}: {checked.stdout}{checked.stderr}")
        return "\n".join(found)

    def _retry_until_accepted(self, description: str, request: Callable[[], AnswerReport]) -> None:
        """Repeat an API request until the agent accepts it. A timeout error includes the last rejection."""
        refused = [""]

        def accepted() -> bool:
            answer = request()
            refused[0] = answer.text
            return answer.accepted

        try:
            self.wait_until(accepted, WAIT_TIMEOUT_S, f"the agent accepts the request to {description}")
        except WaitTimeoutError as error:
            raise WaitTimeoutError(f"{error}; last rejection: {refused[0] or 'no response'}") from None

    def _wait(self, condition: Callable[[], object], description: str) -> None:
        self.wait_until(condition, WAIT_TIMEOUT_S, description)

    def _connected(self, node: str) -> bool:
        return all(peer.standing in {"self", "alive"} for peer in self.status(node).nodes)


def _data_area(image: Path) -> tuple[int, int]:
    """Return the offset and the size of md's data area on a disk image, in bytes, from the superblock."""
    with image.open("rb") as disk:
        disk.seek(_SUPERBLOCK_AT)
        superblock = disk.read(4_096)
    assert superblock[:4] == struct.pack("<I", 0xA92B4EFC), f"{image} has no md superblock"
    (offset,) = struct.unpack_from("<Q", superblock, _DATA_OFFSET_AT)
    (size,) = struct.unpack_from("<Q", superblock, _SIZE_AT)
    return offset * 512, size * 512
