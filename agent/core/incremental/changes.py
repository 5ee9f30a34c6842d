"""Determines which hierarchies an event or a change of the node's state may affect.

Invariants:
- An event affects all hierarchies, unless `mark_affected` lists it. Only the events whose number grows with
  the number of hierarchies are listed.
- `shared_inputs` contains all state outside a hierarchy that its rules read and that a listed event changes.
"""

from agent.core.context import NodeContext
from agent.core.events import (
    ActionFinished,
    ArbiterAnswered,
    Batch,
    ClientPathsProbed,
    CopyFound,
    DrainChanged,
    Event,
    GenerationWritten,
    HeartbeatHeard,
    MessageHeard,
    Persisted,
    ReachFound,
    ReadinessChecked,
    ReplicasChanged,
    ReportHeard,
    SwitchbackCleared,
    Tick,
)
from agent.core.messages import Report, VoteReply, VoteRequest
from agent.core.policy.vote_count import arbiter_errors
from agent.core.state import PeerState


def mark_affected(context: NodeContext, event: Event) -> None:
    """Mark the hierarchies that an event may affect as dirty. Call this before the event is dispatched."""
    deadlines = context.deadlines
    if isinstance(event, HeartbeatHeard):
        deadlines.handle_heartbeat()
    elif isinstance(event, (Tick, Batch, ClientPathsProbed, ActionFinished, ArbiterAnswered)):
        return  # The handler of a result marks the hierarchy that made the request.
    elif isinstance(event, Persisted):
        deadlines.handle_write()
    elif isinstance(event, ReportHeard):
        _mark_reported_changes(context, event)
    elif isinstance(event, MessageHeard) and isinstance(event.message, (VoteRequest, VoteReply)):
        deadlines.mark_dirty(event.message.hierarchy)
    elif isinstance(
        event, (CopyFound, DrainChanged, GenerationWritten, ReachFound, ReplicasChanged, SwitchbackCleared)
    ):
        deadlines.mark_dirty(event.hierarchy)
    elif isinstance(event, ReadinessChecked):
        for name, _ in event.results:
            deadlines.mark_dirty(name)
    else:
        deadlines.mark_dirty()


def _mark_reported_changes(context: NodeContext, event: ReportHeard) -> None:
    context.deadlines.handle_heartbeat()  # The grants of an earlier heartbeat may count now.
    for part in event.report.hierarchies:
        if part != context.peer_report(event.peer, part.register.hierarchy):
            context.deadlines.mark_dirty(part.register.hierarchy)


def shared_inputs(context: NodeContext) -> list[object]:
    """Return a snapshot of the node-wide inputs of the hierarchies' rules, for comparison between steps."""
    state, quorum = context.state, context.state.quorum
    inputs: list[object] = [
        [_peer_inputs(peer) for peer in state.peers.values()],
        list(state.maintenance),
        state.ownership.store_failed,
        quorum.voter_list,
        quorum.confirmed_off,
    ]
    if state.cluster.arbiter:
        inputs.append(bool(arbiter_errors(state)))
        inputs.append(any(election.arbiter.trouble for election in quorum.seats.values()))
    if quorum.learning is not None:
        inputs.append(context.authority.awaited_voters())
        inputs.append(any(register.term for register in state.ownership.registers.values()))
    return inputs


def _peer_inputs(peer: PeerState) -> list[object]:
    return [
        peer.standing,
        peer.since,
        peer.incarnation,
        peer.vocabulary,
        peer.runs_ms,
        peer.has_alone,
        peer.lacks,
        _report_inputs(peer.report) if peer.report is not None else None,
    ]


def _report_inputs(report: Report) -> list[object]:
    return [
        len(report.hierarchies),
        report.voter_list,
        report.lacks_arbiter,
        report.stopping,
        report.departing,
        report.store_failed,
    ]
