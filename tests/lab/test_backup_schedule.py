"""Real agents take a scheduled backup of a real mirror, and the standby tests it."""

import pytest

from agent.backups.retention import SCHEDULED, TESTED
from tests.lab.backed_up_cluster import DATA, BackedUpCluster
from tests.machines.reference import HIERARCHY, NODES
from tests.support.logs import LOGS

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(1_800)]


@pytest.mark.usefixtures("built")
def test_owner_takes_a_backup_and_the_standby_tests_it(request: pytest.FixtureRequest) -> None:
    def schedule(**keys: str) -> None:
        cluster.configure({f"hierarchy.{HIERARCHY}.backup": keys})
        for node in NODES:
            assert (reloaded := cluster.api(node).reload_config()).accepted, reloaded.text

    with BackedUpCluster() as cluster:
        request.node.stash[LOGS] = cluster.log_tails
        cluster.set_up()
        schedule(every="744h")
        cluster.serve_until(lambda: "backup_timestamp_seconds{" in cluster.api(NODES[0]).metrics())
        (backup,) = cluster.images
        assert SCHEDULED in cluster.snapshot_tags(backup)
        schedule(every="744h", test_every="744h", test_command=f"test -e {DATA}/PG_VERSION")
        cluster.serve_until(lambda: TESTED in cluster.snapshot_tags(backup))
        assert cluster.snapshot_tags(backup)[TESTED].endswith(" passed")
        cluster.serve_until(lambda: not cluster.temporary_volumes())
        assert list(cluster.images) == [backup]
        kinds = [found.kind for node in NODES for found in cluster.api(node).status().conditions]
        assert "backup-missing" not in kinds
