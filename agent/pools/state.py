"""What is agreed about one pool: where its instances belong, and what operators have said of it."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import Enum

from agent.core.ids import NodeId
from agent.pools.model import Mode, PoolSpec


class Step(Enum):
    """What the node whose turn it is does."""

    STOP = "stop"
    RUN = "run"  # the program
    START = "start"
    SETTLE = "settle"


@dataclass(frozen=True, kw_only=True)
class Roll:
    """Under way, or halted."""

    number: int  # of the roll: a worker runs its program once
    left: tuple[NodeId, ...]
    program: str = ""
    settle_ms: int = 60_000
    now: NodeId | None = None  # whose turn it is
    is_spare: bool = False  # no instance belongs there: the program runs, and that is all
    step: Step = Step.STOP
    since_ms: int = 0  # it is at that step
    extra: NodeId | None = None  # runs one meanwhile, and not afterwards
    halted: str = ""  # why


@dataclass(frozen=True, kw_only=True)
class PoolState:
    """What is agreed about one pool; of two pages the newer book's holds."""

    runs: tuple[NodeId, ...] = ()  # where its instances belong
    leaving: NodeId | None = None  # of those: its instance goes once all others are up
    changed_ms: int = 0  # since 1970: when the load last changed that
    mode: Mode | None = None  # by an operator's word; None: as the file says
    mode_until_ms: int = 0  # 0: until another word
    stopped: bool = False  # by an operator's word: it runs nowhere
    resumes_on: tuple[NodeId, ...] | None = (
        None  # stopped with everything else, it ran there; None: it wasn't
    )
    met: tuple[NodeId, ...] = ()  # these have told of it: what ran there before belongs there, too
    not_on: tuple[NodeId, ...] = ()  # the same of single nodes
    failed_on: tuple[tuple[NodeId, int], ...] = ()  # where it isn't tried again, and until when
    denied: tuple[tuple[str, int], ...] = ()  # what operators refused (`Change.matter`), and until when
    roll: Roll | None = None  # a change that goes through it

    def within(self, nodes: Collection[NodeId], at_ms: int) -> PoolState:
        """Without what is over, and without nodes that may run it no more."""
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
            failed_on=tuple(each for each in self.failed_on if each[0] in nodes and each[1] > at_ms),
            denied=tuple(each for each in self.denied if each[1] > at_ms),
            roll=roll,
        )

    @property
    def is_rolling(self) -> bool:
        """Does a change go through it now?"""
        return self.roll is not None and not self.roll.halted

    def mode_at(self, spec: PoolSpec, at_ms: int) -> Mode:
        """Who decides now."""
        holds = self.mode is not None and (not self.mode_until_ms or at_ms < self.mode_until_ms)
        return self.mode if holds and self.mode is not None else spec.mode
