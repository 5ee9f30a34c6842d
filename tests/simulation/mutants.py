"""Breaks the protocol, one way at a time, to see that the rules notice.

`python -m tests.simulation.mutants [--seeds 400] [name …]` prints, for each breakage, the schedule that was
made for it (`directed`) or else the first seed that found it, and what it broke; it ends with 1 if one was
found by none.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from unittest.mock import patch

from tests.simulation import (
    breakages_by_people,
    breakages_of_lifeline,
    breakages_of_reach,
    breakages_of_voters,
    directed,
    directed_lifeline,
    directed_reach,
    directed_voters,
    faults,
    options,
    run,
)
from tests.simulation.breakages import MUTANTS

SCALE = 100
SCHEDULES = directed.SCHEDULES | directed_voters.SCHEDULES | directed_reach.SCHEDULES
SCHEDULES |= directed_lifeline.SCHEDULES
# They enter their own in MUTANTS.
FURTHER = (breakages_by_people, breakages_of_voters, breakages_of_reach, breakages_of_lifeline)
BY_PEOPLE = ("another_name_is_another_service", "a_new_name_waits_for_nobody", "a_new_disk_is_no_loss")


@contextmanager
def broken(name: str) -> Iterator[None]:
    """The protocol with this one breakage."""
    patches = [patch.object(*each) for each in MUTANTS[name]()]
    for each in patches:
        each.start()
    try:
        yield
    finally:
        for each in patches:
            each.stop()


def hunt(name: str, seeds: Iterable[int]) -> tuple[int, int, str] | None:
    """The first seed that finds it and holds without it, how many were tried, and what it broke."""
    for tried, seed in enumerate(seeds, start=1):
        chosen = options.draw(seed, scale=SCALE)
        schedule = faults.draw(chosen, people=name in BY_PEOPLE)
        with broken(name):
            violation = run.fails(chosen, schedule)
        if violation is not None and run.fails(chosen, schedule) is None:
            return seed, tried, str(violation).splitlines()[0]
    return None


def find(name: str, seeds: Iterable[int]) -> str:
    """How it was found, and what it broke; empty if it wasn't."""
    schedule = SCHEDULES.get(name)
    if schedule is not None:
        with broken(name):
            violation = directed.fails(schedule)
        if violation is not None and directed.fails(schedule) is None:
            return f"schedule {schedule.__name__}  {violation}"
    if (trace := hunt(name, seeds)) is None:
        return ""
    seed, tried, broke = trace
    return f"seed {seed:<4} {tried:>4} tried  {broke[:90]}"


def main() -> int:
    """0 if every breakage was found."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", help="these only")
    parser.add_argument("--seeds", type=int, default=500, help="at most so many for each")
    parser.add_argument("--first", type=int, default=0)
    args = parser.parse_args()
    names = args.names or list(MUTANTS)
    survivors, seeds = 0, range(args.first, args.first + args.seeds)
    with ProcessPoolExecutor(os.cpu_count()) as pool:
        found = pool.map(find, names, [seeds] * len(names))
        for name, told in zip(names, found, strict=True):
            survivors += not told
            print(f"{name:<43} {told or 'NOT FOUND'}", flush=True)
    print(f"{len(names) - survivors} of {len(names)} found")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
