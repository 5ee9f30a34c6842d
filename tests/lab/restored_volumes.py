"""Harness that replaces the root and data volumes of a mirror's nodes, without rebooting the guests.

The state directory stands for the root volume. A new kit instance without relays stands for a new boot. Each
disk is configured by an EBS link, from which the kit takes the volume's ID.
"""

import itertools
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager

from tests.lab.kit_rpc import SOCKET
from tests.lab.lab import ADDRESSES, NODES
from tests.lab.leg_images import read_image
from tests.lab.mirror_lab import SERVER_PROCESSES, MirrorLab, count_differing_blocks, kill_server, live_pids
from tests.lab.writes import TIMEOUT_S
from tests.machines.machine import PROJECT, wait_until
from tests.released.checkout import checkout

DISK_MB = 24
STATE = "/mnt/disk/state"
_PAGE = 4096
_STRIDE_PAGES = 16  # Each write has a bitmap chunk of its own.
_DD = "dd bs=1M iflag=fullblock status=none"


class RestorableMirror(MirrorLab):
    """A two-node mirror with numbered writes, and with one snapshot of each node's volumes."""

    def create(self):
        """Create the mirror, and leave it stopped."""
        self.pages = []
        self._page_numbers = itertools.count(1)
        self.volumes = {node: 0x1000 * number for number, node in enumerate(NODES, 1)}
        self.set_up_without_resync()
        self.shut_down()

    def boot(self):
        """Give each node a new kit instance."""
        for node in NODES:
            link = f"/run/nvme-Amazon_Elastic_Block_Store_vol{self.volumes[node]:x}"
            self.lab.guests[node].shell(
                f"ln -sf /dev/vda {link}; rm -rf /run/kagemusha/mirror/.relay/*.owed.*"
            )
            nodes = {name: ADDRESSES[name] for name in NODES}
            self.call(node, "reload", nodes=nodes, parameters={**self.parameters, "disk": link})

    def shut_down(self):
        """Stop the mirror and the disk servers."""
        for action in ("remove", "withdraw"):
            for node in NODES:
                self.call(node, action)

    def try_start(self, node, in_sync=NODES, **evidence):
        """Start the mirror with the voters' `evidence`, and return the reason for a refusal or ""."""
        asked = self.call(node, "voters", in_sync=in_sync, evidence=evidence)["asked"]
        response = self.lab.guests[node].http(SOCKET, "POST", "/", json.dumps({"do": "restore"}), TIMEOUT_S)
        if refusal := json.loads(response["text"]).get("error"):
            assert self.requested_sets(node) == asked, refusal
            return refusal
        (target,) = set(NODES) - {node}
        self.call(target, "voters", in_sync=[node])
        self.call(target, "stand_by")
        self.wait_serving(target)
        self.call(node, "attend")
        return ""

    def wait_resync(self, source):
        """Wait until both replicas are in sync, and return the kind of the resync."""
        self.wait_requested_set(source, NODES)
        return self.wait_leg(source, "in-sync")["last_resync"]["kind"]

    def wait_generation(self, source, nodes=NODES, after=0):
        """Wait until the source offers a later generation of `nodes`, and return its origin and number."""

        def find():
            offered = self.call(source, "voters")["generation"]
            return offered and offered[1] > after and offered[2] == list(nodes) and offered[:2]

        wait_until(find, TIMEOUT_S, "the generation has advanced", interval_s=0.2)
        return find()

    def advance_generation(self, source):
        """Start the next generation as the product's snapshots do, and return its origin and number."""
        _, number = self.wait_generation(source)
        self.control(source, "advance-generation")
        return self.wait_generation(source, after=number)

    def write(self, source):
        """Write the next page, and wait for the acknowledgement."""
        number = next(self._page_numbers)
        options = f"bs={_PAGE} seek={number * _STRIDE_PAGES} conv=sync oflag=direct,dsync status=none"
        self.lab.guests[source].shell(f"echo page {number} | dd of=/dev/md/dir1 {options}")
        self.pages.append(number)

    def lose_queued_write(self, source, target):
        """Have an async relay acknowledge a write that never reaches the target."""
        guest = self.lab.guests[target]
        self.call(target, "idle")
        guest.run("kill", "-STOP", *(pid for name in SERVER_PROCESSES for pid in live_pids(guest, name)))
        self.write(source)
        kill_server(guest)
        self.wait_leg(source, "dropped", "unreachable")

    def snapshot_root(self, node):
        """Copy the node's state directory."""
        self.lab.guests[node].shell(f"mkdir -p {STATE}; rm -rf /run/old-root; cp -a {STATE} /run/old-root")

    def snapshot_data(self, node):
        """Copy the node's disk."""
        self.lab.guests[node].shell(f"{_DD} if=/dev/vda iflag=direct of=/run/old-data conv=sparse")

    def replace_volumes(self, node, root, data):
        """Give a stopped node an "old", a "blank" or its "own" volumes. A "copy" is old and has a new ID."""
        guest = self.lab.guests[node]
        if root != "own":
            guest.shell(f"rm -rf {STATE}" + (f"; cp -a /run/old-root {STATE}" if root == "old" else ""))
        if data != "own":
            content = "/dev/zero" if data == "blank" else "/run/old-data"
            guest.shell(f"{_DD} if={content} of=/dev/vda count={DISK_MB} oflag=direct conv=fsync")
        self.volumes[node] += data in {"blank", "copy"}

    def missing_pages(self, node):
        """Return the acknowledged writes that are not on the node's disk."""
        start = read_image(self.lab.disk(node)).superblock.data_offset_bytes
        with self.lab.disk(node).open("rb") as image:
            return [
                number
                for number in self.pages
                if os.pread(image.fileno(), _PAGE, start + number * _STRIDE_PAGES * _PAGE).rstrip(b"\0")
                != b"page %d\n" % number
            ]

    def assert_complete(self):
        """Stop the mirror, and assert that the disks are identical and have every acknowledged write."""
        self.shut_down()
        assert [self.missing_pages(node) for node in NODES] == [[], []]
        assert count_differing_blocks(self.lab) == 0

    @contextmanager
    def running_release(self, node, commit) -> Iterator[None]:
        """Run the code of a release on a stopped node during the block."""
        packages = ("agent", "recovery_kits")
        self.kill_driver(node)
        for package in packages:
            self.lab.guests[node].run(
                "mount", "--bind", str(checkout(commit) / package), str(PROJECT / package)
            )
        self.start_driver(node)
        yield
        self.kill_driver(node)
        self.lab.guests[node].run("umount", "--lazy", *(str(PROJECT / package) for package in packages))
        self.start_driver(node)
