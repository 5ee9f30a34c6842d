"""A mirror between guests, each with a kit and no agent: what the mirror's tests do with it."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from recovery_kits.mirror.server.identity import CONNECTION_NAME, LISTENER_NAME
from tests.lab.disk import Keep, everything
from tests.lab.guest import Guest, Spawned, look_until
from tests.lab.hands import SOCKET, ask
from tests.lab.lab import ADDRESSES, VmLab
from tests.lab.leg_images import clone_leg, read_image
from tests.lab.writes import LIMIT_S, MOUNT, Writes, writing
from tests.machines.machine import PROJECT, wait_until

DEAD_AFTER_MS = 10_000  # the guests are slow; what is promised is counted in this
SERVING = (LISTENER_NAME, CONNECTION_NAME)  # the process names of a leg's server
_BLOCK = 1 << 20
_DM = "DM_DISABLE_UDEV=1 dmsetup"  # it makes its device nodes itself


class MirrorLab:
    """Guests with hands (`tests.lab.mirror_hands`)."""

    def __init__(
        self, lab: VmLab, disk: str = "/dev/vda", leg_mb: int | None = None, **parameters: Any
    ) -> None:
        """`parameters` are the kit's beside the disk; emulated machines encrypt slowly, so `tls` is false.

        With `leg_mb` there is /dev/dm-0, that much of the node's disk at first: it can `enlarge`.
        """
        self.lab, self.parameters = lab, {"disk": disk, "name": "dir1", "tls": False, **parameters}
        self._leg_mb, self.dead_after_ms = leg_mb, DEAD_AFTER_MS
        self.hands: dict[str, Spawned] = {}
        self.nodes: Sequence[str] = lab.nodes  # those of the hierarchy

    def begin(self) -> None:
        """Make it: in service on the first node, whole on all, mounted."""
        first, *others = self.nodes
        for node in self.nodes:
            self.start_hands(node)
        self.control(first, "create", mkfs="ext4")
        assert (job := self.job(first))["state"] == "done", job
        for node in others:
            self.ask(node, "stand_by")
        self.promote(first, in_sync=(first,))
        for node in others:
            assert self.wait_leg(first, "in-sync", node=node)["last_resync"]["kind"] == "full"
        self.lab.guests[first].run("mount", "/dev/md/dir1", MOUNT)

    def begin_without_copy(self) -> None:
        """Create a mirror of two nodes without a filesystem, skip its first copy, and put it in service."""
        source, target = self.nodes
        for node in self.nodes:
            self.start_hands(node)
        self.control(source, "create")
        assert (job := self.job(source))["state"] == "done", job
        clone_leg(self.lab.disk(source), self.lab.disk(target))
        self.ask(target, "stand_by")
        self.promote(source, in_sync=(source, target))
        assert self.wait_leg(source, "in-sync")["last_resync"]["kind"] == "union"
        self.wait_asked(source, self.nodes)

    def start_hands(self, node: str) -> None:
        """Start them; the module of softdog and the like are no part of it."""
        if self._leg_mb is not None:
            self.lab.guests[node].shell(f"modprobe dm-mod; {_DM} info leg || {_DM} create leg {self._table}")
        settings = {
            "node": node,
            "parameters": self.parameters,
            "dead_after_ms": self.dead_after_ms,
            "nodes": {each: ADDRESSES[each] for each in self.nodes},
        }
        argv = (sys.executable, "-m", "tests.lab.mirror_hands", json.dumps(settings))
        number = len(list(self.lab.guests[node].logs.glob(f"{node}.hands.*")))
        hands = self.lab.guests[node].spawn(
            *argv, log=f"{node}.hands.{number}", env={"PYTHONPATH": str(PROJECT)}
        )
        wait_until(lambda: "ready" in hands.said, LIMIT_S, f"{node}'s hands are ready")
        self.hands[node] = hands

    def reload(self, source: str, *targets: str) -> None:
        """From now on the hierarchy has these nodes; the source hears of it last."""
        self.nodes = (source, *targets)
        for node in (*targets, source):
            if node not in self.hands:
                self.start_hands(node)
            self.ask(node, "reload", nodes={each: ADDRESSES[each] for each in self.nodes})
            self.ask(node, "attend" if node == source else "stand_by")
            if node != source:
                self.wait_serving(node)

    def wait_serving(self, node: str) -> None:
        """Until its kit says that the leg is served."""
        look_until(lambda: self.ask(node, "details")["role"] == "target", LIMIT_S, f"{node} serves its leg")

    @property
    def _table(self) -> str:
        return f"--table '0 {(self._leg_mb or 0) << 11} linear /dev/vda 0'"

    def enlarge(self, leg_mb: int) -> None:
        """Every node's leg, in use or not."""
        self._leg_mb = leg_mb
        for node in self.lab.nodes:
            self.lab.guests[node].shell(f"{_DM} reload leg {self._table}; {_DM} resume leg")

    def kill_hands(self, node: str) -> None:
        """As a killed agent: nothing of what it began is ended."""
        self.hands[node].send(signal.SIGKILL)
        self.hands[node].wait(LIMIT_S)

    def kill_serving(self, node: str) -> None:
        """The same, and its leg's server is killed as well; the kernel goes on."""
        self.kill_hands(node)
        kill_server(self.lab.guests[node])

    def make_clear(self, source: str) -> None:
        """Have it as the first release makes a mirror: in service on `source`, whole on all nodes."""
        self.kill_hands(source)
        for node in sorted(self.lab.nodes, key=lambda node: node == source):
            if node != source:
                self.kill_serving(node)
            self.lab.guests[node].shell("rm /mnt/disk/state/mirror/*.tls")
            self.start_hands(node)
            self.ask(node, "voters", in_sync=self.lab.nodes)
            self.ask(node, "attend" if node == source else "stand_by")

    def in_use(self) -> dict[str, list[int]]:
        """For each node: how many nbd devices it has, how many are connected, and what serves its leg."""
        devices = "ls -d /sys/block/nbd* 2>/dev/null | wc -l; ls /sys/block/nbd*/pid 2>/dev/null | wc -l"
        return {
            node: [
                *(int(each) for each in guest.shell(devices).split()),
                *(len(live_pids(guest, name)) for name in SERVING),
            ]
            for node, guest in self.lab.guests.items()
        }

    def ask(self, node: str, do: str, **what: Any) -> Any:
        """What the hands answer; an error of the kit is an AssertionError."""
        return ask(self.lab.guests[node], LIMIT_S, do, **what)

    def refusal(self, node: str, do: str, **what: Any) -> str:
        """The error that the kit answers with."""
        got = self.lab.guests[node].http(SOCKET, "POST", "/", json.dumps({"do": do, **what}), LIMIT_S)
        error: str = json.loads(got["text"])["error"]
        return error

    def control(self, where: str, verb: str, /, **arguments: str) -> str:
        """What an operator asks; the answer."""
        text: str = self.ask(where, "control", verb=verb, arguments=arguments)
        return text

    def refused_job(self, node: str, verb: str, **arguments: str) -> str:
        """Why it wasn't done: said at once, or by the job where the look at the disk took long."""
        request = {"do": "control", "verb": verb, "arguments": arguments}
        answer = json.loads(
            self.lab.guests[node].http(SOCKET, "POST", "/", json.dumps(request), LIMIT_S)["text"]
        )
        if "error" in answer:
            return str(answer["error"])
        job = self.job(node)
        assert job["state"] == "failed", job
        return str(job["text"])

    def job(self, node: str) -> dict[str, Any]:
        """How the job ended that was begun last."""

        def ended() -> bool:
            return bool(self.ask(node, "details")["job"]["state"] != "running")

        look_until(ended, LIMIT_S, "the job ends")
        job: dict[str, Any] = self.ask(node, "details")["job"]
        return job

    def leg(self, source: str, node: str | None = None) -> dict[str, Any]:
        """A node's leg, as the source tells it; of two nodes the other's."""
        details = self.ask(source, "details")
        assert not details["broken"], details["broken"]
        legs: dict[str, dict[str, Any]] = {leg["node"]: leg for leg in details["legs"]}
        not_yet: dict[str, Any] = {"state": "not looked at yet"}  # the duty has just begun
        return legs.get(node or next(iter(legs), ""), not_yet)

    def wait_leg(self, source: str, *states: str, node: str | None = None) -> dict[str, Any]:
        """Until the leg is in one of these states; what is told of it then."""
        what = f"the leg of {node or 'the other node'} is {' or '.join(states)}"
        look_until(lambda: self.leg(source, node)["state"] in states, LIMIT_S, what)
        return self.leg(source, node)

    def wait_settled(self, most_bytes: int) -> None:
        """As the function; the first node is the source."""
        wait_settled([self.lab.disk(node) for node in self.lab.nodes], most_bytes)

    def promote(self, node: str, *, in_sync: tuple[str, ...]) -> None:
        """Bring the mirror in service, where the voters know these copies as whole."""
        self.ask(node, "voters", in_sync=in_sync)
        self.ask(node, "restore")
        self.ask(node, "attend")

    def asked(self, node: str) -> list[list[str]]:
        """Which sets of copies the voters were asked to agree on."""
        asked: list[list[str]] = self.ask(node, "voters")["asked"]
        return asked

    def wait_asked(self, node: str, copies: Sequence[str]) -> None:
        """Until these are the last that the voters were asked about: that follows what is told of a leg."""
        what = f"the voters are asked about {' and '.join(copies)}"
        look_until(lambda: self.asked(node)[-1:] == [list(copies)], LIMIT_S, what)

    def expect_writes_to_wait_for_the_voters(self, source: str, writes: Writes) -> None:
        """The only target is in trouble, and the voters don't answer: md keeps the leg, and writes wait."""
        self.wait_asked(source, [source])
        before, long_ms = writes.count(), 2 * self.dead_after_ms
        look_until(lambda: self.leg(source)["stalled_ms"] > long_ms, LIMIT_S, "a while has passed")
        assert writes.count() <= before + 1  # one may have been answered as the voters were asked
        # /proc/mdstat was seen to hang for a minute while md waits for a leg; sysfs doesn't.
        assert self.lab.guests[source].shell("cat /sys/block/md*/md/degraded") == "0\n"

    def attend_again(self, node: str) -> None:
        """Returns when the new duty has looked at the legs: until then the one before is told of."""
        self.ask(node, "idle")
        before = len(self.asked(node))
        self.ask(node, "attend")
        look_until(lambda: len(self.asked(node)) > before, LIMIT_S, "the new duty asks the voters")

    def power_cut(self, node: str, keep: Keep) -> None:
        """And its hands are gone."""
        self.lab.power_cut(node, keep)

    def start(self, node: str) -> None:
        """Power on, with hands that stand by."""
        self.lab.start(node)
        self.start_hands(node)
        self.ask(node, "stand_by")

    def writing(self, node: str, name: str = "writes") -> AbstractContextManager[Writes]:
        """Somebody writes a file on the mounted mirror, and syncs, all the time; or until power is cut."""
        return writing(self.lab.guests[node], name)


def live_pids(guest: Guest, name: str) -> list[str]:
    """Return the pids of the guest's processes with this name, without zombies.

    A connection process that has exited stays a zombie until the listener accepts the next client.
    """
    return guest.run("pgrep", "--exact", "--runstates", "D,R,S,T", name, check=False).split()


def kill_server(guest: Guest) -> None:
    """Kill the listener and the connection process of the guest's leg, and wait until they have exited."""

    def killed() -> bool:
        pids = [pid for name in SERVING for pid in live_pids(guest, name)]
        if pids:
            guest.run("kill", "-KILL", *pids, check=False)
        return not pids

    look_until(killed, LIMIT_S, "the leg's server has exited")


def differences(lab: VmLab) -> int:
    """How many MiB of the mirrored data differ between the nodes' disks; the guests are off."""
    legs = (_data(lab.disk(node)) for node in lab.nodes)
    return sum(len(set(blocks)) > 1 for blocks in zip(*legs, strict=True))


def wait_settled(images: Sequence[Path], most_bytes: int) -> None:
    """Until every leg tells that at most this much may differ, and knows of all that the first has seen.

    md writes both down some seconds after a write. A leg that takes over before is behind: what the others
    lack can't be told from its bitmap, or the bits of the first copy are still set in it.
    """
    before = read_image(images[0]).superblock.events - 1  # md counts one back when it falls idle

    def settled() -> bool:
        return all(
            bitmap is not None
            and bitmap.header.events_cleared >= before
            and len(bitmap.dirty) * bitmap.header.chunk_bytes <= most_bytes
            for bitmap in (read_image(image).bitmap for image in images)
        )

    wait_until(settled, LIMIT_S, "all legs have settled", every_s=1)


def holds(image: Path, pattern: bytes) -> bool:
    """Whether a disk has these bytes anywhere."""
    return pattern in image.read_bytes()


def _data(image: Path) -> Iterator[bytes]:
    leg = read_image(image).superblock
    with image.open("rb") as file:
        file.seek(leg.data_offset_bytes)
        for at in range(0, leg.size_bytes, _BLOCK):
            yield file.read(min(_BLOCK, leg.size_bytes - at))


def shut_down(lab: VmLab) -> None:
    """All guests, and nothing is lost."""
    for node in lab.nodes:
        lab.power_cut(node, everything)
