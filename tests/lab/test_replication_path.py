"""Test that `kage config apply` changes a mirror's comm path while the service keeps running."""

import pytest

from tests.lab.lab import STABLE_GUEST
from tests.lab.mirrored_cluster import TAG, WAIT_TIMEOUT_S, MirroredCluster
from tests.machines.machine import CommandFailedError
from tests.machines.reference import NODES, RESOURCE
from tests.machines.settings import Settings, overlay
from tests.support.logs import LOGS

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(900)]

SOURCE, TARGET = NODES
TARGET_ADDRESSES = {"eni-0": "10.0.6.4", "eni-1": "10.0.14.4"}
# On a busy host the example's checks time out, and the recovery would look like a restart by the change.
SLOW_CHECKS: Settings = {
    f"{RESOURCE}.{tag}.timeouts.quick_check": "120s" for tag in ("cyde_5_0", "cyss_cbgrn")
}


def apply_comm_path(cluster: MirroredCluster, name: str) -> None:
    text = overlay(cluster.api(SOURCE).config().text, {f"{RESOURCE}.{TAG}.comm_path": name})
    cluster.machines[SOURCE].write("/run/new.toml", text, 0o644)
    cluster.kage_text(SOURCE, "config", "apply", "/run/new.toml", timeout_s=WAIT_TIMEOUT_S)


def wait_replicating_over(cluster: MirroredCluster, name: str) -> None:
    def replicates() -> bool:
        leg = cluster.mirror(SOURCE).leg(TARGET)
        return leg is not None and (leg.state, leg.address) == ("in-sync", TARGET_ADDRESSES[name])

    cluster.wait_until(replicates, WAIT_TIMEOUT_S, f"the mirror replicates over {name}")


@pytest.mark.usefixtures("built")
def test_new_comm_path_restarts_nothing_and_is_used_without_a_command(
    request: pytest.FixtureRequest,
) -> None:
    with MirroredCluster(SLOW_CHECKS, kind=STABLE_GUEST) as cluster:
        request.node.stash[LOGS] = cluster.log_tails
        cluster.set_up()
        wait_replicating_over(cluster, "eni-0")
        actions = cluster.events(SOURCE, "action-finished")

        with pytest.raises(CommandFailedError, match=r'new.toml:\d+: .*unknown comm path "eni-2"'):
            apply_comm_path(cluster, "eni-2")
        apply_comm_path(cluster, "eni-1")
        assert all('comm_path = "eni-1"' in cluster.api(node).config().text for node in NODES)
        wait_replicating_over(cluster, "eni-1")
        assert cluster.in_service(SOURCE)
        assert cluster.events(SOURCE, "action-finished") == actions
