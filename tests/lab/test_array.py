"""Tests of md arrays on a real kernel: legs that diverge, are replaced, fail, hang or leave during a
resync.
"""

import json
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from tests.lab.guest import Guest
from tests.lab.lab import STABLE_GUEST, VmLab
from tests.lab.uml import UmlGuest
from tests.machines.machine import PROJECT

pytestmark = pytest.mark.long

CHUNK = 65536
LEG_MIB, DATA_AT = 48, 1 << 20
SECTORS = LEG_MIB << 11
TIMEOUT_S = 240.0  # Emulated guests are slow.
LEGS = {"loop1": "/tmp/leg1", "loop2": "/tmp/leg2", "loop3": "/tmp/leg3"}
ARRAY = "/dev/md/r0"
FREEZABLE = "/mnt/disk"  # Freezing this filesystem makes a leg that is stored on it hang.
NO_UDEV = "export DM_DISABLE_UDEV=1"  # Makes dmsetup create its device nodes without udev.
Call = str | tuple[Any, ...]


class Node:
    """A guest whose mirror legs are loop devices. The call `on` selects which of them is the local disk."""

    def __init__(self, guest: Guest) -> None:
        self.guest = guest

    def run(self, *calls: Call) -> list[Any]:
        """Run the calls in `tests.lab.array_hands` and return their results. An {"error": …} ends the
        list.
        """
        plain = [[call] if isinstance(call, str) else list(call) for call in calls]
        wanted = json.dumps({"device": ARRAY, "disk": "/dev/loop1", "calls": plain})
        argv = (sys.executable, "-m", "tests.lab.array_hands", wanted)
        done = json.loads(self.guest.run(*argv, env={"PYTHONPATH": str(PROJECT)}, timeout_s=TIMEOUT_S))
        print(", ".join(f"{each['verb']} {each['s']} s {each.get('error', '')}".strip() for each in done))
        return [each["answer"] if "answer" in each else {"error": each["error"]} for each in done]

    def last_result(self, *calls: Call) -> Any:
        """Run the calls, assert that all of them ran, and return the result of the last."""
        answers = self.run(*calls)
        assert len(answers) == len(calls), answers[-1]
        return answers[-1]


def differing(one: str, other: str) -> Call:
    """Return the driver call that lists the chunks in which the backing files of two legs differ."""
    return ("differing", LEGS[one], LEGS[other], DATA_AT)


DROP: tuple[Call, ...] = (("settled", "/dev/loop1"), ("fail", "loop2"), ("remove", "loop2"))
PAIR: tuple[Call, ...] = ("create", ("add", "loop2"), "idle", ("write", 0, 100))
DIVERGE: tuple[Call, ...] = (  # Writes to each leg without the other, and leaves the array running on leg 2.
    *PAIR, *DROP, ("write", 10, 20), "stop",
    ("on", "/dev/loop2"), "assemble", ("write", 20, 15), ("write", 200, 5),
)  # fmt: skip


@pytest.fixture(scope="module", params=[STABLE_GUEST, UmlGuest], ids=["6.1", "newest"])
def guest(request: pytest.FixtureRequest) -> Iterator[Guest]:
    with VmLab(nodes=("db-01",), kind=request.param) as lab:
        lab.start()
        lab.guests["db-01"].run("modprobe", "--all", "raid1", "loop", "dm-mod")
        yield lab.guests["db-01"]


@pytest.fixture
def node(guest: Guest) -> Iterator[Node]:
    """Provide the guest with three blank legs."""
    for loop, file in LEGS.items():
        guest.shell(f"truncate -s {LEG_MIB}M {file} && losetup /dev/{loop} {file}")
    yield Node(guest)
    guest.run("fsfreeze", "-u", FREEZABLE, check=False)
    guest.shell(
        f"{NO_UDEV}; mdadm --stop --scan; if dmsetup info leg >/dev/null 2>&1; then dmsetup remove leg; fi\n"
        f"losetup -D; rm -f {FREEZABLE}/leg {' '.join(LEGS.values())}"
    )


# Makes the local disk a device-mapper device, into which a test can inject errors.
USE_MAPPED_DISK: tuple[Call, ...] = (
    ("shell", f"{NO_UDEV}; echo 0 {SECTORS} linear /dev/loop1 0 | dmsetup create leg"),
    (
        "shell",
        "cp --archive /dev/dm-0 /dev/leg",
    ),  # Without udev, /dev/mapper has such nodes instead of links.
    ("on", "/dev/leg"),
)


def test_diverged_legs_are_equal_after_resync_of_both_bitmaps(node: Node) -> None:
    before = node.last_result(*DIVERGE, differing("loop1", "loop2"))
    assert before == [*range(10, 35), *range(200, 205)]
    _, copied, missing, again = node.run(
        ("on", "/dev/loop2"), ("rejoin", "loop1"), "idle", ("re_add", "loop1", [])
    )
    assert (copied, missing) == (len(before), 0)
    assert "another program has added loop1" in again["error"]
    assert node.last_result(("on", "/dev/loop2"), "stop", differing("loop1", "loop2")) == []


def test_assemble_reclaims_leg_from_inactive_array(node: Node) -> None:
    """udev or a killed mdadm can leave an inactive array whose uuid md has not read yet."""
    begin = "MDADM_NO_UDEV=1 mdadm --incremental --config=none /dev/loop1; grep inactive /proc/mdstat"
    node.last_result(*PAIR, "stop", ("shell", begin))
    begun, _, started = node.run("state", "assemble", "state")
    assert (begun["state"], started["degraded"]) == ("inactive", 1)


def test_plain_mdadm_re_add_leaves_divergent_writes_of_old_source(node: Node) -> None:
    node.last_result(*DIVERGE, ("shell", f"mdadm --manage {ARRAY} --re-add /dev/loop1"), "idle")
    assert node.last_result(("on", "/dev/loop2"), "stop", differing("loop1", "loop2")) == list(range(10, 20))


def test_interrupted_rejoin_completes_when_repeated(node: Node) -> None:
    folder = f"/sys/block/$(basename $(readlink {ARRAY}))/md"
    begun = f"cd {folder}; echo frozen >sync_action; echo 10-34 >bitmap_set_bits"
    answers = node.run(
        *DIVERGE, ("shell", begun), ("rejoin", "loop1"), "idle", "stop", differing("loop1", "loop2")
    )
    assert answers[-4:] == [30, 0, None, []]


def test_full_resync_makes_legs_equal(node: Node) -> None:
    noise = f"dd if=/dev/urandom of=/dev/loop3 bs={CHUNK} seek=1 count=600 status=none"
    copied = node.last_result(
        *DIVERGE, ("shell", noise), ("add", "loop3"), "idle", "stop", differing("loop2", "loop3")
    )
    assert copied == []
    assert node.last_result(differing("loop2", "loop1")) != []


def test_old_leg_needs_full_resync_after_resync_of_another_disk(node: Node) -> None:
    replaced = (("add", "loop3"), "idle", ("settled", "/dev/loop1"), ("fail", "loop3"), ("remove", "loop3"))
    leg = node.last_result(*PAIR, *DROP, ("write", 10, 20), *replaced, ("leg", "/dev/loop1"))
    # The old leg lacks 20 chunks, but md cleared their bits during the full resync.
    assert leg["dirty"] == []
    reason, missing, _, after = node.run(("rejoin", "loop2"), "idle", "stop", differing("loop1", "loop2"))
    assert "after the returning leg had left" in reason
    assert (missing, after) == (0, [])


def test_partly_resynced_leg_cannot_be_assembled_alone(node: Node) -> None:
    slowly = ("set_speed_limit", 1024 * 1024)
    *_, state, leg, _, _, refused = node.run(
        "create",
        slowly,
        ("add", "loop2"),
        "state",
        ("leg", "/dev/loop2"),
        "stop",
        ("on", "/dev/loop2"),
        "assemble",
    )
    assert state["sync_action"] == "recover"
    assert leg["is_recovering"]
    assert "holds inconsistent data" in refused["error"]
    _, chunks, missing = node.run("assemble", ("rejoin", "loop2"), "idle")
    assert (chunks > 700, missing) == (True, 0)


def test_resync_obeys_speed_limit_below_md_default_minimum(node: Node) -> None:
    limited = ("set_speed_limit", 256 * 1024)
    state = node.last_result("create", limited, ("add", "loop2"), ("shell", "sleep 12"), "state")
    assert 0 < state["sync_bytes_per_s"] < 512 * 1024


def test_create_rejects_disk_that_is_not_blank(node: Node) -> None:
    foreign = "dd if=/dev/urandom of=/dev/loop1 bs=4k seek=1 count=1 conv=notrunc,fsync status=none"
    _, refused = node.run(("shell", foreign), "create")
    assert "is not blank" in refused["error"]


def test_array_operations_other_than_additions_are_idempotent(node: Node) -> None:
    steps: list[Call] = ["create", ("add", "loop2"), "idle", ("fail", "loop2"), ("remove", "loop2"), "stop"]
    steps += ["assemble", ("re_add", "loop2", [[0, 5]]), "thaw", "idle"]
    repeated = (each for step in steps for each in [step] * (1 if step[0] in {"add", "re_add"} else 2))
    assert node.last_result(*repeated) == 0


def test_array_continues_degraded_after_local_disk_error(node: Node) -> None:
    broken = f"{NO_UDEV}; dmsetup suspend leg; echo 0 {SECTORS} error | dmsetup load leg; dmsetup resume leg"
    state = node.last_result(*USE_MAPPED_DISK, *PAIR, ("shell", broken), ("write", 5, 10), "state")
    assert {member["name"]: member["faulty"] for member in state["members"]} == {"dm-0": True, "loop2": False}
    assert (state["degraded"], state["state"] in {"active", "clean"}) == (1, True)


def test_state_reports_pending_writes_while_local_disk_hangs(node: Node) -> None:
    on_disk = f"truncate -s {LEG_MIB}M {FREEZABLE}/leg; losetup /dev/loop4 {FREEZABLE}/leg"
    node.last_result(("shell", on_disk), ("on", "/dev/loop4"), *PAIR, ("shell", f"fsfreeze -f {FREEZABLE}"))
    text = f"dd if=/dev/zero of={ARRAY} bs={CHUNK} count=1 oflag=direct status=none"
    writing = node.guest.spawn("sh", "-c", text, log="hung.log")
    state = node.last_result(("hanging", "loop4"))
    assert writing.running
    assert [member["faulty"] for member in state["members"]] == [False, False]
    node.guest.run("fsfreeze", "-u", FREEZABLE)
    assert writing.wait(TIMEOUT_S) == 0


def test_verify_detects_mismatch_between_legs(node: Node) -> None:
    below = ("write", DATA_AT // CHUNK + 3, 1, "/dev/loop2")
    state = node.last_result(*PAIR, below, "verify", "idle", "state")
    assert state["last_sync_action"] == "check"
    assert 0 < state["mismatch_bytes"] <= 2 * CHUNK


def test_grow_extends_array_to_size_of_enlarged_disks(node: Node) -> None:
    before = node.last_result(*PAIR, "state")["size_bytes"]
    larger = "truncate -s 64M /tmp/leg1 /tmp/leg2; losetup -c /dev/loop1; losetup -c /dev/loop2"
    after = node.last_result(("shell", larger), "grow", "idle", "state")
    assert after["size_bytes"] == before + (16 << 20)
    again = (("write", 900, 10), "stop", "assemble", ("rejoin", "loop2"), "idle", "stop")
    assert node.last_result(*again, differing("loop1", "loop2")) == []


def test_leg_that_leaves_during_growth_receives_all_of_the_new_part(node: Node) -> None:
    node.last_result(*PAIR, ("settled", "/dev/loop1"))
    larger = "yes new | head -c 16M >>/tmp/leg1; truncate -s 64M /tmp/leg2"
    larger += "; losetup -c /dev/loop1; losetup -c /dev/loop2"
    interrupted = (("set_speed_limit", 1024), "grow", ("fail", "loop2"), ("remove", "loop2"), "stop")
    assert node.last_result(("shell", larger), *interrupted, differing("loop1", "loop2")) != []
    again = ("assemble", ("rejoin", "loop2"), "idle", "stop")
    assert node.last_result(*again, differing("loop1", "loop2")) == []
