"""Claims a hierarchy for a guided operation, through the record that the agents replicate.

Invariants:
- A plan is applied only if the hierarchy is still as it was before the planning. This is checked after the
  record has begun to exclude other changes.
- An unreachable agent never fails a rollback or hides its result. That agent later finds the run interrupted.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from msgspec.structs import replace

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports.operation_record import ADD_DIRECTORY, PROTECT, OperationRecord, Reformat
from agent.config.definition import read_definition
from agent.guided.options import NodeOptions
from agent.guided.outage import REPETITION_VARIABLE, UNKNOWN_RUN
from agent.guided.steps import StepError
from agent.moves.operations.operation_lock import Holder
from agent.terminal import exits

TIMEOUT_S = 60.0  # The agent needs up to three exchanges with its peers.


def stale_plan_error(change: str) -> StepError:
    """Return the error for a plan that `change` has invalidated before its first step."""
    return StepError(
        f"{change} since the plan was made, so the plan was not applied",
        "run the same command again to review a new plan",
    )


class Claim:
    """One run's claim on one hierarchy. Create it before planning. A dry run has no `holder`."""

    def __init__(self, options: NodeOptions, name: str, holder: Holder | None) -> None:
        self.name = name
        self._holder = holder
        self._client = AgentClient(options.socket, TIMEOUT_S)
        self._record: OperationRecord | None = None
        self.earlier = [record for record in self._client.operations() if record.hierarchy == name]
        self._me, self._planned_from = self._read_state()
        self._resumed = next((record for record in self.earlier if record.node == self._me), None)
        self.withheld = self._resumed.withheld if self._resumed else ()
        self.confined = self._resumed.confined if self._resumed else ()
        # Any node can finish a restore, so its state passes from the record of any node to the new one.
        latest = max(self.earlier, key=lambda record: record.number, default=None)
        self.reformat = latest.reformat if latest else None

    def require_admission(self, *kinds: str) -> None:
        """Raise StepError unless the earlier operations admit a run of one of these kinds."""
        if self._holder is None:
            return
        had_record = os.environ.get(REPETITION_VARIABLE, UNKNOWN_RUN) != UNKNOWN_RUN
        if had_record and not self.earlier:
            raise StepError("an operator has already finished or abandoned the command", code=exits.OK)
        for record in self.earlier:
            if not any(record.admits(kind, self._me) for kind in kinds):
                raise StepError(f"{record.problem}; nothing was changed", record.remedy)

    def begin(self, kind: str) -> None:
        """Publish the record. Raise StepError if another operation has come first, or the plan is stale."""
        if (holder := self._holder) is None:
            return
        record = OperationRecord(
            hierarchy=self.name,
            id=holder.id,
            kind=kind,
            node=self._me,
            user=holder.user,
            command=holder.command,
            pid=holder.pid,
            is_pinned=kind in {PROTECT, ADD_DIRECTORY},
            withheld=self.withheld,
            confined=self.confined,
            reformat=self.reformat,
            awaited=self._resumed.awaited if self._resumed and self.withheld else (),
        )
        is_first_plan = self._record is None
        resumed = {other.id for other in self.earlier if is_first_plan}
        if resumed and not resumed <= {other.id for other in self._client.operations()}:
            raise stale_plan_error("the interrupted operation has been finished or abandoned")
        if refusal := self._put(record):
            raise StepError(refusal)
        self._record = record
        if is_first_plan:
            self.require_unchanged()

    def require_unchanged(self) -> None:
        """Raise StepError if the hierarchy has changed since this object was created."""
        for aspect, value in self._read_state()[1].items():
            if value != self._planned_from.get(aspect):
                raise stale_plan_error(f"the {aspect} of {self.name} has changed")

    def withhold(self, tags: Sequence[str], awaited: Sequence[str] = ()) -> None:
        """Keep the resources `tags` from starting on any node whose configuration lacks an `awaited` one."""
        self.withheld = tuple(tags)
        if self._record is not None:
            self._record = replace(self._record, withheld=self.withheld, awaited=tuple(awaited))
            if (refusal := self._put(self._record)) and awaited:
                raise StepError(refusal)

    def confine(self, tags: Sequence[str]) -> None:
        """Keep the resources `tags` from starting on any other node."""
        self.confined = tuple(tags)
        if self._record is not None:
            self._record = replace(self._record, confined=self.confined)
            if (refusal := self._put(self._record)) and tags:
                raise StepError(refusal)

    def set_reformat(self, reformat: Reformat | None) -> None:
        """Record the state of a restore to new filesystems. Raise StepError if a node may miss its block."""
        self.reformat = reformat
        if self._record is not None:
            self._record = replace(self._record, reformat=reformat)
            if (refusal := self._put(self._record)) and reformat and reformat.blocked:
                raise StepError(refusal, "run the same command again")

    def set_planning(self, is_planning: bool) -> None:
        """Record whether an interruption would leave nothing to finish."""
        if self._record is not None and self._record.is_planning != is_planning:
            self._record = replace(self._record, is_planning=is_planning)
            self._put(self._record)  # Only this node's agent needs the value, so a silent peer is no error.

    def end(self, state: str = "done", *, restored: str = "") -> None:
        """Give the record its last state, if this run has one."""
        if self._record is not None:
            with suppress(ApiError):
                self._put(replace(self._record, state=state, restored=restored))
            self._record = None

    @contextmanager
    def ending(self, is_unfinished: Callable[[], bool]) -> Iterator[None]:
        """End the record after the block. After a failure, it stays open if `is_unfinished` is true."""
        try:
            yield
        except BaseException:
            is_blocking = self.withheld or self.confined or self.reformat
            self.end("interrupted" if is_blocking or is_unfinished() else "failed")
            raise
        self.end()

    def _put(self, record: OperationRecord) -> str:
        response = self._client.record_operation(record)
        return "" if response.accepted else response.text

    def _read_state(self) -> tuple[str, dict[str, object]]:
        """Return this node's name, and the aspects of the hierarchy on which a plan depends."""
        status = self._client.status()
        state: dict[str, object] = {
            "configuration": read_definition(self._client.config().text, self.name),
            "set of nodes": {node.name for node in status.nodes if not node.witness},
        }
        # The agents may still be executing the last request of an interrupted run, or a failover after it.
        is_resumed = self.earlier or (self._holder and self._holder.is_repetition)
        for view in status.hierarchies:
            if view.name == self.name and not is_resumed:
                is_leaving = view.owner in view.nodes and view.nodes[view.owner].phase == "stopping"
                state["active node"] = view.owner, view.held, is_leaving
                state["maintenance mode"] = view.maintenance is not None
        return status.node, state
