"""Restores a scheduled backup of PostgreSQL after one disaster after another, as the manual describes."""

from collections.abc import Iterator

import pytest

from agent.backups.manifest import MANIFEST
from agent.backups.retention import HOLD
from tests.lab.backed_up_cluster import ROOT, BackedUpCluster
from tests.lab.disk import some
from tests.lab.mirrored_cluster import OTHER, TAG, WAIT_TIMEOUT_S
from tests.lab.test_mirror_incidents import halt_resync_at, start_full_resync
from tests.lab.test_restore import FILES, Scene, pause, undo_id
from tests.machines.reference import HIERARCHY, NODES
from tests.support.logs import LOGS

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(3_600)]

FIRST, SECOND = NODES
SCHEDULE = f"hierarchy.{HIERARCHY}.backup"


@pytest.fixture(scope="module")
def scene(built: None, request: pytest.FixtureRequest) -> Iterator[Scene]:
    with BackedUpCluster() as cluster:
        request.node.stash[LOGS] = cluster.log_tails
        cluster.set_up()
        cluster.machines[FIRST].shell(f"echo old | tee {' '.join(FILES)}; sync -f {ROOT}")
        cluster.query(FIRST, "INSERT INTO kept VALUES (1), (2), (3)")
        cluster.configure({SCHEDULE: {"every": "744h"}})
        for node in NODES:
            assert (reloaded := cluster.api(node).reload_config()).accepted, reloaded.text
        cluster.serve_until(lambda: "backup_timestamp_seconds{" in cluster.api(FIRST).metrics())
        (backup,) = cluster.images
        assert "user postgres" in cluster.machines[FIRST].read(f"{ROOT}/{MANIFEST}")
        yield Scene(cluster, backup, {1, 2, 3}, 3)


def stop(cluster: BackedUpCluster, node: str) -> None:
    assert (response := cluster.api(node).take_out_of_service(HIERARCHY)).accepted, response.text
    cluster.wait_until(lambda: cluster.hierarchy(node).owner is None, WAIT_TIMEOUT_S, "it has stopped")


def restore_to_empty_mirror(scene: Scene, first: str, *options: str) -> None:
    """Follow the remedy for blank disks in docs/how-to/troubleshooting.md."""
    cluster = scene.cluster
    # The directory that the bind mount needs does not exist yet, so the start fails.
    cluster.finish(cluster.spawn(first, "create", TAG, first, "--mkfs", cluster.filesystem), 1)
    stop(cluster, first)
    node = cluster.mirror(first).in_sync[0]  # The other node may have tried the start too.
    cluster.restore(node, "--yes", *options)
    assert scene.version(node) == "old"


def test_destroyed_filesystem_is_replaced_although_the_owner_dies_before_mkfs(scene: Scene) -> None:
    cluster, api = scene.cluster, scene.cluster.api(FIRST)
    assert api.stop_alone("fs-dir1", above=True).accepted
    guest = cluster.machines[FIRST]
    cluster.wait_until(
        lambda: f" {ROOT} " not in guest.read("/proc/mounts"), WAIT_TIMEOUT_S, "it is unmounted"
    )
    guest.shell("dd if=/dev/zero of=/dev/md/dir1 bs=1M count=1 conv=fsync")
    stop(cluster, FIRST)
    assert "add --new-filesystem" in cluster.restore(FIRST, "--yes", code=1)

    print(pause(scene, FIRST, ("create", 1), "--new-filesystem").output)
    (undo,) = set(cluster.images) - {scene.backup}
    cluster.wait_in_sync(FIRST)
    cluster.power_cut(FIRST, some(1))

    def is_blocked() -> bool:
        states = {item.tag: item.nodes[SECOND] for item in cluster.hierarchy(SECOND).resources}
        return "is replacing the filesystem" in states["fs-dir1"].why

    cluster.wait_until(is_blocked, WAIT_TIMEOUT_S, "the record blocks the new owner")
    assert undo_id(cluster.restore(SECOND, "--yes")) == undo
    assert scene.version(SECOND) == "old"
    assert HOLD not in cluster.snapshot_tags(scene.backup)
    assert cluster.status(SECOND).operations == []
    assert [scene.backup in event.text for event in cluster.events(SECOND, "data-restored")] == [True]


def test_backup_is_restored_while_the_standby_is_down(scene: Scene) -> None:
    cluster = scene.cluster
    node = cluster.current_owner()
    if cluster.machines[OTHER[node]].on:
        cluster.power_off(OTHER[node])
    scene.age(node)
    cluster.restore(node, "--yes")
    assert scene.version(node) == "old"


def test_backup_is_restored_after_the_source_disk_was_lost_during_a_resync(scene: Scene) -> None:
    cluster = scene.cluster
    source = cluster.current_owner()
    target = OTHER[source]
    cluster.wait_in_sync(source)
    cluster.wait_equalized(source)
    halt_resync_at(cluster, source, 5)
    start_full_resync(cluster, source, target, 4)
    cluster.power_off(source)
    disk = cluster.machines[source].data
    disk.replace(disk.image.stat().st_size)
    cluster.start(source)
    cluster.wait_connected(source)
    cluster.wait_until(
        lambda: {item.holds for item in cluster.mirror(source).nodes.values()} == {"blank", "partial"},
        60,
        "no replica is complete",
    )
    restore_to_empty_mirror(scene, source)


def test_backup_is_restored_after_both_nodes_and_their_volumes_are_gone(scene: Scene) -> None:
    scene.cluster.replace_nodes()
    scene.cluster.start()
    scene.cluster.wait_connected(FIRST)
    restore_to_empty_mirror(scene, FIRST, "--backup", scene.backup)
