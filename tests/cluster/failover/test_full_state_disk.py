"""Tests a node whose state directory is on a full disk."""

import pytest

from tests.cluster.cluster import SCRIPT, TIMEOUT_S, Cluster, now_ms
from tests.machines.lab import EXAMPLE

pytestmark = pytest.mark.cluster

SECOND = "second"
TWO_HIERARCHIES = {
    f"hierarchy.{SECOND}.nodes": ["db-01", "db-02"],
    f"hierarchy.{SECOND}.resource.thing.kit": "generic",
    f"hierarchy.{SECOND}.resource.thing.id": "thing",
    f"hierarchy.{SECOND}.resource.thing.restore": SCRIPT,
    f"hierarchy.{SECOND}.resource.thing.remove": SCRIPT,
    f"hierarchy.{SECOND}.resource.thing.info": str(EXAMPLE / "scripts"),
}
STATE = "/mnt/disk/state"


@pytest.mark.parametrize("dark", [TWO_HIERARCHIES], indirect=True)
def test_full_state_disk_keeps_services_running_but_blocks_takeover(
    dark: Cluster,
) -> None:
    for node in dark.nodes:
        for action in ("restore", "remove"):
            dark.inject_fault(node, "thing", action, "exit 0")
        dark.boot(node)
        dark.machines[node].run("mount", "-t", "tmpfs", "-o", "size=16M", "tmpfs", STATE)
        dark.agents[node].start()
    dark.begin_on("db-01")
    dark.begin_on("db-01", SECOND)
    dark.wait_settled("db-01")
    dark.wait_until(
        lambda: dark.hierarchy("db-01", SECOND).nodes["db-02"].eligible, TIMEOUT_S, "db-02 is fit"
    )

    machine, mark = dark.machines["db-01"], now_ms()
    machine.run("dd", "if=/dev/zero", f"of={STATE}/filler", "bs=4k", check=False)
    dark.kage("db-01", "in-service", SECOND, "--node", "db-02")
    alarm = dark.wait_for_event(mark, "db-01", "store-failed")
    assert alarm.severity == "alarm"
    assert f"{STATE}/state.db" in alarm.text
    dark.wait_checked("db-01")
    assert dark.in_service("db-01"), "what runs goes on"
    assert dark.in_service("db-02", SECOND), "what was moved away is there"
    dark.wait_until(
        lambda: not dark.hierarchy("db-02", SECOND).nodes["db-01"].eligible,
        TIMEOUT_S,
        "db-02 has heard of it",
    )
    refused = dark.api("db-02").bring_in_service(SECOND, "db-01")
    assert not refused.accepted
    assert "the node cannot write its state" in refused.text

    machine.run("rm", f"{STATE}/filler")
    dark.wait_for_event(mark, "db-01", "store-mended")
    dark.wait_until(
        lambda: dark.hierarchy("db-02", SECOND).nodes["db-01"].eligible, TIMEOUT_S, "db-01 is eligible again"
    )
    dark.kage("db-02", "in-service", SECOND, "--node", "db-01")
    assert dark.in_service("db-01", SECOND)
