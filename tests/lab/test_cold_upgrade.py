"""Tests that the current agents start on the disks and the state that each release has written."""

import json
from typing import Any

import pytest

from tests.lab.lab import STABLE_GUEST
from tests.lab.mirrored_cluster import RESYNC_LIMIT, TAG, WAIT_TIMEOUT_S, MirroredCluster
from tests.machines.machine import CommandFailedError
from tests.machines.reference import HIERARCHY, KAGE, NO_NFS, NODES, RESOURCE, RUNTIME, environment
from tests.machines.settings import overlay
from tests.released.checkout import RELEASED, VERSIONS, checkout, release_environment
from tests.support.logs import LOGS

pytestmark = [
    pytest.mark.long,
    pytest.mark.cluster,
    pytest.mark.timeout(1_500),
    pytest.mark.usefixtures("built"),
]

OWNER, STANDBY = NODES
NBDKIT_RELEASES = RELEASED[:2]  # Their services must stop, and their hosts must reboot.
SOCKET = f"{RUNTIME}/agent.sock"
LIST_MEMBERS = "stat --format '%i %n' /sys/block/md*/md/dev-*"  # This changes if a leg is attached again.


class ReleasedCluster(MirroredCluster):
    """The cluster of a release's own example, whose mirror has that release's encryption and bitmap."""

    def __init__(self, release: str) -> None:
        self._release = release
        mirror = {"kit": "mirror", "disk": "/dev/vda", "name": "dir1", "resync_limit": RESYNC_LIMIT}
        super().__init__({f"{RESOURCE}.{TAG}": mirror}, kind=STABLE_GUEST)

    def _base_config(self) -> str:
        example = checkout(self._release) / "examples/garoon/cluster.toml"
        tables = {f"{RESOURCE}.route-vip.route_tables": self.world.route_tables}
        return overlay(example.read_text(), tables, NO_NFS)

    def run_released_command(self, *arguments: str) -> None:
        """Run the release's `kage` on the owner."""
        env = environment(OWNER) | release_environment(self._release)
        self.machines[OWNER].run(KAGE, "--socket", SOCKET, *arguments, env=env, timeout_s=WAIT_TIMEOUT_S)

    def wait_for_status(self, description: str, **expected: Any) -> None:
        """Wait for fields of the hierarchy's status, which the current client need not be able to decode."""

        def matches() -> bool:
            response = self.machines[OWNER].http(SOCKET, "GET", "/v1/status", None, WAIT_TIMEOUT_S)
            if response.get("status") != 200:
                return False
            status = json.loads(response["text"])
            (view,) = status["hierarchies"]
            view["in_sync"] = sorted(view["in_sync"])
            is_connected = {node["standing"] for node in status["nodes"]} == {"self", "alive"}
            return is_connected and expected.items() <= view.items()

        self.wait_until(matches, WAIT_TIMEOUT_S, description)

    def set_up_release(self) -> None:
        """Start the release's agents, and let them create the mirror and serve it on the owner."""

        def is_created() -> bool:
            try:
                self.run_released_command("mirror", "create", TAG, OWNER, "--mkfs", self.filesystem)
            except CommandFailedError as error:  # The agents refuse until they have inspected both disks.
                print(error)
                return False
            return True

        for node in NODES:
            self.install(node, self._release)
        self.start()
        self.wait_for_status("the agents are connected")
        self.wait_until(is_created, WAIT_TIMEOUT_S, "the mirror is created")
        self.wait_for_status("both replicas are in sync", owner=OWNER, in_sync=list(NODES))

    def stop_agents(self) -> None:
        """Stop both agents, and select the current code for their next start."""
        for node in (STANDBY, OWNER):
            self.agents[node].stop(WAIT_TIMEOUT_S)
            self.install(node, None)


@pytest.mark.parametrize("release", RELEASED, ids=VERSIONS.values())
def test_current_agents_serve_replicate_and_move_the_mirror_of_a_release(
    release: str, request: pytest.FixtureRequest
) -> None:
    with ReleasedCluster(release) as cluster:
        request.node.stash[LOGS] = cluster.log_tails
        cluster.set_up_release()
        earlier = cluster.start_records(pause_s=0.2)
        earlier.wait_more(20, WAIT_TIMEOUT_S)

        if release in NBDKIT_RELEASES:
            earlier.stop()
            cluster.run_released_command("out-of-service", HIERARCHY)
            cluster.wait_for_status("the services have stopped", owner=None)
            cluster.stop_agents()
            for node in NODES:
                cluster.machines[node].run("sync")
                cluster.power_off(node)
            cluster.start()
            cluster.wait_connected(OWNER)
            cluster.switch_over(OWNER)
        else:
            members = cluster.machines[OWNER].shell(LIST_MEMBERS)
            cluster.stop_agents()
            earlier.wait_more(5, WAIT_TIMEOUT_S)  # The service and its replication need no agent.
            for node in NODES:
                cluster.agents[node].start()
            cluster.wait_in_service(OWNER, WAIT_TIMEOUT_S)
            cluster.wait_connected(OWNER)
            earlier.wait_more(5, WAIT_TIMEOUT_S)
            earlier.stop()
            assert cluster.machines[OWNER].shell(LIST_MEMBERS) == members

        cluster.wait_in_sync(OWNER)
        assert cluster.missing(earlier, OWNER) == []
        leg = cluster.mirror(OWNER).leg(STANDBY)
        assert leg is not None
        assert leg.last_resync is None or leg.last_resync.kind == "union"

        later = cluster.start_records(pause_s=0.2)
        cluster.switch_over(STANDBY)
        later.wait_more(5, WAIT_TIMEOUT_S)
        later.stop()
        assert cluster.missing(earlier, STANDBY) == cluster.missing(later, STANDBY) == []
        cluster.wait_in_sync(STANDBY)
        assert cluster.last_resync(STANDBY, OWNER).kind == "union"
        cluster.shut_down(STANDBY)
        assert cluster.resets == 0
        assert cluster.differing_chunks() == []
        assert cluster.filesystem_errors() == ""
