"""Tests the system call wrappers, both with Python's own wrappers and without them, as on conda-forge."""

import errno
import os
import signal
import subprocess
from pathlib import Path

import pytest

from agent.system import syscalls

OPTIONAL = ((os, "pidfd_open"), (os, "memfd_create"), (os, "RWF_NOWAIT"), (signal, "pidfd_send_signal"))


@pytest.fixture(autouse=True, params=["as built", "without wrappers"])
def python_build(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "without wrappers":
        for module, name in OPTIONAL:
            monkeypatch.delattr(module, name, raising=False)


def test_pidfd_signals_a_process_until_it_is_reaped() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        pidfd = syscalls.pidfd_open(process.pid)
        try:
            assert not os.get_inheritable(pidfd)
            syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
            assert process.wait(60) == -signal.SIGKILL
            with pytest.raises(ProcessLookupError):
                syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
        finally:
            os.close(pidfd)


def test_pidfd_open_of_missing_process_raises_process_lookup_error() -> None:
    with pytest.raises(ProcessLookupError):
        syscalls.pidfd_open(2**22 + 1)  # This is above the kernel's limit for PIDs.


def test_memfd_has_its_name_and_is_not_inherited() -> None:
    with os.fdopen(syscalls.memfd_create("näme"), "w+b") as file:
        assert str(Path(f"/proc/self/fd/{file.fileno()}").readlink()) == "/memfd:näme (deleted)"
        assert not os.get_inheritable(file.fileno())


def test_read_cached_returns_the_start_of_a_cached_file() -> None:
    with Path(__file__).open("rb") as file:
        text = file.read()
        try:
            result: bytes | int | None = syscalls.read_cached(file.fileno(), 16)
        except OSError as error:
            result = error.errno
    assert result in (text[:16], errno.EOPNOTSUPP)  # Some filesystems do not support RWF_NOWAIT.


def test_read_cached_raises_the_error_of_the_system_call() -> None:
    with pytest.raises(OSError, match="Bad file descriptor"):
        syscalls.read_cached(-1, 16)
