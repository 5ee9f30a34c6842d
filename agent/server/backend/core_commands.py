"""Passes operator commands from the API to the core, on behalf of the user who sent the current request."""

from collections.abc import Awaitable, Callable
from dataclasses import replace

from msgspec import UNSET

from agent.api.reports import AnswerReport
from agent.api.transport.caller import current_caller
from agent.comm.rpc import Method, json_of
from agent.core.effects import Kind, Severity
from agent.core.events import Departing
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Command
from agent.core.text.phrases import Text, message
from agent.moves.move_checks import Check, MoveCause
from agent.moves.operations.records import OperationRecords
from agent.moves.planned_moves import Clearance, PlannedMove, PlannedMoves
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result

# The request is whether the caller starts everything, and the response whether the opposite was cancelled.
BEGIN_SEQUENCE = Method("begin-sequence", json_of(bool), json_of(bool), 10.0)


class CoreCommands:
    """Submits operator commands to the core. This is the API's only way to change the core's state."""

    def __init__(
        self,
        context: ServiceContext,
        depart: Callable[[Departing], None],
        *,
        moves: PlannedMoves,
        records: OperationRecords,
        clear_trials: Callable[[HierarchyId], Awaitable[list[NodeId]]],
        waive_return: Callable[[HierarchyId, NodeId], Awaitable[str]],
    ) -> None:
        self._context, self._depart = context, depart
        self._moves = moves
        self.records = records  # The records of the guided operations.
        # Clears the failed trials of a hierarchy on all reachable nodes, and returns those that had one.
        self.clear_trials = clear_trials
        # Keeps a forced move to a node from being reversed. Returns the reason why that has failed, or "".
        self.waive_return = waive_return

    async def command(self, command: Command) -> AnswerReport:
        """Submit a command to the core. An accepted command has started, but may not have finished yet."""
        answer = await self._context.submit(command, current_caller())
        return AnswerReport(accepted=answer.accepted, text=answer.text, timed_out=answer.timed_out or UNSET)

    def on_sequence(self, handler: Callable[[bool], Awaitable[bool]]) -> None:
        """Register the handler for a peer's `announce_sequence`."""
        self._context.rpc.register(BEGIN_SEQUENCE, handler)

    async def announce_sequence(self, *, up: bool) -> bool:
        """Make the peers cancel the opposite of a start or stop of everything. Return whether any had to."""
        peers = self._context.cluster.alive_peers()
        return any((await self._context.rpc.call_all(peers, BEGIN_SEQUENCE, up))[0].values())

    def log(self, severity: Severity, text: Text) -> None:
        """Add an event about an operator's command to the event log."""
        self._context.emit(Kind.COMMAND, severity, text)

    def log_restore(self, text: Text) -> None:
        """Add the event that a backup has replaced a hierarchy's data."""
        self._context.emit(Kind.DATA_RESTORED, Severity.WARNING, text)

    async def check(self, cause: MoveCause, move: PlannedMove) -> Clearance:
        """Run the checks before a planned move or stop. A move without a subject empties this node."""
        if move.hierarchy is None and move.node is None:
            move = replace(move, node=self._context.me)
        clearance = await self._moves.check(cause, move)
        # The operation refuses the command itself, without the advice to use --force.
        return Clearance(clearance.target) if clearance.failed is Check.OPERATION else clearance

    def depart(
        self, *, keep_quorum: bool = False, keep_services: bool = False, revocable: bool = False
    ) -> AnswerReport:
        """Start handing over or stopping all services on this node, because its host is about to stop.

        With `keep_quorum`, refuse if the cluster would lose quorum without this node. With `keep_services`,
        refuse if a running hierarchy that is configured to switch over would stay down. With `revocable`,
        the node stays if a move or a stop fails.
        """
        context = self._context
        loss = context.cluster.quorum_loss(context.me, context.clock.boottime_ms())
        if loss and keep_quorum:
            return AnswerReport(accepted=False, text=loss)
        if keep_services and (outages := self._describe_outages()):
            text = (
                f"{outages}. Nothing was stopped. Fix that first, or omit "
                "--require-handover to accept the outage"
            )
            return AnswerReport(accepted=False, text=text)
        if loss:
            context.emit(Kind.DEPARTING, Severity.WARNING, message("leaves-without-quorum", why=loss))
        self._depart(Departing(self._context.clock.boottime_ms(), revocable))
        return AnswerReport(
            accepted=True, text=f"{self._context.me} is handing over or stopping its services"
        )

    def _describe_outages(self) -> str:
        """Describe the hierarchies that would stay down if this node left. Pool instances never move."""
        context = self._context
        outages = context.cluster.outages_on_leave(context.clock.boottime_ms())
        pools = {pool.hierarchy.name for pool in context.config.pools}
        return "; ".join(
            f"{name} would stop and stay down, because {reason}"
            for name, reason in outages.items()
            if name not in pools
        )


def answer_report(result: Result) -> AnswerReport:
    """Convert a service's `Result` to the API's response format for commands."""
    return AnswerReport(accepted=result.accepted, text=result.all_text)
