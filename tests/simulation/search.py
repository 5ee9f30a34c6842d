"""A bounded model checker for a two-node cluster with an arbiter.

It explores every order and combination of up to a given number of deviations from the default order of events
(see `deviations`), within a given number of heartbeat intervals. A state is explored again only if it is
reached with more deviations remaining. Run it with `python -m tests.simulation.search`.
"""

import argparse
import hashlib
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field

from agent.core.ids import NodeId
from tests.simulation.deviations import default_transition, deviations
from tests.simulation.initial_states import (
    after_replacement,
    during_replacement,
    old_host_returned,
    partition_healed,
    partitioned,
    steady_state,
)
from tests.simulation.small_world import STEP_MS, A, B, SmallWorld

CLOCKS = ((0, 0), (4, -4), (-4, 4))  # The clock drift of the owner and its peer, in parts per 1,000.
StateFactory = Callable[[dict[NodeId, int]], SmallWorld]
INITIAL_STATES: tuple[StateFactory, ...] = (steady_state, partitioned, partition_healed)
REPLACEMENT_STATES: tuple[StateFactory, ...] = (during_replacement, after_replacement, old_host_returned)


@dataclass
class SearchResult:
    """The coverage statistics of a search, and the trace of its first violation."""

    states: int = 0
    transitions: int = 0
    coverage: Counter[str] = field(default_factory=Counter)
    violation_trace: tuple[
        str, ...
    ] = ()  # The transitions that led to the first violation, then its message.

    def record_state(self, world: SmallWorld, owner: str) -> None:
        """Count a visited state, and the conditions in it that show what the search has covered."""
        self.states += 1
        holders = world.holders()
        self.coverage["nobody has authority"] += not holders
        self.coverage["the other one has authority"] += bool(holders) and holders != [owner]
        self.coverage["the arbiter was written"] += world.version > 0
        self.coverage["campaigns"] += any(
            state.quorum.seats[name].claim is not None and me not in holders
            for me, state in world.states.items()
            for name in state.quorum.seats
        )


@dataclass
class Frontier:
    """The search frontier for one instant of virtual time.

    It stores each serialized state with its number of remaining deviations and the trace that led to it.
    """

    remaining: dict[bytes, int] = field(default_factory=dict)
    # Indexed by the number of remaining deviations.
    todo: list[list[tuple[bytes, tuple[str, ...]]]] = field(default_factory=list)

    def add(self, content: bytes, remaining: int, trace: tuple[str, ...]) -> None:
        """Queue a state, unless it was already queued with at least as many deviations remaining."""
        digest = hashlib.blake2b(content, digest_size=12).digest()
        if self.remaining.get(digest, -1) < remaining:
            self.remaining[digest] = remaining
            while len(self.todo) <= remaining:
                self.todo.append([])
            self.todo[remaining].append((content, trace))

    def pop(self) -> tuple[bytes, int, tuple[str, ...]] | None:
        """Remove and return a state with the most deviations remaining, or return None if the frontier is
        empty.
        """
        while self.todo:
            if self.todo[-1]:
                content, trace = self.todo[-1].pop()
                remaining = len(self.todo) - 1
                if self.remaining[hashlib.blake2b(content, digest_size=12).digest()] == remaining:
                    return content, remaining, trace
            else:
                self.todo.pop()
        return None


def search(
    max_deviations: int,
    intervals: int,
    clocks: tuple[int, int] = (0, 0),
    initial_state: StateFactory = steady_state,
) -> SearchResult:
    """Explore every state within `intervals` heartbeat intervals and `max_deviations`, up to the first
    violation.

    A state without remaining deviations follows the default transitions until time advances, and is
    deduplicated only then.
    """
    first, result = initial_state({A: clocks[0], B: clocks[1]}), SearchResult()
    (owner,) = first.holders()
    level, following, deadline = Frontier(), Frontier(), first.now + intervals * STEP_MS
    level.add(first.serialize(), max_deviations, ())
    while True:
        if (entry := level.pop()) is None:
            if not following.remaining:
                return result
            level, following = following, Frontier()
            continue
        content, remaining, trace = entry
        world = SmallWorld.deserialize(content)
        now = world.now
        current_trace = trace
        try:
            for description, act in deviations(world) if remaining else ():
                after, current_trace = SmallWorld.deserialize(content), (*trace, description)
                result.transitions += 1
                act(after)
                if after.now < deadline:
                    (following if after.now > now else level).add(
                        after.serialize(), remaining - 1, current_trace
                    )
            current_trace = trace
            while world.now == now:
                result.record_state(world, owner)
                description, act = default_transition(world)
                current_trace = (*trace, description)
                result.transitions += 1
                act(world)
                if remaining:
                    break
        except AssertionError as error:
            result.violation_trace = (*current_trace, str(error))
            return result
        if world.now < deadline:
            (following if world.now > now else level).add(world.serialize(), remaining, trace)


def main() -> int:
    """Run all searches in parallel. Return 0 if no invariant was violated, otherwise 1."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.search", description=__doc__)
    parser.add_argument("--deviations", type=int, default=2)
    parser.add_argument("--intervals", type=int, default=8)
    args = parser.parse_args()
    started_at = time.monotonic()
    searches = [
        (args.deviations, args.intervals, clocks, initial_state)
        for initial_state in INITIAL_STATES
        for clocks in CLOCKS
        if initial_state is steady_state
        or clocks == CLOCKS[2]  # A slow clock gives the owner its longest lease.
    ]
    # Replacing a host takes many intervals, so these searches run twice as long, with one deviation.
    searches += [(1, 2 * args.intervals, CLOCKS[2], initial_state) for initial_state in REPLACEMENT_STATES]
    results = list[SearchResult]()
    with ProcessPoolExecutor() as pool:
        running = [pool.submit(search, *arguments) for arguments in searches]
        for (max_deviations, intervals, clocks, initial_state), future in zip(searches, running, strict=True):
            results.append(result := future.result())
            summary = f"{result.states:,} states, {result.transitions:,} transitions; {dict(result.coverage)}"
            print(
                f"{initial_state.__name__}, clock drift {clocks}, "
                f"up to {max_deviations} deviations in {intervals} intervals: {summary}",
                flush=True,
            )
            if result.violation_trace:
                print("  " + "\n  ".join(result.violation_trace), flush=True)
    print(f"{time.monotonic() - started_at:.0f} s")
    return 1 if any(finished.violation_trace for finished in results) else 0


if __name__ == "__main__":
    sys.exit(main())
