"""Directed scenarios in which a node can send but not receive."""

from agent.core.ids import NodeId
from agent.core.model import Cluster
from tests.simulated.violation import ViolationError
from tests.simulation.directed import (
    CANDIDATE,
    CLUSTER,
    DELIVERY_MS,
    GRANT_MS,
    INTERVAL_MS,
    OWNER,
    SERVICE,
    VOTER,
    Scenario,
    Schedule,
)
from tests.simulation.run import block_inbound


def await_takeover(scene: Scenario, node: NodeId, within_ms: int) -> None:
    """Run until the hierarchy is in service on `node`. Raise `ViolationError` if it does not become owner."""
    scene.run_until(lambda: scene.in_service(SERVICE) == [node], within_ms)
    scene.wait_for_owner(node, 0)


def owner_only_sends(cluster: Cluster = CLUSTER) -> Scenario:
    """Drop everything that is sent to the owner, and expect a takeover while the fault lasts."""
    scene = Scenario(cluster=cluster)
    block_inbound(scene, OWNER)
    await_takeover(scene, CANDIDATE, 3 * GRANT_MS + 2 * cluster.runs_ms)
    return scene


def owner_receives_after_suspension() -> Scenario:
    """Let a restarted owner receive one echo from a voter that has suspended its grant and is free."""
    scene = Scenario()
    scene.stop(OWNER)  # The hierarchy keeps running unattended, so the owner waits for votes indefinitely.
    scene.run(GRANT_MS)
    block_inbound(scene, OWNER)
    scene.start(OWNER)
    scene.run(4 * GRANT_MS)
    scene.crash(OWNER)
    scene.start(OWNER)  # The new incarnation claims the term again.
    scene.run(DELIVERY_MS)
    scene.network.heal()
    scene.network.partition(OWNER, CANDIDATE)
    scene.network.cut_one_way(OWNER, VOTER)
    scene.run(INTERVAL_MS + DELIVERY_MS)
    state = scene.node(OWNER).state
    claim, voter = state.quorum.seats[SERVICE].claim, scene.node(VOTER).state
    is_granted = claim is not None and claim.lease.until.get(VOTER, 0) > state.stepped_at
    if is_granted and voter.quorum.seats[SERVICE].voter.bound_until <= voter.stepped_at:
        raise ViolationError(f"{OWNER} counts a grant that no promise of {VOTER} covers")
    return scene


SCHEDULES: dict[str, Schedule] = {
    "send_only_node_binds_voters": owner_only_sends,
    "suspended_grant_is_still_sent": owner_receives_after_suspension,
}
