"""Tests that User-Mode Linux guests are isolated from the host, even if their kernel fails."""

import ctypes
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab import debian, image
from tests.lab.guest import GuestPanicError
from tests.lab.lab import VmLab
from tests.lab.uml import USER, UmlGuest
from tests.machines.machine import PROJECT, processes, wait_until

pytestmark = pytest.mark.cluster

# The minimum set of files with which a guest can run a shell that forks forever.
SHELL = ("/bin/sh", "/lib64/ld-linux-x86-64.so.2", "/lib/x86_64-linux-gnu/libc.so.6")
INIT = """#!/bin/sh
echo it runs{more}
while :; do (:); done
"""


@pytest.fixture
def guest(built: None, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[UmlGuest]:
    """Provide a minimal guest that only forks. The fixture's parameter is extra text that it prints at
    boot.
    """
    if why := debian.unsupported_reason():
        pytest.skip(why)
    tree, root = tmp_path / "tree", tmp_path / "root.img"
    for file in SHELL:
        copy = tree / file[1:]
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
    init = tree / "sbin/init"
    init.parent.mkdir()
    init.write_text(INIT.format(more=getattr(request, "param", "")))
    init.chmod(0o755)
    subprocess.run(["mke2fs", "-q", "-t", "ext4", "-d", str(tree), str(root), "16M"], check=True)
    with VmLab(("db-01",), root=root) as lab:
        guest = lab.guests["db-01"]
        guest.boot(())
        wait_until(lambda: "it runs" in guest.console.read_text(), 60, "it starts programs")
        yield guest


@pytest.fixture
def inside(guest: UmlGuest) -> Iterator[Path]:
    """Provide the guest's PID namespace, and hold it open so that a new namespace cannot reuse its inode
    number.
    """
    link = Path(f"/proc/{guest.kernel_pid}/ns/pid")
    with link.open("rb"):
        yield link.readlink()


def privileges(pid: int) -> tuple[set[str], set[str]]:
    """Return the user and group ids of a host process, and its permitted, effective and bounding capability
    sets.
    """
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    words = {key: set(values.split()) for key, values in (line.split(":", 1) for line in lines)}
    return words["Uid"] | words["Gid"], words["CapPrm"] | words["CapEff"] | words["CapBnd"]


def test_guest_processes_are_unprivileged_and_exit_with_guest_kernel(guest: UmlGuest, inside: Path) -> None:
    guest.freeze()
    status = Path(f"/proc/{guest.kernel_pid}/status")
    wait_until(lambda: "(stopped)" in status.read_text(), 20, "it stands still: no program of it ends")
    found = processes(inside)
    assert len(found) > 1, "the kernel and its programs"
    assert [privileges(each) for each in found] == [({str(USER)}, {f"{0:016x}"})] * len(found)
    guest.thaw()
    os.kill(guest.kernel_pid, signal.SIGKILL)
    wait_until(lambda: not guest.on, 20, "it is off")
    assert processes(inside) == []


@pytest.mark.parametrize("guest", [", reboot: Power down"], indirect=True)
def test_kernel_that_keeps_running_after_shutdown_message_is_killed(guest: UmlGuest, inside: Path) -> None:
    wait_until(lambda: not guest.on, 20, "it is off")
    assert processes(inside) == []


def test_panic_during_boot_fails_with_the_message_of_the_kernel(built: None) -> None:
    with VmLab(("db-01",), kind=UmlGuest) as lab:
        lab.guests["db-01"].kernel_options = ("rdinit=/missing",)
        with pytest.raises(GuestPanicError, match="No working init found"):
            lab.start()


def test_panic_fails_the_command_and_does_not_count_as_a_reset(built: None) -> None:
    with VmLab(("db-01",), kind=UmlGuest) as lab:
        lab.start()
        guest = lab.guests["db-01"]
        with pytest.raises(GuestPanicError, match="sysrq triggered crash"):
            guest.shell("echo c >/proc/sysrq-trigger")
        with pytest.raises(GuestPanicError):
            wait_until(lambda: not guest.on, 20, "it is off")


def test_preload_sets_extended_registers_from_a_short_buffer(built: None) -> None:
    """The kernel's buffer is too short only with AMX, but a shorter one is too short on any processor."""
    attach, get_registers, set_registers, extended_state = 16, 0x4204, 0x4205, ctypes.c_long(0x202)
    libc, preload = ctypes.CDLL(None), ctypes.CDLL(str(image.UML_PRELOAD))
    state = ctypes.create_string_buffer(576)  # The registers of SSE, and the header.
    vector = (ctypes.c_size_t * 2)(ctypes.addressof(state), len(state))
    with subprocess.Popen(["sleep", "60"]) as child:
        try:
            assert libc.ptrace(attach, child.pid, None, None) == 0
            os.waitpid(child.pid, 0)
            assert preload.ptrace(get_registers, child.pid, extended_state, vector) == 0
            assert libc.ptrace(set_registers, child.pid, extended_state, vector) == -1
            assert preload.ptrace(set_registers, child.pid, extended_state, vector) == 0
        finally:
            child.kill()


def test_kernel_has_interrupt_workaround_preloaded(guest: UmlGuest) -> None:
    """A failed preload causes only a warning, but would make other tests hang occasionally."""
    assert "/preload\n" in Path(f"/proc/{guest.kernel_pid}/maps").read_text()


def test_guest_can_read_but_not_write_shared_host_directories(built: None) -> None:
    with VmLab(("db-01",), kind=UmlGuest) as lab:
        lab.start()
        guest = lab.guests["db-01"]
        assert "Invariants" in guest.read(str(PROJECT / "tests/lab/guest.py"))
        mounts = [
            line.split() for line in Path(f"/proc/{guest.kernel_pid}/mountinfo").read_text().splitlines()
        ]
        writable = {place for _, _, _, _, place, options, *_ in mounts if "rw" in options.split(",")}
        # Two tmpfs mounts, and the sockets of the guest's disks.
        assert writable == {"/", "/tmp", "/data", "/state"}
        assert privileges(guest.kernel_pid) == ({str(USER)}, {f"{0:016x}"})
