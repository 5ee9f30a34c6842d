"""Test of disks that read as random bytes, as new encrypted EBS volumes do, with real agents and `kage`."""

import random

import pytest

from tests.lab.disk import everything
from tests.lab.lab import DEFAULT_GUEST
from tests.lab.mirrored_cluster import TAG, WAIT_TIMEOUT_S, MirroredCluster
from tests.machines.machine import CommandFailedError
from tests.machines.reference import NODES
from tests.support.logs import LOGS

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(900)]

FIRST, SECOND = NODES


def randomise(cluster: MirroredCluster, node: str, seed: int) -> bytes:
    """Fill the disk of a node that is off with random bytes, and return them."""
    content = random.Random(seed).randbytes(cluster.disk_bytes(node))
    cluster.machines[node].data.image.write_bytes(content)
    return content


def wait_unrecognised(cluster: MirroredCluster, node: str) -> None:
    """Wait until the first node's status advises to wipe the disk of `node`."""

    def advised() -> bool:
        return any(f"kage mirror wipe {TAG} {node}" in text for text in cluster.mirror(FIRST).remarks)

    cluster.wait_until(advised, WAIT_TIMEOUT_S, f"the disk of {node} is reported")


@pytest.mark.usefixtures("built")
def test_random_disks_are_used_only_after_confirmation(request: pytest.FixtureRequest) -> None:
    with MirroredCluster(kind=DEFAULT_GUEST) as cluster:
        request.node.stash[LOGS] = cluster.log_tails
        contents = {node: randomise(cluster, node, seed) for seed, node in enumerate(NODES)}
        cluster.start()
        for node in NODES:
            wait_unrecognised(cluster, node)
        create = ("mirror", "create", TAG, FIRST, "--mkfs", "ext4")
        with pytest.raises(CommandFailedError, match="add --erase-unrecognised db-01,db-02"):
            cluster.kage_text(FIRST, *create)
        assert all(cluster.machines[node].data.image.read_bytes() == contents[node] for node in NODES)

        cluster.kage_text(FIRST, *create, "--erase-unrecognised", "db-01,db-02", timeout_s=WAIT_TIMEOUT_S)
        cluster.wait_in_sync(FIRST)

        cluster.power_cut(SECOND, everything)
        replacement = randomise(cluster, SECOND, seed=7)
        cluster.start(SECOND)
        wait_unrecognised(cluster, SECOND)
        cluster.wait_until(
            lambda: cluster.hierarchy(FIRST).in_sync == [FIRST], WAIT_TIMEOUT_S, "it is dropped"
        )
        status = cluster.kage_text(FIRST, "mirror", "status")
        print(status)
        assert "which may be a new encrypted volume" in status
        assert cluster.machines[SECOND].data.image.read_bytes() == replacement

        cluster.kage_text(FIRST, "mirror", "wipe", TAG, SECOND, "--lose-copy-of", SECOND)
        cluster.wait_in_sync(FIRST)
        cluster.shut_down(FIRST)
        assert cluster.differing_chunks() == []
