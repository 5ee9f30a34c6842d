"""The agent's control of the wrappers of one mirror. Methods raise OSError.

A leg is identified by its kernel name, such as "nvme1n1" or "nbd0".
"""

import asyncio
import errno
import fcntl
import json
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from agent.system.blocking import BlockingRunner
from recovery_kits.contract import CommandFailed, Run
from recovery_kits.linux.exhaustion import list_matching
from recovery_kits.linux.processes import PYTHON_FLAGS
from recovery_kits.mirror.fine import mapper, ram, table
from recovery_kits.mirror.fine.table import PAGE_SECTORS, SECTOR, SLOT_BYTES, Header, Placement
from recovery_kits.mirror.holders import mapped_device
from recovery_kits.mirror.md.geometry import FINE_END, FINE_SPACE_BYTES
from recovery_kits.mirror.md.leg import Read, read_direct
from recovery_kits.mirror.md.sysfs import SYS_BLOCK, WRAPPER_PREFIX, device_size_bytes, kernel_name
from recovery_kits.mirror.spec import MirrorSpec

MODULES = {"dm-mod": "CONFIG_BLK_DEV_DM", "brd": "CONFIG_BLK_DEV_RAM"}
_TIMEOUT_S, _HELPER_TIMEOUT_S = 5.0, 30.0
_RETRY_INTERVAL_S = 0.01
_MAX_CALLS = 32  # The lock files allow one call for each leg.
_WRITES_FIELD = 5  # in a line of dm-stats


class Wrappers:
    """The dm-linear devices between md and the legs of one mirror. They outlive the agent."""

    def __init__(self, spec: MirrorSpec, run: Run) -> None:
        self._spec, self._run = spec, run
        self._prefix = f"{WRAPPER_PREFIX}{spec.uuid.hex}-"
        self.directory = spec.runtime / ".fine" / spec.tag
        name = f"the bitmap of {spec.tag}"
        self._blocking = BlockingRunner(name, timeout_s=_TIMEOUT_S, max_pending=_MAX_CALLS)
        self._helpers = BlockingRunner(name, timeout_s=_HELPER_TIMEOUT_S + _TIMEOUT_S, max_pending=_MAX_CALLS)

    def legs(self) -> list[str]:
        """Return the legs that have a wrapper, starting with the local one. Reads only sysfs."""
        names = []
        for block in list_matching(SYS_BLOCK, "dm-*"):
            with suppress(FileNotFoundError):
                names.append((block / "dm/name").read_text(errors="replace").strip())
        legs = [name.removeprefix(self._prefix) for name in names if name.startswith(self._prefix)]
        return sorted(legs, key=lambda leg: leg.startswith("nbd"))

    def is_wrapped(self, path: str) -> bool:
        """Return whether the leg at `path` has a wrapper. Reads only sysfs."""
        leg = kernel_name(path)
        return mapped_device(self._prefix + leg, on=leg) is not None

    def reader(self, path: str, blocking: BlockingRunner) -> Read:
        """Return a function that reads the leg at `path` as md sees it, with the hot pages from RAM."""

        def read(offset: int, length: int) -> bytes:
            if offset + length <= FINE_END - FINE_SPACE_BYTES or not self.is_wrapped(path):
                return read_direct(Path(path), offset, length)
            return table.read_merged(self._prefix + kernel_name(path), path, offset, length)

        return lambda offset, length: blocking.run(lambda: read(offset, length))

    async def load_module(self, module: str) -> None:
        """Load one of `MODULES`, unless the kernel has it already."""
        if not Path("/sys/module", module.replace("-", "_")).exists():  # noqa: ASYNC240 (sysfs never waits)
            try:
                await self._run("modprobe", module)
            except CommandFailed as error:
                raise OSError(errno.ENODEV, f"the kernel module {module} is not available") from error

    async def create(self, leg: str) -> BinaryIO:
        """Create a wrapper without hot pages, and open it. It exists until its last user has closed it."""
        await self.load_module("dm-mod")
        await self.remove(leg)

        def create(name: str, _lock: BinaryIO) -> BinaryIO:
            if mapper.exists(name):  # An agent was killed before it had loaded the table.
                mapper.remove(name)
            mapper.create(name)
            try:
                with table.open_device(f"/dev/{leg}", os.O_RDONLY) as device:
                    mapper.load(name, table.build_table(device))
                mapper.resume(name)
                mapper.send_message(name, f"@stats_create 0+{SLOT_BYTES // SECTOR} {PAGE_SECTORS}")
                return Path(mapper.node(name)).open("rb", buffering=0)
            finally:
                mapper.remove(name, when_closed=True)

        return await self._locked(leg, create)

    async def remove(self, leg: str) -> None:
        """Remove the wrapper of a leg that md has released, if it has one."""
        name = self._prefix + leg
        for _ in range(round(_TIMEOUT_S / _RETRY_INTERVAL_S)):
            if mapped_device(name) is None:
                return
            with suppress(OSError):  # md closes the device with a delay, and udev may open it briefly.
                await self._blocking.run(lambda: mapper.remove(name))
                continue
            await asyncio.sleep(_RETRY_INTERVAL_S)
        raise OSError(errno.EBUSY, f"cannot remove the device {name}: it is still in use")

    async def count_writes(self, leg: str) -> dict[int, int]:
        """Return how often md has written each page of the leg's first MiB since the last call."""
        text = await self._blocking.run(
            lambda: mapper.send_message(self._prefix + leg, "@stats_print_clear 0")
        )
        return {page: int(line.split()[_WRITES_FIELD]) for page, line in enumerate(text.splitlines())}

    async def read_placement(self, leg: str) -> Placement:
        """Return the hot pages of a leg."""
        return await self._blocking.run(lambda: table.read_placement(self._prefix + leg))

    async def place(self, leg: str, hot: frozenset[int], header: Header, *, refresh: bool = False) -> None:
        """Make `hot` the hot pages of a leg. With `refresh`, also rewrite the disk's copy of the header."""

        def place(name: str, lock: BinaryIO) -> None:
            if mapper.is_suspended(name):  # A killed helper may have loaded a table, which must apply first.
                mapper.resume(name)
            before = table.read_placement(name)
            if hot != before.hot or (refresh and header.page in hot):
                request = {
                    "leg": f"/dev/{leg}",
                    "hot": sorted(hot),
                    "slot": before.slot or ram.claim_slot(name),
                    "header_page": header.page,
                    "header": header.content.hex(),
                    # A read would wait for the backlog of an async relay.
                    "reads": self._spec.mode == "sync" or leg == self._spec.disk_name,
                }
                _run_helper(name, lock, request, _HELPER_TIMEOUT_S)

        if hot:
            await self.load_module("brd")
        await self._locked(leg, place, self._helpers)

    async def follow_growth(self, leg: str) -> None:
        """Extend a wrapper without hot pages to the end of its leg."""

        def extend(name: str, _lock: BinaryIO) -> None:
            before = table.read_placement(name)
            if not before.hot and before.size_bytes < device_size_bytes(Path("/dev", leg)):
                with table.open_device(f"/dev/{leg}", os.O_RDONLY) as device:
                    mapper.load(name, table.build_table(device))
                mapper.resume(name)  # This single call suspends the wrapper, swaps the table and resumes.

        await self._locked(leg, extend, self._helpers)

    def pin(self, legs: list[str]) -> ExitStack:
        """Open the wrappers of `legs`, so that they outlast the array until the result is closed."""
        with ExitStack() as stack:
            for leg in legs:
                with suppress(OSError):  # md has just released this leg.
                    stack.enter_context(Path(mapper.node(self._prefix + leg)).open("rb", buffering=0))
            return stack.pop_all()

    async def write_back(self, leg: str) -> None:
        """Copy the hot pages to a leg of the stopped array."""

        def write_back(name: str, _lock: BinaryIO) -> None:
            with Path(mapper.node(name)).open("rb", buffering=0):  # A late write must precede any other use.
                hot, slot, _ = table.read_placement(name)
                if slot is not None:
                    with (
                        table.open_device(f"/dev/{leg}") as device,
                        table.open_device(table.ram_path(slot.device)) as memory,
                    ):
                        table.write_back(device, memory, slot, hot)

        await self._locked(leg, write_back)

    async def resume_abandoned(self) -> None:
        """Resume each wrapper whose helper was killed together with the previous agent."""
        for leg in self.legs():
            with suppress(OSError):  # A helper is running, or md has just released the leg.
                if mapper.is_suspended(self._prefix + leg):
                    await self._locked(leg, lambda name, _lock: mapper.resume(name), wait_s=0)

    @asynccontextmanager
    async def held(self, leg: str, limit_s: float) -> AsyncIterator[None]:
        """Hold back the requests to a leg during the block, for at most `limit_s`."""
        ours, theirs = socket.socketpair()

        def hold(name: str, lock: BinaryIO) -> None:
            _run_helper(name, lock, {"hold_s": limit_s}, _HELPER_TIMEOUT_S + limit_s, stdin=theirs.fileno())

        helper = asyncio.ensure_future(self._locked(leg, hold, self._helpers))
        helper.add_done_callback(lambda _: theirs.close())
        helper.add_done_callback(lambda done: done.cancelled() or done.exception())
        with ours:
            ours.setblocking(False)
            async with asyncio.timeout(_TIMEOUT_S + limit_s):
                if not await asyncio.get_running_loop().sock_recv(ours, 1):
                    await helper
                    raise OSError(errno.EPIPE, f"the process that holds the requests to {leg} has exited")
            yield

    async def _locked[T](
        self,
        leg: str,
        work: Callable[[str, BinaryIO], T],
        runner: BlockingRunner | None = None,
        wait_s: float = _TIMEOUT_S,
    ) -> T:
        """Run `work` in a thread, which keeps the wrapper's lock even after a timeout or a cancellation."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with ExitStack() as stack:
            lock = stack.enter_context((self.directory / f"{leg}.lock").open("wb"))
            for retries_left in reversed(range(1 + round(wait_s / _RETRY_INTERVAL_S))):
                with suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                if not retries_left:
                    raise OSError(errno.EBUSY, f"an earlier change of the bitmap's pages on {leg} still runs")
                await asyncio.sleep(_RETRY_INTERVAL_S)
            stack.pop_all()

        def work_and_unlock() -> T:
            with lock:
                return work(self._prefix + leg, lock)

        return await (runner or self._blocking).run(work_and_unlock)


def _run_helper(
    name: str,
    lock: BinaryIO,
    request: Mapping[str, object],
    timeout_s: float,
    *,
    stdin: int = subprocess.DEVNULL,
) -> None:
    """Run the helper process, which inherits `lock`. Resume the wrapper if the helper could not."""
    argv = (sys.executable, *PYTHON_FLAGS, str(Path(__file__).parent), name, json.dumps(request))
    try:
        result = subprocess.run(
            argv,
            stdin=stdin,
            capture_output=True,
            pass_fds=[lock.fileno()],
            start_new_session=True,
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise TimeoutError(errno.ETIMEDOUT, f"{name} has not responded for {timeout_s:g} s") from error
    finally:
        if mapper.is_suspended(name):
            mapper.resume(name)
    if result.returncode:
        reason = result.stderr.decode(errors="replace").strip() or "the helper process was killed"
        raise OSError(errno.EIO, f"{name}: {reason}")
