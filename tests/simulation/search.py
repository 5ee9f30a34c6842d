"""A bounded model checker for a two-node cluster with an arbiter.

It explores every order and combination of up to a given number of deviations from the default order of events
(see `deviations`), within a given number of heartbeat intervals. A state is explored again only if it is
reached with more deviations remaining. Run it with `python -m tests.simulation.search`.
"""

from __future__ import annotations

import argparse
import hashlib
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field

from agent.core.ids import NodeId
from tests.simulation.beginnings import begun, met, parted, replaced, replacing, returned
from tests.simulation.deviations import deviations, usual
from tests.simulation.small import STEP_MS, A, B, Small

CLOCKS = ((0, 0), (4, -4), (-4, 4))  # The clock drift of the owner and its peer, in parts per 1,000.
Begin = Callable[[dict[NodeId, int]], Small]
BEGINNINGS: tuple[Begin, ...] = (begun, parted, met)
REPLACING: tuple[Begin, ...] = (replacing, replaced, returned)


@dataclass
class Found:
    """The coverage statistics of a search, and the trace of its first violation."""

    states: int = 0
    moves: int = 0
    seen: Counter[str] = field(default_factory=Counter)
    broken: tuple[str, ...] = ()  # The transitions that led to the first violation, then its message.

    def look(self, world: Small, owner: str) -> None:
        """Count a visited state, and the conditions in it that show what the search has covered."""
        self.states += 1
        holders = world.holders()
        self.seen["nobody has authority"] += not holders
        self.seen["the other one has authority"] += bool(holders) and holders != [owner]
        self.seen["the arbiter was written"] += world.version > 0
        self.seen["campaigns"] += any(
            state.quorum.seats[name].claim is not None and me not in holders
            for me, state in world.states.items()
            for name in state.quorum.seats
        )


@dataclass
class Level:
    """The search frontier for one instant of virtual time.

    It stores each serialized state with its number of remaining deviations and the trace that led to it.
    """

    left: dict[bytes, int] = field(default_factory=dict)
    # Indexed by the number of remaining deviations.
    todo: list[list[tuple[bytes, tuple[str, ...]]]] = field(default_factory=list)

    def add(self, content: bytes, left: int, story: tuple[str, ...]) -> None:
        """Queue a state, unless it was already queued with at least as many deviations remaining."""
        digest = hashlib.blake2b(content, digest_size=12).digest()
        if self.left.get(digest, -1) < left:
            self.left[digest] = left
            while len(self.todo) <= left:
                self.todo.append([])
            self.todo[left].append((content, story))

    def pop(self) -> tuple[bytes, int, tuple[str, ...]] | None:
        """Remove and return a state with the most deviations remaining, or return None if the frontier is
        empty.
        """
        while self.todo:
            if self.todo[-1]:
                content, trace = self.todo[-1].pop()
                remaining = len(self.todo) - 1
                if self.left[hashlib.blake2b(content, digest_size=12).digest()] == remaining:
                    return content, remaining, trace
            else:
                self.todo.pop()
        return None


def search(
    most: int,
    intervals: int,
    clocks: tuple[int, int] = (0, 0),
    begin: Begin = begun,
) -> Found:
    """Explore every state within `intervals` heartbeat intervals and `max_deviations`, up to the first
    violation.

    A state without remaining deviations follows the default transitions until time advances, and is
    deduplicated only then.
    """
    first, result = begin({A: clocks[0], B: clocks[1]}), Found()
    (owner,) = first.holders()
    level, following, deadline = Level(), Level(), first.now + intervals * STEP_MS
    level.add(first.frozen(), most, ())
    while True:
        if (entry := level.pop()) is None:
            if not following.left:
                return result
            level, following = following, Level()
            continue
        content, remaining, trace = entry
        world = Small.thawed(content)
        now = world.now
        current_trace = trace
        try:
            for description, act in deviations(world) if remaining else ():
                after, current_trace = Small.thawed(content), (*trace, description)
                result.moves += 1
                act(after)
                if after.now < deadline:
                    (following if after.now > now else level).add(
                        after.frozen(), remaining - 1, current_trace
                    )
            current_trace = trace
            while world.now == now:
                result.look(world, owner)
                description, act = usual(world)
                current_trace = (*trace, description)
                result.moves += 1
                act(world)
                if remaining:
                    break
        except AssertionError as error:
            result.broken = (*current_trace, str(error))
            return result
        if world.now < deadline:
            (following if world.now > now else level).add(world.frozen(), remaining, trace)


def main() -> int:
    """Run all searches in parallel. Return 0 if no invariant was violated, otherwise 1."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.search", description=__doc__)
    parser.add_argument("--deviations", type=int, default=2)
    parser.add_argument("--intervals", type=int, default=8)
    args = parser.parse_args()
    started_at = time.monotonic()
    searches = [
        (args.deviations, args.intervals, clocks, initial_state)
        for initial_state in BEGINNINGS
        for clocks in CLOCKS
        if initial_state is begun or clocks == CLOCKS[2]  # A slow clock gives the owner its longest lease.
    ]
    # Replacing a host takes many intervals, so these searches run twice as long, with one deviation.
    searches += [(1, 2 * args.intervals, CLOCKS[2], initial_state) for initial_state in REPLACING]
    results = list[Found]()
    with ProcessPoolExecutor() as pool:
        running = [pool.submit(search, *arguments) for arguments in searches]
        for (max_deviations, intervals, clocks, initial_state), future in zip(searches, running, strict=True):
            results.append(result := future.result())
            summary = f"{result.states:,} states, {result.moves:,} transitions; {dict(result.seen)}"
            print(
                f"{initial_state.__name__}, clock drift {clocks}, "
                f"up to {max_deviations} deviations in {intervals} intervals: {summary}",
                flush=True,
            )
            if result.broken:
                print("  " + "\n  ".join(result.broken), flush=True)
    print(f"{time.monotonic() - started_at:.0f} s")
    return 1 if any(finished.broken for finished in results) else 0


if __name__ == "__main__":
    sys.exit(main())
