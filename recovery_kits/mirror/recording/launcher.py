"""Starts the helper processes of one mirror, and lets the agent hold the application's writes."""

from __future__ import annotations

import asyncio
import errno
import secrets
import socket
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypeVar

from agent.system.blocking import BlockingRunner
from recovery_kits.contract import Run
from recovery_kits.linux.processes import PYTHON_FLAGS
from recovery_kits.mirror.nbd import selinux
from recovery_kits.mirror.recording import kernels
from recovery_kits.mirror.recording.controls import MdControls
from recovery_kits.mirror.recording.hold import TOGGLE
from recovery_kits.mirror.recording.program import GUARD, RECORDER
from recovery_kits.mirror.spec import MirrorSpec

_START_TIMEOUT_S = 30.0
_MIN_LIMIT_S, _MIN_SYSFS_TIMEOUT_S = 1.0, 10.0

T = TypeVar("T")


class HelperLauncher:
    """The agent's access to the helper processes. Its methods raise OSError and CommandFailed."""

    def __init__(self, spec: MirrorSpec, run: Run) -> None:
        self._directory, self._run = spec.runtime / ".relay", run
        self.limit_s = max(_MIN_LIMIT_S, spec.dead_after_ms / 1_000)  # The longest write hold.
        timeout_s = max(_MIN_SYSFS_TIMEOUT_S, self.limit_s)
        self._blocking = BlockingRunner(f"the array of {spec.tag}", timeout_s=timeout_s)
        self._spare: socket.socket | None = None
        self.can_hold = spec.fast_resync and kernels.can_suspend(kernels.read_version())
        self.hold_lock = asyncio.Lock()  # md has only one hold, so its users take turns.

    async def run_blocking(self, call: Callable[[], T]) -> T:
        """Run a call that may wait for md in a worker thread."""
        return await self._blocking.run(call)

    async def prepare_recorder(self) -> None:
        """Load a spare recorder unless there is one, so that writes need not wait for Python to start."""
        if self._spare is None:
            self._spare = await self._spawn(RECORDER)

    def dismiss_spare(self) -> None:
        """Make the spare recorder exit."""
        if self._spare is not None:
            self._spare.close()
            self._spare = None

    async def start(self, role: str, subject: str) -> socket.socket:
        """Start a helper, wait until it is ready, and return the non-blocking socket that leads to it."""
        spare = None
        if role == RECORDER:
            spare, self._spare = self._spare, None
        with spare or await self._spawn(role) as sock:
            sock.sendall(f"{subject}\n".encode())
            async with asyncio.timeout(_START_TIMEOUT_S):
                await _receive_byte(sock, role)
            return sock.dup()

    async def _spawn(self, role: str) -> socket.socket:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        path, program = self._directory / f"{secrets.token_hex(4)}.help", Path(__file__).parent
        # Only a recorder's socket is handed to an NBD device.
        with selinux.create_listener() if role == RECORDER else socket.socket(socket.AF_UNIX) as listener:
            listener.setblocking(False)
            listener.bind(str(path))
            try:
                listener.listen(1)
                async with asyncio.timeout(_START_TIMEOUT_S):
                    arguments = (str(program), str(path), role, str(self.limit_s))
                    await self._run(sys.executable, *PYTHON_FLAGS, *arguments)
                    sock, _ = await asyncio.get_running_loop().sock_accept(listener)
                    return sock
            finally:
                path.unlink()

    @asynccontextmanager
    async def writes_held(self, array: str) -> AsyncIterator[None]:
        """Hold the writes to `array` during the block, for at most `limit_s`. The block may outlast that."""
        async with self.hold_lock:
            with await self.start(GUARD, array) as guard:
                try:
                    guard.send(TOGGLE)
                    async with asyncio.timeout(self.limit_s):
                        await _receive_byte(guard, GUARD)
                    yield
                finally:
                    guard.shutdown(socket.SHUT_WR)
                    async with asyncio.timeout(self.limit_s):
                        await asyncio.get_running_loop().sock_recv(guard, 1)
                        await self.release_writes(array)
                        MdControls(array).allow_clean()

    async def release_writes(self, array: str) -> None:
        """End a hold whose guard was killed."""
        md = MdControls(array)
        if md.are_writes_held():
            await self.run_blocking(md.release_writes)


async def _receive_byte(sock: socket.socket, role: str) -> None:
    if not await asyncio.get_running_loop().sock_recv(sock, 1):
        raise OSError(errno.EPIPE, f"the helper process {role} exited unexpectedly")
