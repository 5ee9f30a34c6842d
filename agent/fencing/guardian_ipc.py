"""The agent's interface to a guardian process: the shared deadline file, its lock, and the wake-up FIFO.

The guardian is a separate process that self-fences the node if the agent hangs or dies (`guardian.py`).

Invariants:
- Only the guardian holds the lock on its shared file. The lock is taken before the guardian starts, is
  inherited with the open file, and is released when the guardian exits. If the lock can be taken, the
  guardian is dead.
"""

import asyncio
import errno
import fcntl
import os
import secrets
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from agent.fencing import guardian
from agent.system import syscalls
from agent.system.processes.child import Child
from agent.system.processes.spawner import Lane, spawn

PROGRAM = Path(guardian.__file__)
START_TIMEOUT_S = 5.0  # How long a new guardian may take to become ready.
_SHARED_FILE_SUFFIX = ".guardian"
_MAX_OUTPUT_BYTES = 4_096  # Limits the guardian's readiness message or startup error.


@dataclass(frozen=True)
class GuardianLink:
    """The agent's open handles to one guardian process, which was alive when it was found or launched."""

    path: Path
    memory: int  # The descriptor of the shared file.
    fifo: int  # The descriptor of the FIFO's write end.

    @classmethod
    def open(cls, path: Path) -> GuardianLink:
        """Open a guardian's shared file at `path` and its FIFO. Raise OSError if either cannot be opened."""
        memory = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            return cls(path, memory, os.open(_fifo_path(path), os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC))
        except OSError:
            os.close(memory)
            raise

    def read(self) -> int:
        """Return the deadline value in the shared file, or 0 if the file has been emptied."""
        return int.from_bytes(os.pread(self.memory, guardian.FIELD_BYTES, 0), "little")

    def write(self, deadline: int) -> None:
        """Write the self-fence deadline (milliseconds of CLOCK_BOOTTIME), `DISARMED` or `RETIRE` to the
        shared file.
        """
        os.pwrite(self.memory, deadline.to_bytes(guardian.FIELD_BYTES, "little"), 0)

    def wake(self) -> None:
        """Wake the guardian so that it rereads the deadline immediately."""
        # The FIFO is full of wake-ups, or the guardian has exited.
        with suppress(BlockingIOError, BrokenPipeError):
            os.write(self.fifo, b"!")

    def retire(self) -> None:
        """Order the guardian to exit."""
        self.write(guardian.RETIRE)
        self.wake()

    def settings(self) -> bytes:
        """Return the encoded settings with which the guardian was launched."""
        return os.pread(self.memory, os.fstat(self.memory).st_size, guardian.SETTINGS_OFFSET)

    def open_pidfd(self) -> int | None:
        """Return a pidfd for the guardian, which the caller must close, or None if it has exited or is not
        ready.
        """
        pid = int.from_bytes(os.pread(self.memory, guardian.FIELD_BYTES, guardian.FIELD_BYTES), "little")
        try:
            pidfd = syscalls.pidfd_open(pid)
        except OSError, OverflowError:
            return None
        if _is_locked(self.memory):
            return pidfd
        os.close(pidfd)  # The guardian has exited, and another process has reused its PID.
        return None

    def close(self) -> None:
        """Close the agent's descriptors. The guardian keeps running."""
        os.close(self.memory)
        os.close(self.fifo)

    def remove(self) -> None:
        """Delete the shared file and the FIFO of a guardian that has exited."""
        _remove(self.path)


def find(directory: Path) -> Iterator[GuardianLink]:
    """Yield a link to each running guardian in `directory`, and delete the files of dead guardians.

    Raise OSError on a filesystem error.
    """
    for path in sorted(directory.glob(f"*{_SHARED_FILE_SUFFIX}")):
        try:
            link = GuardianLink.open(path)
        except OSError as error:
            if error.errno == errno.ENXIO:  # The FIFO has no reader, so the guardian has exited.
                _remove(path)
            continue
        if _is_locked(link.memory):
            yield link
        else:
            link.close()
            _remove(path)


async def launch(directory: Path, settings: bytes, deadline: int) -> tuple[GuardianLink, str]:
    """Start a guardian with the encoded `settings` and the initial `deadline`, and wait until it is ready.

    Return the link and a description of the process protections that the guardian could not apply. Raise
    OSError on failure. If the guardian does not become ready in time, the error is a ChildProcessError with
    its output.
    """
    link, reader, process = await _start(
        directory / f"{secrets.token_hex(4)}{_SHARED_FILE_SUFFIX}", settings, deadline
    )
    try:
        return link, await _until_ready(reader)
    except BaseException:  # Make sure that a guardian that becomes ready too late exits.
        link.retire()
        link.close()
        os.kill(process.pid, signal.SIGKILL)
        raise
    finally:
        os.close(reader)
        # The launched process has normally exited already, because the guardian is its forked child.
        process.abandon()


async def _start(path: Path, settings: bytes, deadline: int) -> tuple[GuardianLink, int, Child]:
    """Create a guardian's files and start its process. Return the link, its output pipe and the process."""
    content = deadline.to_bytes(guardian.FIELD_BYTES, "little") + bytes(guardian.FIELD_BYTES) + settings
    with ExitStack() as inherited, ExitStack() as undo:
        undo.callback(_remove, path)
        memory = _close_after_launch(
            inherited, os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        )
        fcntl.flock(memory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.pwrite(memory, content, 0)
        os.mkfifo(_fifo_path(path), 0o600)
        fifo_reader = _close_after_launch(
            inherited, os.open(_fifo_path(path), os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        )
        link = GuardianLink.open(path)
        undo.callback(link.close)
        reader, writer = os.pipe2(os.O_CLOEXEC)
        undo.callback(os.close, reader)
        _close_after_launch(inherited, writer)
        files = (fifo_reader, writer, writer, memory)
        argv = (sys.executable, "-I", "-S", str(PROGRAM), str(files.index(memory)))
        undo.callback(link.retire)
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                process = await spawn(Lane.GUARDIAN, lambda execute: execute(argv, {}, files), Child.discard)
        except TimeoutError:
            raise ChildProcessError(_describe_timeout()) from None
        undo.pop_all()  # The caller now owns these resources.
    return link, reader, process


async def _until_ready(reader: int) -> str:
    """Read a new guardian's output until end-of-file or the timeout, and return the text after its ready
    line.

    Raise ChildProcessError with the output if the guardian did not report that it is ready.
    """
    loop = asyncio.get_running_loop()
    eof: asyncio.Future[None] = loop.create_future()
    output = b""

    def read() -> None:
        nonlocal output
        output += (more := os.read(reader, _MAX_OUTPUT_BYTES))
        if not more and not eof.done():
            eof.set_result(None)

    loop.add_reader(reader, read)
    try:
        await asyncio.wait([eof], timeout=START_TIMEOUT_S)
    finally:
        loop.remove_reader(reader)
    first, _, rest = output.decode(errors="replace").partition("\n")
    if first != guardian.READY:
        raise ChildProcessError((first + rest)[-_MAX_OUTPUT_BYTES:] or _describe_timeout())
    return rest


def _describe_timeout() -> str:
    return f"the guardian process did not become ready within {START_TIMEOUT_S:g} s"


def _close_after_launch(inherited: ExitStack, file: int) -> int:
    """Schedule the closing of the agent's copy of a descriptor that the guardian inherits, and return it."""
    inherited.callback(os.close, file)
    return file


def _is_locked(memory: int) -> bool:
    """Return whether another process holds the lock on the guardian's shared file."""
    try:
        fcntl.flock(memory, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    fcntl.flock(memory, fcntl.LOCK_UN)
    return False


def _fifo_path(path: Path) -> Path:
    return path.with_suffix(".poke")


def _remove(path: Path) -> None:
    path.unlink(missing_ok=True)
    _fifo_path(path).unlink(missing_ok=True)
