"""Tests of kernel NBD devices that are served by another guest: how writes behave when links and servers
fail.
"""

import errno
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.lab.disk import DiskFault
from tests.lab.guest import Guest, GuestProcess
from tests.lab.lab import ADDRESSES, VmLab
from tests.machines.machine import PROJECT, wait_until

pytestmark = pytest.mark.long

SOURCE, TARGET = "db-01", "db-02"
LEG: dict[str, Any] = {
    "name": "dir1",
    "device": "/dev/vda",
    "peers": ADDRESSES[SOURCE],
    "listen": ADDRESSES[TARGET],
    "port": 10_809,
}
IDENTIFIER = "kagemusha/dir1/db-02"
REQUEST_TIMEOUT_S = 3
WAIT_TIMEOUT_S = 120.0  # Emulated guests are slow.


class LinkClient:
    """Runs the NBD test driver (`tests.lab.link_hands`) in a guest, with a new process for each operation."""

    def __init__(self, guest: Guest) -> None:
        self.guest = guest

    def call(self, verb: str, **arguments: Any) -> Any:
        """Run one NBD operation in the guest and return its decoded result."""
        env = {"PYTHONPATH": str(PROJECT)}
        argv = (sys.executable, "-m", "tests.lab.link_hands", verb, json.dumps(arguments))
        return json.loads(self.guest.run(*argv, env=env, timeout_s=WAIT_TIMEOUT_S))

    def watch(self, log: str) -> GuestProcess:
        """Start a process in the guest that prints each dead-link notification, and wait until it listens."""
        argv = (sys.executable, "-m", "tests.lab.link_hands", "watch")
        watching = self.guest.spawn(*argv, log=log, env={"PYTHONPATH": str(PROJECT)})
        wait_until(lambda: "listening" in watching.output, WAIT_TIMEOUT_S, "it listens for dead links")
        return watching


@pytest.fixture
def source(lab: VmLab) -> LinkClient:
    lab.guests[SOURCE].run("modprobe", "nbd", "nbds_max=0")
    return LinkClient(lab.guests[SOURCE])


@pytest.fixture
def target(lab: VmLab) -> Iterator[LinkClient]:
    """Provide the target guest with a running disk server."""
    hand = LinkClient(lab.guests[TARGET])
    assert hand.call("serve", **LEG) is None
    yield hand
    lab.heal()
    assert hand.call("stop", **LEG) is None


@contextmanager
def link(source: LinkClient, timeout_s: int = REQUEST_TIMEOUT_S) -> Iterator[int]:
    """Connect an NBD device over the first comm path and yield its index. Disconnect it afterwards."""
    index = source.call("connect", **via_path(0), timeout_s=timeout_s)
    assert isinstance(index, int), index
    try:
        yield index
    finally:
        assert isinstance(source.call("disconnect", index=index), float)


def via_path(path: int) -> dict[str, Any]:
    """Return the connection arguments for reaching the target's leg over the comm path with the given
    index.
    """
    address = ADDRESSES[TARGET][path]
    return {"address": address, "port": LEG["port"], "name": LEG["name"], "identifier": IDENTIFIER}


def write(
    source: LinkClient, index: int, letter: str, dd_options: str = "bs=256K count=4 oflag=direct"
) -> GuestProcess:
    """Start dd to fill the NBD device with one letter. The default options write the first MiB with
    O_DIRECT.
    """
    text = f"yes {letter} | tr -d '\\n' | dd of=/dev/nbd{index} iflag=fullblock {dd_options}"
    return source.guest.spawn("bash", "-c", text, log=f"write-{letter}.log")


def leg_holds(target: LinkClient, letter: str) -> bool:
    """Return whether the first block of the target's local disk consists of the given letter."""
    text = f"dd if=/dev/vda bs=4K count=1 iflag=direct status=none | tr -d {letter} | wc -c"
    return target.guest.shell(text).strip() == "0"


def test_link_writes_through_and_new_process_finds_and_disconnects_it(
    source: LinkClient, target: LinkClient
) -> None:
    with link(source) as index:
        assert write(source, index, "a").wait(WAIT_TIMEOUT_S) == 0
        assert leg_holds(target, "a")
        sectors = source.guest.read(f"/sys/block/nbd{index}/size")
        assert sectors == target.guest.read("/sys/block/vda/size")
        assert source.call("find", identifier=IDENTIFIER) == index
        assert source.call("find", identifier="somebody/else's") is None
        assert source.call("connected", index=index) is True
        assert source.call("connected", index=index + 1) is None
    assert source.call("find", identifier=IDENTIFIER) is None
    assert source.call("connected", index=index) is not True
    assert isinstance(source.call("disconnect", index=index), float)


def test_cut_link_is_reported_dead_and_write_completes_over_other_network(
    lab: VmLab, source: LinkClient, target: LinkClient
) -> None:
    with link(source) as index:
        watching = source.watch("cut.log")
        lab.cut(TARGET, "eth0")
        early = source.call("reconfigure", index=index, **via_path(1))
        assert early["errno"] == errno.EALREADY, "nothing waits, so the kernel doesn't know yet"
        writing = write(source, index, "b")
        wait_until(lambda: f"dead {index}" in watching.output, WAIT_TIMEOUT_S, "the link is told dead")
        assert writing.running
        assert source.call("reconfigure", index=index, **via_path(1)) is None
        assert writing.wait(WAIT_TIMEOUT_S) == 0, writing.output
        assert leg_holds(target, "b")
        watching.stop()


def test_write_completes_after_killed_server_is_restarted(source: LinkClient, target: LinkClient) -> None:
    with link(source) as index:
        watching = source.watch("killed.log")
        target.guest.run("pkill", "-KILL", "-f", "server/listener.py")
        assert target.call("serve", **LEG) is None
        wait_until(lambda: f"dead {index}" in watching.output, WAIT_TIMEOUT_S, "the link is told dead")
        writing = write(source, index, "c")
        assert source.call("reconfigure", index=index, **via_path(0)) is None
        assert writing.wait(WAIT_TIMEOUT_S) == 0, writing.output
        assert leg_holds(target, "c")
        watching.stop()


def test_write_stays_pending_while_target_disk_fails(
    lab: VmLab, source: LinkClient, target: LinkClient
) -> None:
    """A success would leave an in-sync replica without the write, and an error would make md drop the leg."""
    with link(source) as index:
        watching = source.watch("failed.log")
        lab.guests[TARGET].data.set_fault(DiskFault.FAIL)
        try:
            writing = write(source, index, "f")
            wait_until(
                lambda: f"dead {index}" in watching.output,
                WAIT_TIMEOUT_S,
                "the kernel has waited long enough",
            )
            assert writing.running
        finally:
            lab.guests[TARGET].data.set_fault(DiskFault.NONE)
        assert source.call("reconfigure", index=index, **via_path(0)) is None
        assert writing.wait(WAIT_TIMEOUT_S) == 0, writing.output
        assert leg_holds(target, "f")
        watching.stop()


def test_disconnect_fails_write_that_hangs_on_cut_link(
    lab: VmLab, source: LinkClient, target: LinkClient
) -> None:
    # The long timeout keeps the kernel from noticing the dead link.
    with link(source, timeout_s=300) as index:
        lab.cut(TARGET, "eth0")
        writing = write(source, index, "d", "bs=1M count=16 oflag=direct")
        wait_until(lambda: in_flight(source, index) > 0, WAIT_TIMEOUT_S, "the write is under way")
        took_s = source.call("disconnect", index=index)
        assert isinstance(took_s, float), took_s
        print(f"disconnecting a cut link with a write under way took {took_s:.2f} s")
        assert writing.wait(WAIT_TIMEOUT_S) != 0
        assert source.call("find", identifier=IDENTIFIER) is None


def test_server_in_d_state_fails_stop_and_refuses_new_clients(source: LinkClient, target: LinkClient) -> None:
    frozen = {**LEG, "name": "dir2", "device": "/mnt/disk/leg", "port": 10_810}
    target.guest.run("truncate", "-s", "8M", "/mnt/disk/leg")
    assert target.call("serve", **frozen) is None
    connection = {**via_path(0), "name": "dir2", "port": 10_810}
    index = source.call("connect", **connection, timeout_s=600)
    target.guest.run("fsfreeze", "-f", "/mnt/disk")
    try:
        writing = write(source, index, "e")
        wait_until(lambda: in_flight(source, index) > 0, WAIT_TIMEOUT_S, "the write is under way")
        wait_until(lambda: "D" in states_of_servers(target), WAIT_TIMEOUT_S, "the server waits for its disk")
        refused = source.call("connect", **connection, timeout_s=600)
        assert "closed the connection" in refused["error"], "the old client's write may still come"
        answer = target.call("stop", **frozen)
        assert "has not exited" in answer["error"]
        assert "its state is D" in answer["error"]
    finally:
        target.guest.run("fsfreeze", "-u", "/mnt/disk")
    assert target.call("stop", **frozen) is None
    assert isinstance(source.call("disconnect", index=index), float)
    assert writing.wait(WAIT_TIMEOUT_S) != 0


def in_flight(source: LinkClient, index: int) -> int:
    """Return the number of requests that are in flight on the NBD device."""
    return sum(int(each) for each in source.guest.read(f"/sys/block/nbd{index}/inflight").split())


def states_of_servers(target: LinkClient) -> str:
    """Return the scheduler state (such as D) of every thread of the target's disk server processes."""
    text = "for pid in $(pgrep -x kage-nbd); do cat /proc/$pid/task/*/stat; done | sed 's/.*) //; s/ .*//'"
    return target.guest.shell(text)
