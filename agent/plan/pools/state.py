"""The replicated desired state of a managed pool: instance placement and operator overrides."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import Enum

from agent.core.ids import NodeId
from agent.plan.pools.maintenance import PoolMaintenance
from agent.plan.pools.model import Mode, PoolSpec


class Step(Enum):
    """The stage that a rolling update has reached on the node that it is currently updating."""

    STOP = "stop"
    RUN = "run"  # run the update program
    START = "start"
    SETTLE = "settle"


@dataclass(frozen=True, kw_only=True)
class Roll:
    """The progress of a pool's rolling update, which is either running or halted."""

    number: int  # identifies the update, so that a worker runs its program only once
    left: tuple[NodeId, ...]  # the nodes that have yet to be updated
    program: str = ""
    settle_ms: int = 60_000
    now: NodeId | None = None  # the node that is being updated
    is_spare: bool = False  # whether that node has no instance assigned, so that only the program runs
    step: Step = Step.STOP
    since_ms: int = 0  # when the current step started
    waited_ms: int = 0  # how long the node's instance failed to serve clients before the current step
    extra: NodeId | None = None  # the node that runs a temporary extra instance during the update
    halted: str = ""  # the reason why the update halted, or ""


@dataclass(frozen=True, kw_only=True)
class PoolState:
    """The replicated desired state of one pool.

    If two nodes disagree, the state from the newer version of the desired state of all pools is valid.
    """

    runs: tuple[NodeId, ...] = ()  # the nodes that are assigned an instance
    leaving: NodeId | None = None  # the node in `runs` whose instance stops once all the others are up
    changed_ms: int = 0  # Unix time of the last load-driven change
    mode: Mode | None = None  # an operator's override; None uses the configured mode
    mode_until_ms: int = 0  # when the override expires; 0 if it lasts until the next command
    stopped: bool = False  # whether an operator stopped the pool on all nodes
    # The nodes on which the pool ran before `kage stop --all`; None if it was not stopped that way.
    resumes_on: tuple[NodeId, ...] | None = None
    # Nodes that have reported on the pool, and whose existing instance was adopted.
    met: tuple[NodeId, ...] = ()
    not_on: tuple[NodeId, ...] = ()  # nodes on which an operator stopped the instance
    failed_on: tuple[tuple[NodeId, int], ...] = ()  # nodes to avoid after a failure, and until when
    # Changes that operators rejected (`Change.rejection_key`), and until when.
    denied: tuple[tuple[str, int], ...] = ()
    roll: Roll | None = None  # the current rolling update
    maintenance: PoolMaintenance | None = None

    def pruned(self, nodes: Collection[NodeId], at_ms: int) -> PoolState:
        """Return a copy without expired entries and without references to nodes that are not in `nodes`."""
        roll = self.roll
        if roll is not None and not {*roll.left} <= {*nodes}:
            now = roll.now if roll.now in nodes else None
            left = tuple(node for node in roll.left if node in nodes)
            roll = replace(roll, now=now, left=left, is_spare=roll.is_spare and now is not None)
        return replace(
            self,
            runs=tuple(node for node in self.runs if node in nodes),
            leaving=self.leaving if self.leaving in nodes else None,
            resumes_on=self.resumes_on and tuple(node for node in self.resumes_on if node in nodes),
            met=tuple(node for node in self.met if node in nodes),
            not_on=tuple(node for node in self.not_on if node in nodes),
            failed_on=tuple(entry for entry in self.failed_on if entry[0] in nodes and entry[1] > at_ms),
            denied=tuple(entry for entry in self.denied if entry[1] > at_ms),
            roll=roll,
            maintenance=self.maintenance if self.maintenance and self.maintenance.until_ms > at_ms else None,
        )

    @property
    def is_down(self) -> bool:
        """Return whether no instance may run, because the pool is stopped or stopped for maintenance."""
        return self.stopped or (self.maintenance is not None and self.maintenance.stops)

    @property
    def wanted(self) -> tuple[NodeId, ...]:
        """Return the nodes that should run an instance now."""
        return () if self.is_down else self.runs

    @property
    def is_rolling(self) -> bool:
        """Return whether a rolling update of the pool is in progress and has not halted."""
        return self.roll is not None and not self.roll.halted

    def mode_at(self, spec: PoolSpec, at_ms: int) -> Mode:
        """Return the placement mode at `at_ms`: an unexpired operator override, or the configured mode."""
        is_overridden = self.mode is not None and (not self.mode_until_ms or at_ms < self.mode_until_ms)
        return self.mode if is_overridden and self.mode is not None else spec.mode
