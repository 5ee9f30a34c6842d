"""After a planned move with one fault of its target or its stop, the service runs again without a command."""

import asyncio

from agent.core.context import NodeContext
from agent.core.ids import Instant
from agent.core.policy.moves import handover, move_backoff
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import NodeState
from tests.simulation.services.layouts import Layout
from tests.simulation.services.registry import Patch, mutant, simulation
from tests.support.virtual_cluster import Host, VirtualCluster

MOVES = {
    "maintenance": ("maintenance", "on", "a", "--move", "--timeout", "5min"),
    "leave": ("leave",),
    "switchover": ("switchover", "app"),
    "required handover": ("leave", "--require-handover"),
    "forced leave": ("leave", "--force"),
}
FAULTS = ("start fails", "stop fails", "target loses power", "target's agent restarts")


@simulation(seeds=20)
async def failed_moves(cluster: VirtualCluster) -> None:
    """Move `app` off host a with one fault. No host may be reset, and the exit code must tell the truth."""
    random, layout = cluster.random, Layout.choose(cluster.random)
    await layout.start(cluster)
    await asyncio.sleep(2 * layout.dead_after_s)
    owner, target = cluster["a"], cluster["b"]
    # Any 20 consecutive seeds cover every pair of a move and a fault.
    move, fault = list(MOVES)[cluster.seed % len(MOVES)], FAULTS[cluster.seed // len(MOVES) % len(FAULTS)]
    cluster.log(f"OPERATION {move}, while the {fault}")
    moving_s = layout.stop_s + layout.start_s + 1
    if fault == "start fails":
        target.broken.add("app-db")
    elif fault == "stop fails":
        owner.unstoppable.add("app-db")
    disturbance = asyncio.create_task(_disturb(target, fault, random.uniform(0, moving_s)))
    result = await owner.kage(*MOVES[move])
    has_moved = bool(set(cluster.hosts_running("app-db")) - {"a"})
    await disturbance
    # A node that has left, or is in maintenance, is no standby for a target that is lost afterwards.
    if not (result.code == 0 and fault == "target loses power" and move != "switchover"):
        await _require_service(cluster, layout)
    assert not cluster.happened("fenced"), f"{move} reset {cluster.happened('fenced')[0].host}"
    if fault in {"start fails", "stop fails"}:
        assert result.code == (0 if has_moved else 1), f"{move} exited with {result.code}: {result.stderr}"
        begun = [logged for logged in owner.notices("move-begun") if logged.notice.hierarchy == "app"]
        assert len(begun) <= (len(layout.nodes) - 1 if fault == "start fails" else 1), f"{move} was repeated"
    if fault == "start fails" and layout.nodes == "abc" and move != "switchover":
        assert has_moved, f"{move} did not try the other standby"


async def _disturb(target: Host, fault: str, delay_s: float) -> None:
    await asyncio.sleep(delay_s)
    if fault == "target loses power":
        target.power_off()
    elif fault == "target's agent restarts":
        await target.restart_agent()


async def _require_service(cluster: VirtualCluster, layout: Layout) -> None:
    """Wait until `app` runs, and then for long enough to see a move that is repeated at once."""
    await cluster.until(
        lambda: cluster.happened("fenced") or cluster.hosts_running("app-db"), 180, what="service to resume"
    )
    await asyncio.sleep(2 * layout.dead_after_s + layout.stop_s + layout.start_s + 2)
    await cluster.until(
        lambda: cluster.happened("fenced") or cluster.hosts_running("app-db"), 180, what="service to resume"
    )


@mutant(failed_moves, "service to resume")
def former_owner_is_no_way_back() -> list[Patch]:
    """Let a node count as having left, or as being in maintenance, as soon as it has released a hierarchy."""
    return [(handover, "begin", lambda _context, _name, _to: None)]


@mutant(failed_moves, "service to resume", first_seed=1)
def handover_ends_at_takeover() -> list[Patch]:
    """End a handover when the target owns the hierarchy, before the target has started it."""
    return [(handover, "_has_arrived", lambda context, _name, owner, _at: owner in context.state.peers)]


@mutant(failed_moves, "reset a", first_seed=6)
def leave_counts_as_shutdown() -> list[Patch]:
    """Treat a failed stop during `kage leave` like one during a host shutdown."""
    return [(NodeState, "is_shutting_down", property(lambda state: state.departing))]


@mutant(failed_moves, "service to resume", first_seed=1)
def failed_leave_is_not_revoked() -> list[Patch]:
    """Keep leaving after a move or a stop has failed."""
    return [(handover, "revoke_failed_leave", lambda _context, _at: [])]


@mutant(failed_moves, "was repeated", first_seed=5)
def aborted_maintenance_move_is_repeated() -> list[Patch]:
    """Start a move for maintenance again as soon as it has failed for the first time."""
    delays = move_backoff.delays_maintenance_move

    def delays_after_second_abort(context: NodeContext, machine: HierarchyMachine, at: Instant) -> bool:
        aborted = machine.state.moves.aborted  # With endless repetitions, the run would not end.
        return aborted is not None and aborted.count > 1 and delays(context, machine, at)

    return [(move_backoff, "delays_maintenance_move", delays_after_second_abort)]
