"""Tests of the NFS kit on real kernels. A failover pauses clients, without stale handles, lost locks or lost
writes.
"""

from collections.abc import Iterator

import pytest

from tests.lab.disk import nothing
from tests.lab.guest import poll_until
from tests.lab.lab import DEFAULT_GUEST, VmLab
from tests.lab.nfs_chroot import ROOT
from tests.lab.nfs_client import (
    SHARE,
    TIMEOUT_S,
    VERSIONS,
    Writer,
    locked_file_name,
    mount,
    start_writer,
    try_lock,
    wait_unlocked,
)
from tests.lab.nfs_lab import CLIENT, DISK_MB, NFS, SERVERS, NfsLab
from tests.machines.machine import CommandFailedError

pytestmark = [pytest.mark.exhaustive, pytest.mark.cluster, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def nfs(built: None) -> Iterator[NfsLab]:
    """Provide the NFS lab with db-01 as the active server."""
    with VmLab((*SERVERS, CLIENT), DISK_MB, kind=DEFAULT_GUEST) as lab:
        nfs = NfsLab(lab)
        nfs.set_up()
        nfs.serve(SERVERS[0])
        yield nfs


@pytest.fixture(scope="module")
def writers(nfs: NfsLab) -> list[Writer]:
    """Provide one running writer per NFS version."""
    return [start_writer(nfs.client, version) for version in VERSIONS]


def listed(nfs: NfsLab, path: str) -> list[str]:
    """Return the entries of a directory, as the NFS client sees them."""
    return nfs.client.run("ls", path, timeout_s=TIMEOUT_S).split()


def check(nfs: NfsLab, server: str) -> str:
    """Return the reason why the NFS resource's quick check fails on the server, or "" if it passes."""
    complaint: str = nfs.call(server, "quick_check")[NFS]
    return complaint


def assert_locks_are_held(nfs: NfsLab, server: str) -> None:
    """Assert that the server holds each writer's lock, by trying to take it on the server's local
    filesystem.
    """
    for version in VERSIONS:
        file = f"{ROOT}{SHARE}/{locked_file_name(version)}"
        assert try_lock(nfs.lab.guests[server], file) == "refused", version


def break_and_recover(nfs: NfsLab, command: str) -> None:
    """Break the NFS server on db-01 with `command`, wait until the quick check fails, and recover the
    resource.
    """
    nfs.lab.guests["db-01"].run("chroot", ROOT, "sh", "-ec", command)
    poll_until(lambda: check(nfs, "db-01"), TIMEOUT_S, "it is noticed")
    nfs.call("db-01", "recover", tag=NFS)
    assert check(nfs, "db-01") == ""


def test_validate_passes_and_quick_check_detects_missing_server_or_exports(nfs: NfsLab) -> None:
    assert nfs.call("db-02", "validate")[NFS] == []
    assert check(nfs, "db-02") == "the NFS server is not running"
    assert check(nfs, "db-01") == ""
    break_and_recover(nfs, "exportfs -au")


def test_nfs_4_0_mount_is_refused(nfs: NfsLab) -> None:
    with pytest.raises(CommandFailedError, match="not supported"):
        mount(nfs.client, "4.0")


@pytest.mark.parametrize("daemon", ["nfsdcld", "rpc.mountd"])
def test_recover_restarts_killed_daemon_while_clients_write(
    nfs: NfsLab, writers: list[Writer], daemon: str
) -> None:
    break_and_recover(nfs, f"kill $(pidof {daemon})")
    for writer in writers:
        writer.wait_for_progress()


def test_switchover_preserves_file_handles_and_locks(nfs: NfsLab, writers: list[Writer]) -> None:
    before = [len(writer.times_s()) for writer in writers]
    top = mount(nfs.client, "4.2", "/")
    files = [locked_file_name(each) for each in sorted(VERSIONS)]
    assert listed(nfs, f"{top}{SHARE}") == files
    nfs.release("db-01")
    assert nfs.lab.guests["db-01"].read(f"{ROOT}/proc/fs/nfsd/threads") == "0\n"
    nfs.serve("db-02")
    for writer, number in zip(writers, before, strict=True):
        writer.wait_for_progress()
        print(f"NFS {writer.version}, switchover: {writer.longest_pause_s(number):.1f} s")
    assert_locks_are_held(nfs, "db-02")
    assert listed(nfs, f"{top}{SHARE}") == files
    other = nfs.lab.guests["db-01"]  # The former server now acts as a second client.
    point = mount(other, "4.2")
    assert try_lock(other, f"{point}/{locked_file_name('4.2')}") == "refused"
    other.run("umount", point)


def test_failover_after_power_cut_loses_no_lock_or_write(nfs: NfsLab, writers: list[Writer]) -> None:
    for writer in writers:
        writer.wait_for_progress()
    before = [len(writer.times_s()) for writer in writers]
    nfs.lab.power_cut("db-02", nothing)
    nfs.serve("db-01")
    for writer, number in zip(writers, before, strict=True):
        writer.wait_for_progress()
        print(f"NFS {writer.version}, power cut: {writer.longest_pause_s(number):.1f} s")
    assert_locks_are_held(nfs, "db-01")
    for writer in writers:
        writer.stop()
        file, server = f"{ROOT}{SHARE}/{locked_file_name(writer.version)}", nfs.lab.guests["db-01"]
        assert server.read(file).startswith(writer.expected_contents())
        wait_unlocked(server, file)  # Proves that the writer was the holder of the lock.
