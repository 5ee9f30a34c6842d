"""Tests of an NFS server on a mirror, with agents. A switchover or a server failure only pauses the clients.

The clients must see no stale file handle, no lost lock and no lost write.
"""

from collections.abc import Iterator

import pytest

from tests.lab.disk import some
from tests.lab.fileserver import FileServers
from tests.lab.mirrored_cluster import OTHER, WAIT_TIMEOUT_S
from tests.lab.nfs_client import VERSIONS, Writer, locked_file_name, start_writer, try_lock, wait_unlocked
from tests.support.logs import LOGS

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(1_500)]


@pytest.fixture(scope="module")
def servers(built: None, request: pytest.FixtureRequest) -> Iterator[FileServers]:
    """Provide the NFS cluster in service with both replicas in sync. Each test must leave it in that
    state.
    """
    with FileServers() as servers:
        request.node.stash[LOGS] = servers.log_tails
        servers.set_up()
        yield servers


@pytest.fixture(scope="module")
def writers(servers: FileServers) -> list[Writer]:
    """Provide one running writer per NFS version, each of which holds a file lock."""
    return [start_writer(servers.client, version) for version in VERSIONS]


def assert_writers_continue(
    servers: FileServers, writers: list[Writer], before: list[int], label: str
) -> None:
    """Assert that all writers make progress and that the owner still holds their locks. Print each pause."""
    for writer, number in zip(writers, before, strict=True):
        writer.wait_for_progress()
        print(f"NFS {writer.version}, {label}: {writer.longest_pause_s(number):.1f} s")
    owner = servers.current_owner()
    for version in VERSIONS:
        file = servers.exported_path(locked_file_name(version))
        assert try_lock(servers.machines[owner], file) == "refused", version


def test_nfs_clients_keep_locks_and_continue_after_switchover(
    servers: FileServers, writers: list[Writer]
) -> None:
    owner = servers.current_owner()
    before = [len(writer.times_s()) for writer in writers]
    servers.switch_over(OTHER[owner])
    assert servers.removed(owner) == [*reversed(servers.order)]
    assert servers.restored(OTHER[owner]) == [*servers.order]
    assert_writers_continue(servers, writers, before, "switchover")
    servers.wait_in_sync(OTHER[owner])


def test_nfs_clients_keep_locks_and_continue_after_power_cut(
    servers: FileServers, writers: list[Writer]
) -> None:
    owner = servers.current_owner()
    before = [len(writer.times_s()) for writer in writers]
    servers.power_cut(owner, some(seed=1))
    servers.wait_in_service(OTHER[owner], WAIT_TIMEOUT_S)
    assert_writers_continue(servers, writers, before, "power cut")
    servers.start(owner)
    servers.wait_in_sync(OTHER[owner])


def test_isolated_server_self_fences_and_nfs_clients_continue(
    servers: FileServers, writers: list[Writer]
) -> None:
    owner = servers.current_owner()
    machine = servers.machines[owner]
    before = [len(writer.times_s()) for writer in writers]
    servers.network.cut(owner)
    servers.wait_in_service(OTHER[owner], WAIT_TIMEOUT_S)
    assert_writers_continue(servers, writers, before, "cut off")
    assert not machine.on, "it lost its authority: it had to be harmless before the other one began"
    servers.network.heal(owner)
    servers.start(owner)
    servers.wait_in_sync(OTHER[owner])


def test_all_writes_survive_failovers_and_replicas_are_identical(
    servers: FileServers, writers: list[Writer]
) -> None:
    """This test must run last, because it powers off the servers."""
    owner = servers.current_owner()
    server = servers.machines[owner]
    for writer in writers:
        writer.stop()
        file = servers.exported_path(locked_file_name(writer.version))
        assert server.read(file).startswith(writer.expected_contents())
        wait_unlocked(server, file)  # Proves that the writer was the holder of the lock.
        print(f"NFS {writer.version}: {len(writer.times_s())} writes")
    servers.shut_down(owner)
    assert servers.differing_chunks() == []
    assert servers.filesystem_errors() == ""
