"""Directed scenarios for `policy.moves.reachability`, in which a premature handover must not happen."""

from agent.core.events import ReachFound
from agent.core.ids import NodeId
from agent.core.messages import ReachabilityReport
from agent.core.policy.moves.reachability import STABLE_LEAD_MS
from tests.simulation import options as options_of
from tests.simulation.directed import CANDIDATE, GRANT_MS, INTERVAL_MS, OWNER, SERVICE, Scenario, Schedule
from tests.simulation.reach_faults import TARGETS, ReachabilityChecker

SCALE = 10  # The timeouts in `directed` are ten times those of the balanced preset.
SCALED_LEAD_MS = SCALE * STABLE_LEAD_MS


class ReachabilityScenario(Scenario):
    """A directed scenario with scripted reachability probes. Initially, both nodes reach all targets."""

    def __init__(self) -> None:
        super().__init__()
        self.checkers.append(ReachabilityChecker(self))
        self.report_reach(OWNER, TARGETS)
        self.report_reach(CANDIDATE, TARGETS)
        self.run(2 * SCALED_LEAD_MS)

    def report_reach(self, node: NodeId, reached: int | None) -> None:
        """Report to the node's core how many targets its kits reach. None means that the result is
        unknown.
        """
        machine = self.machines[node]
        assert machine.agent is not None, node
        found = ReachabilityReport(reached=reached, asked=TARGETS, mark="") if reached is not None else None
        self.step(machine, machine.agent, ReachFound(machine.clock(self.now), SERVICE, found))


def target_fails_for_both_nodes() -> Scenario:
    """Let a target fail for both nodes, with the owner noticing it first."""
    scene = ReachabilityScenario()
    scene.report_reach(OWNER, TARGETS - 1)
    scene.run(GRANT_MS // 2)
    scene.report_reach(CANDIDATE, TARGETS - 1)
    scene.run(2 * SCALED_LEAD_MS)
    return scene


def owner_connectivity_flaps() -> Scenario:
    """Let the owner lose all targets repeatedly, each time too briefly for a handover."""
    scene = ReachabilityScenario()
    for _ in range(4):
        scene.report_reach(OWNER, 0)
        scene.run(2 * INTERVAL_MS)
        scene.report_reach(OWNER, TARGETS)
        scene.run(SCALED_LEAD_MS - 2 * INTERVAL_MS)
    return scene


def owner_probe_result_is_unknown() -> Scenario:
    """Make the owner's probe result unknown, as if its kits did not respond."""
    scene = ReachabilityScenario()
    scene.report_reach(OWNER, None)
    scene.run(2 * SCALED_LEAD_MS)
    return scene


def nodes_lose_targets_alternately() -> Scenario:
    """Let the two nodes lose all targets alternately, starting with the owner."""
    scene = ReachabilityScenario()
    for cycle in range(4):
        failing, healthy = (OWNER, CANDIDATE) if cycle % 2 == 0 else (CANDIDATE, OWNER)
        scene.report_reach(healthy, TARGETS)
        scene.report_reach(failing, 0)
        scene.run(2 * SCALED_LEAD_MS)
    return scene


def _with_scaled_times(schedule: Schedule) -> Schedule:
    def run_scaled() -> Scenario:
        with options_of.scaled(SCALE):
            return schedule()

    run_scaled.__name__ = schedule.__name__
    return run_scaled


SCHEDULES: dict[str, Schedule] = {
    "handover_without_stable_lead": _with_scaled_times(target_fails_for_both_nodes),
    "interrupted_lead_not_reset": _with_scaled_times(owner_connectivity_flaps),
    "unknown_reach_counts_as_zero": _with_scaled_times(owner_probe_result_is_unknown),
    "handover_not_rate_limited": _with_scaled_times(nodes_lose_targets_alternately),
}
