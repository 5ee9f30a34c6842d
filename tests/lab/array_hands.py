"""Test driver that runs md array operations inside a guest: `python -m tests.lab.array_hands CALLS`.

CALLS is JSON: {"device": "/dev/md/r0", "disk": "/dev/loop1", "calls": [["create"], ["add", "loop2"]]}. The
driver prints one line of JSON with an entry per call, either {"verb": …, "s": seconds, "answer": …} or
{"verb": …, "s": seconds, "error": …}. It stops at the first error.
"""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from agent.process.runner import Runner
from agent.system.blocking import BlockingRunner
from recovery_kits.contract import CommandFailed
from recovery_kits.mirror.md.array import Array, ArrayState, array_uuid
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import DeviceReader, Leg, read_leg
from recovery_kits.mirror.md.rejoin import FullResync, chunks_to_resync
from recovery_kits.mirror.md.superblock import NoLeg

ARRAY_UUID = array_uuid("lab", "mirror-r0")
CHUNK = 65536
TIMEOUT_S = 60.0  # Emulated guests are slow.


class ArrayDriver:
    """The operations that md tests can call by name. Other names are looked up on the `Array` itself."""

    def __init__(self, device: str, disk: str) -> None:
        self._device, self._disk = device, disk
        self._blocking = BlockingRunner("lab", timeout_s=TIMEOUT_S)
        self._run = Runner(Path("/run/kagemusha/output"))
        self.array = Array(device, ARRAY_UUID, disk, run=self._run, blocking=self._blocking)

    async def on(self, disk: str) -> None:
        """Use `disk` as the local disk from now on, in order to act as a different node."""
        self._disk = disk
        self.array = Array(self._device, ARRAY_UUID, disk, run=self._run, blocking=self._blocking)

    async def write(self, at: int, chunks: int, device: str = "") -> None:
        """Write random chunks, starting at chunk `at`, to the array or to `device`, with O_DIRECT and
        fsync.
        """
        to = f"of={device or self._device}"
        place = (f"bs={CHUNK}", f"seek={at}", f"count={chunks}", "oflag=direct", "conv=fsync,nocreat,notrunc")
        await self._run("dd", "if=/dev/urandom", to, *place)

    async def shell(self, text: str) -> str:
        """Run a bash script and return its output."""
        return await self._run("bash", "-euc", text)

    async def rejoin(self, device: str) -> str | int:
        """Add a leg back to the array. Return the number of chunks to resync, or the reason for a full
        resync.
        """
        needed = await self.union(f"/dev/{device}")
        if isinstance(needed, FullResync):
            await self.add(device)
            return needed.reason
        await self.array.re_add(device, needed)
        return len(needed)

    async def add(self, device: str) -> None:
        """Add a leg to the array with a full resync."""
        await self.array.renew_bitmap()
        await self.array.add(device)

    async def re_add(self, device: str, ranges: list[list[int]]) -> None:
        """Re-add a leg to the array, and resync the given ranges of chunks."""
        await self.array.re_add(device, Chunks.from_ranges((first, last) for first, last in ranges))

    async def needed(self, device: str) -> str | list[tuple[int, int]]:
        """Return the chunk ranges that `rejoin` would resync, or the reason why it needs a full resync."""
        needed = await self.union(device)
        return needed.reason if isinstance(needed, FullResync) else list(needed.ranges)

    async def union(self, device: str) -> Any:
        running = await self._read(self._disk)
        assert isinstance(running, Leg)
        return chunks_to_resync(running, await self._read(device))

    async def idle(self) -> int:
        """Wait until no resync is running, and return the number of missing legs."""
        state = await self._poll_until(self.array.state, is_idle)
        return int(state.degraded)

    async def settled(self, device: str) -> None:
        """Wait until md has cleared all bits in the leg's write-intent bitmap."""
        await self._poll_until(lambda: self.leg(device), lambda leg: leg.get("dirty") == ())

    async def differing(self, one: str, other: str, data_at: int) -> list[int]:
        """Return the numbers of the 64 KiB chunks that differ between the backing files of two legs."""
        return await asyncio.to_thread(differing, Path(one), Path(other), data_at)

    async def hanging(self, name: str) -> dict[str, Any]:
        """Wait until the named leg has writes in flight, and return the array's state."""
        state: ArrayState = await self._poll_until(self.array.state, lambda state: has_writes(state, name))
        return asdict(state)

    async def leg(self, device: str) -> dict[str, Any]:
        """Return the leg's superblock and bitmap as a dictionary, or the reason why the device is not a
        leg.
        """
        found = await self._read(device)
        if isinstance(found, NoLeg):
            return {"no": found.kind.value, "why": found.problem}
        known = asdict(found.superblock) | {"features": int(found.superblock.features), "why": found.problem}
        known |= {"is_recovering": found.superblock.is_recovering}
        if found.bitmap is not None:
            known |= {"dirty": found.bitmap.dirty.ranges, "bitmap": asdict(found.bitmap.header)}
        return known

    async def _poll_until(self, poll: Callable[[], Awaitable[Any]], predicate: Callable[[Any], bool]) -> Any:
        """Call `poll` until its result satisfies `predicate`, and return that result. The caller sets the
        timeout.
        """
        while not predicate(result := await poll()):  # noqa: ASYNC110 (the kernel sends no notification)
            await asyncio.sleep(0.1)
        return result

    async def _read(self, device: str) -> Leg | NoLeg:
        return await read_leg(DeviceReader(Path(device), self._blocking))

    async def state(self) -> dict[str, Any] | None:
        found = await self.array.state()
        return asdict(found) if found else None


def differing(one: Path, other: Path, data_at: int) -> list[int]:
    """Return the numbers of the 64 KiB chunks that differ between two files, counted from byte `data_at`."""
    with one.open("rb") as first, other.open("rb") as second:
        first.seek(data_at)
        second.seek(data_at)
        pairs = enumerate(iter(lambda: (first.read(CHUNK), second.read(CHUNK)), (b"", b"")))
        return [number for number, (mine, theirs) in pairs if mine != theirs]


def has_writes(state: ArrayState, name: str) -> bool:
    """Return whether the named leg of the array has writes in flight."""
    member = state.member(name)
    return member is not None and member.in_flight.writes > 0


def is_idle(state: ArrayState) -> bool:
    """Return whether no resync or check is running or pending, and md's count of missing legs is up to
    date.
    """
    in_sync = sum(member.in_sync for member in state.members)
    # md marks a leg as in sync just before it updates `degraded`.
    counted = state.degraded == state.raid_disks - in_sync
    return state.sync_action == "idle" and counted and all(m.in_sync or m.faulty for m in state.members)


async def main(text: str) -> None:
    """Run the calls in the JSON request `text`, and print their results as JSON."""
    request = json.loads(text)
    calls = request.pop("calls")
    driver, done = ArrayDriver(**request), list[dict[str, Any]]()
    for verb, *arguments in calls:
        started = time.monotonic()
        operation = getattr(driver, verb, None) or getattr(driver.array, verb)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                answer = {"answer": await operation(*arguments)}
        except (OSError, CommandFailed) as error:
            answer = {"error": str(error)}
        done.append({"verb": verb, "s": round(time.monotonic() - started, 2), **answer})
        if "error" in answer:
            break
    print(json.dumps(done, default=str))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
