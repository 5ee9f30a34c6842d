"""Harness for testing the mirror kit between virtual machines, with a test driver in place of each agent."""

import json
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from recovery_kits.mirror.md.host_note import NOTE_AT
from recovery_kits.mirror.server.identity import CONNECTION_NAME, LISTENER_NAME
from tests.lab.disk import KeepPolicy, everything
from tests.lab.guest import Guest, GuestProcess, poll_until
from tests.lab.kit_rpc import SOCKET, call_driver
from tests.lab.lab import ADDRESSES, VmLab
from tests.lab.leg_images import clone_leg, read_image
from tests.lab.writes import MOUNT, TIMEOUT_S, SyncWriter, writing
from tests.machines.machine import PROJECT, wait_until

# Long, because guests are slow. Tests express their time bounds relative to this value.
DEAD_AFTER_MS = 10_000
SERVER_PROCESSES = (LISTENER_NAME, CONNECTION_NAME)  # The process names of a disk server.
_BLOCK = 1 << 20
_DM = "DM_DISABLE_UDEV=1 dmsetup"  # Makes dmsetup create its device nodes without udev.


class MirrorLab:
    """A mirror between guests, each of which runs the mirror kit in a test driver
    (`tests.lab.mirror_hands`).
    """

    def __init__(
        self, lab: VmLab, disk: str = "/dev/vda", leg_mb: int | None = None, **parameters: Any
    ) -> None:
        """Configure the mirror. `parameters` are further kit parameters; `tls` defaults to false for speed.

        If `leg_mb` is given, each node gets a device /dev/dm-0 that maps that many MiB of its disk and that
        `enlarge` can grow.
        """
        self.lab, self.parameters = lab, {"disk": disk, "name": "dir1", "tls": False, **parameters}
        self._leg_mb, self.dead_after_ms = leg_mb, DEAD_AFTER_MS
        self.drivers: dict[str, GuestProcess] = {}
        self.nodes: Sequence[str] = lab.nodes  # The nodes of the hierarchy.

    def set_up(self) -> None:
        """Create the mirror with ext4, bring it in service on the first node, sync all replicas, and mount
        it.
        """
        first, *others = self.nodes
        for node in self.nodes:
            self.start_driver(node)
        self.control(first, "create", mkfs="ext4")
        assert (job := self.wait_job(first))["state"] == "done", job
        for node in others:
            self.call(node, "stand_by")
        self.promote(first, in_sync=(first,))
        for node in others:
            assert self.wait_leg(first, "in-sync", node=node)["last_resync"]["kind"] == "union"
        self.wait_equalized(first)
        self.lab.guests[first].run("mount", "/dev/md/dir1", MOUNT)

    def set_up_without_resync(self) -> None:
        """Create a mirror of two nodes without a filesystem, skip its first copy, and put it in service."""
        source, target = self.nodes
        for node in self.nodes:
            self.start_driver(node)
        self.control(source, "create")
        assert (job := self.wait_job(source))["state"] == "done", job
        clone_leg(self.lab.disk(source), self.lab.disk(target))
        self.call(target, "stand_by")
        self.promote(source, in_sync=(source, target))
        assert self.wait_leg(source, "in-sync")["last_resync"]["kind"] == "union"
        self.wait_requested_set(source, self.nodes)

    def start_driver(self, node: str) -> None:
        """Start the mirror driver on a node and wait until it is ready. Create /dev/dm-0 first if it is
        configured.
        """
        if self._leg_mb is not None:
            self.lab.guests[node].shell(f"modprobe dm-mod; {_DM} info leg || {_DM} create leg {self._table}")
        settings = {
            "node": node,
            "parameters": self.parameters,
            "dead_after_ms": self.dead_after_ms,
            "nodes": {name: ADDRESSES[name] for name in self.nodes},
        }
        argv = (sys.executable, "-m", "tests.lab.mirror_hands", json.dumps(settings))
        number = len(list(self.lab.guests[node].logs.glob(f"{node}.hands.*")))
        driver = self.lab.guests[node].spawn(
            *argv, log=f"{node}.hands.{number}", env={"PYTHONPATH": str(PROJECT)}
        )
        wait_until(lambda: "ready" in driver.output, TIMEOUT_S, f"the mirror driver on {node} is ready")
        self.drivers[node] = driver

    def reload(self, source: str, *targets: str) -> None:
        """Reconfigure the hierarchy to consist of `source` and `targets`. The source is reloaded last."""
        self.nodes = (source, *targets)
        for node in (*targets, source):
            if node not in self.drivers:
                self.start_driver(node)
            self.call(node, "reload", nodes={name: ADDRESSES[name] for name in self.nodes})
            self.call(node, "attend" if node == source else "stand_by")
            if node != source:
                self.wait_serving(node)

    def wait_serving(self, node: str) -> None:
        """Wait until the node's kit reports the role "target", which means that it serves its disk."""
        poll_until(
            lambda: self.call(node, "details")["role"] == "target", TIMEOUT_S, f"{node} serves its leg"
        )

    @property
    def _table(self) -> str:
        return f"--table '0 {(self._leg_mb or 0) << 11} linear /dev/vda 0'"

    def enlarge(self, leg_mb: int) -> None:
        """Grow /dev/dm-0 to `leg_mb` MiB on every node, even while the device is in use."""
        self._leg_mb = leg_mb
        for node in self.lab.nodes:
            self.lab.guests[node].shell(f"{_DM} reload leg {self._table}; {_DM} resume leg")

    def kill_driver(self, node: str) -> None:
        """Kill the node's mirror driver, to simulate an agent crash. Its array and disk server keep
        running.
        """
        self.drivers[node].send(signal.SIGKILL)
        self.drivers[node].wait(TIMEOUT_S)

    def kill_driver_and_server(self, node: str) -> None:
        """Kill the node's mirror driver and its disk server. The guest's kernel keeps running."""
        self.kill_driver(node)
        kill_server(self.lab.guests[node])

    def disable_tls(self, source: str) -> None:
        """Turn the mirror into an unencrypted one, as the first release created it, and restart all drivers.

        The mirror stays in service on `source`, with all replicas in sync.
        """
        self.kill_driver(source)
        for node in sorted(self.lab.nodes, key=lambda node: node == source):
            if node != source:
                self.kill_driver_and_server(node)
            self.lab.guests[node].shell("rm /mnt/disk/state/mirror/*.tls")
            erase_note = f"dd if=/dev/zero seek={NOTE_AT // 512} count=1 oflag=direct,dsync"
            self.lab.guests[node].shell(f"{erase_note} of={self.parameters['disk']}")
            self.start_driver(node)
            self.call(node, "voters", in_sync=self.lab.nodes)
            self.call(node, "attend" if node == source else "stand_by")

    def device_and_process_counts(self) -> dict[str, list[int]]:
        """Return four counts per node: NBD devices, connected NBD devices, listeners and connection
        processes.
        """
        devices = "ls -d /sys/block/nbd* 2>/dev/null | wc -l; ls /sys/block/nbd*/pid 2>/dev/null | wc -l"
        return {
            node: [
                *(int(number) for number in guest.shell(devices).split()),
                *(len(live_pids(guest, name)) for name in SERVER_PROCESSES),
            ]
            for node, guest in self.lab.guests.items()
        }

    def call(self, node: str, action: str, **fields: Any) -> Any:
        """Send a request to the node's mirror driver and return its result. A kit error raises
        AssertionError.
        """
        return call_driver(self.lab.guests[node], TIMEOUT_S, action, **fields)

    def expect_error(self, node: str, action: str, **fields: Any) -> str:
        """Send a request that must fail to the node's mirror driver, and return the kit's error message."""
        response = self.lab.guests[node].http(
            SOCKET, "POST", "/", json.dumps({"do": action, **fields}), TIMEOUT_S
        )
        error: str = json.loads(response["text"])["error"]
        return error

    def control(self, where: str, verb: str, /, **arguments: str) -> str:
        """Send an operator command (a `kage mirror` subcommand) to the node's kit, and return its reply."""
        text: str = self.call(where, "control", verb=verb, arguments=arguments)
        return text

    def expect_job_error(self, node: str, verb: str, **arguments: str) -> str:
        """Send an operator command that must fail, and return the error message.

        The kit rejects the command immediately, or through its background job if inspecting the disk is slow.
        """
        request = {"do": "control", "verb": verb, "arguments": arguments}
        response = json.loads(
            self.lab.guests[node].http(SOCKET, "POST", "/", json.dumps(request), TIMEOUT_S)["text"]
        )
        if "error" in response:
            return str(response["error"])
        job = self.wait_job(node)
        assert job["state"] == "failed", job
        return str(job["text"])

    def wait_job(self, node: str) -> dict[str, Any]:
        """Wait until the kit's most recent background job has finished, and return the job's details."""

        def ended() -> bool:
            return bool(self.call(node, "details")["job"]["state"] != "running")

        poll_until(ended, TIMEOUT_S, "the job has finished")
        job: dict[str, Any] = self.call(node, "details")["job"]
        return job

    def leg(self, source: str, node: str | None = None) -> dict[str, Any]:
        """Return the source's report on the leg of `node` (default: its first target)."""
        details = self.call(source, "details")
        assert not details["broken"], details["broken"]
        legs: dict[str, dict[str, Any]] = {leg["node"]: leg for leg in details["legs"]}
        # The source's background task has just started.
        not_yet: dict[str, Any] = {"state": "not looked at yet"}
        return legs.get(node or next(iter(legs), ""), not_yet)

    def wait_leg(self, source: str, *states: str, node: str | None = None) -> dict[str, Any]:
        """Wait until the source reports the leg of `node` in one of `states`, and return that report."""
        description = f"the leg of {node or 'the other node'} is {' or '.join(states)}"
        poll_until(lambda: self.leg(source, node)["state"] in states, TIMEOUT_S, description)
        return self.leg(source, node)

    def wait_equalized(self, source: str) -> None:
        """Wait until the unused space of a new mirror is identical on all legs."""
        poll_until(
            lambda: read_image(self.lab.disk(source)).blank_space is None, TIMEOUT_S, "it is equalized"
        )

    def wait_settled(self, max_bytes: int) -> None:
        """Wait until each leg's bitmap marks at most `max_bytes` as dirty. The first node must be the
        source.
        """
        wait_settled([self.lab.disk(node) for node in self.lab.nodes], max_bytes)

    def promote(self, node: str, *, in_sync: tuple[str, ...], awaited: Sequence[str] = ()) -> None:
        """Bring the mirror in service on `node`, with `in_sync` as the in-sync set that the fake voters
        report. With `awaited` peers, the start is a planned one.
        """
        self.call(node, "voters", in_sync=in_sync, awaited=awaited)
        self.call(node, "restore")
        self.call(node, "attend")

    def requested_sets(self, node: str) -> list[list[str]]:
        """Return the in-sync sets that the node's kit has requested from the fake voters, oldest first."""
        asked: list[list[str]] = self.call(node, "voters")["asked"]
        return asked

    def wait_requested_set(self, node: str, replicas: Sequence[str]) -> None:
        """Wait until `replicas` is the last in-sync set that the node's kit has requested from the fake
        voters.

        The request can come slightly after the kit reports the corresponding state of a leg.
        """
        description = f"the kit has requested the in-sync set {' and '.join(replicas)}"
        poll_until(lambda: self.requested_sets(node)[-1:] == [list(replicas)], TIMEOUT_S, description)

    def assert_writes_wait_for_voters(self, source: str, writes: SyncWriter) -> None:
        """Assert that writes block, and md keeps the leg, while the only target fails and the voters do not
        respond.
        """
        self.wait_requested_set(source, [source])
        before, long_ms = writes.count(), 2 * self.dead_after_ms
        poll_until(lambda: self.leg(source)["stalled_ms"] > long_ms, TIMEOUT_S, "the stall is long enough")
        assert writes.count() <= before + 1  # One write may have completed while the kit sent its request.
        # Use sysfs, because reading /proc/mdstat can block for a minute while md waits for a leg.
        assert self.lab.guests[source].shell("cat /sys/block/md*/md/degraded") == "0\n"

    def restart_source_task(self, node: str) -> None:
        """Restart the source's background task, and wait until the new task has checked the legs.

        Until then, the kit's details still show the previous task's state.
        """
        self.call(node, "idle")
        before = len(self.requested_sets(node))
        self.call(node, "attend")
        poll_until(
            lambda: len(self.requested_sets(node)) > before,
            TIMEOUT_S,
            "the new task has contacted the voters",
        )

    def power_cut(self, node: str, keep: KeepPolicy) -> None:
        """Cut a node's power, which also kills its driver. `keep` selects the unflushed writes that
        survive.
        """
        self.lab.power_cut(node, keep)

    def start(self, node: str) -> None:
        """Boot a node, and start its mirror driver as a target."""
        self.lab.start(node)
        self.start_driver(node)
        self.call(node, "stand_by")

    def writing(self, node: str, name: str = "writes") -> AbstractContextManager[SyncWriter]:
        """Return a context manager that continuously writes and syncs a file on the node's mounted mirror."""
        return writing(self.lab.guests[node], name)


def live_pids(guest: Guest, name: str) -> list[str]:
    """Return the pids of the guest's processes with this name, without zombies.

    A connection process that has exited stays a zombie until the listener accepts the next client.
    """
    return guest.run("pgrep", "--exact", "--runstates", "D,R,S,T", name, check=False).split()


def kill_server(guest: Guest) -> None:
    """Kill the listener and the connection process of the guest's leg, and wait until they have exited."""

    def killed() -> bool:
        pids = [pid for name in SERVER_PROCESSES for pid in live_pids(guest, name)]
        if pids:
            guest.run("kill", "-KILL", *pids, check=False)
        return not pids

    assert not killed(), f"{guest.name} runs no disk server, so this fault would have no effect"
    poll_until(killed, TIMEOUT_S, "the disk server has exited")


def count_differing_blocks(lab: VmLab) -> int:
    """Return the number of 1 MiB blocks of mirrored data that differ between the nodes' disk images.

    The guests must be powered off, or must not be writing.
    """
    legs = (_data(lab.disk(node)) for node in lab.nodes)
    return sum(len(set(blocks)) > 1 for blocks in zip(*legs, strict=True))


def wait_settled(images: Sequence[Path], max_bytes: int) -> None:
    """Wait until every leg's bitmap marks at most `max_bytes` as dirty and is up to date with the first leg.

    md updates both a few seconds after a write. A leg that takes over earlier causes a larger resync, because
    its bitmap cannot show what the other legs lack, or still has the bits of the initial resync set.
    """
    # md decrements its event count by one when it becomes idle.
    before = read_image(images[0]).superblock.events - 1

    def settled() -> bool:
        return all(
            bitmap is not None
            and bitmap.header.events_cleared >= before
            and len(bitmap.dirty) * bitmap.header.chunk_bytes <= max_bytes
            for bitmap in (read_image(image).bitmap for image in images)
        )

    wait_until(settled, TIMEOUT_S, "all legs have settled", interval_s=1)


def image_contains(image: Path, pattern: bytes) -> bool:
    """Return whether the disk image contains `pattern` at any offset."""
    return pattern in image.read_bytes()


def _data(image: Path) -> Iterator[bytes]:
    leg = read_image(image).superblock
    with image.open("rb") as file:
        file.seek(leg.data_offset_bytes)
        for at in range(0, leg.size_bytes, _BLOCK):
            yield file.read(min(_BLOCK, leg.size_bytes - at))


def shut_down(lab: VmLab) -> None:
    """Power off all guests without losing any unflushed disk writes."""
    for node in lab.nodes:
        lab.power_cut(node, everything)
