"""Run the seeded simulations of real agents, test their mutants, or replay one seed with its trace."""

import argparse
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any

from tests.simulation.services import registry
from tests.simulation.services.registry import MUTANTS, SIMULATIONS

COMMAND = "python -m tests.simulation.services"
MAX_MUTANT_SEEDS = 60
Map = Callable[..., Iterator[Any]]


def run_simulations(names: list[str], first: int, count: int | None, run_all: Map) -> int:
    failures = 0
    for name in names:
        seeds, started = range(first, first + (count or SIMULATIONS[name].seeds)), time.monotonic()
        failed = 0
        for seed, violation in zip(
            seeds, run_all(partial(registry.find_violation, name), seeds), strict=True
        ):
            if violation:
                failed += 1
                print(
                    f"{violation.splitlines()[0]}\n    replay: {COMMAND} {name} --replay {seed}", flush=True
                )
        print(
            f"{name}: {failed} of {len(seeds)} seeds failed ({time.monotonic() - started:.0f} s)", flush=True
        )
        failures += failed
    return 1 if failures else 0


def run_mutants(names: list[str], max_seeds: int, run_all: Map) -> int:
    survivors = 0
    for name, found in zip(names, run_all(partial(registry.detect, max_seeds=max_seeds), names), strict=True):
        survivors += found is None
        result = f"seed {found[0]:<4} {found[1].splitlines()[0][:100]}" if found else "NOT FOUND"
        print(f"{name:<43} {result}", flush=True)
    print(f"{len(names) - survivors} of {len(names)} found")
    return 1 if survivors else 0


def replay(name: str, seed: int) -> int:
    with registry.mutated(name if name in MUTANTS else None):
        violation = registry.find_violation(
            MUTANTS[name].simulation if name in MUTANTS else name, seed, print
        )
    print(violation or "No property was violated.")
    return 1 if violation else 0


def main() -> int:
    registry.load()
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument(
        "names", nargs="*", help=f"mutants or simulations (default: {', '.join(SIMULATIONS)})"
    )
    parser.add_argument("--seeds", type=int, help="the number of seeds of each (default: its own number)")
    parser.add_argument("--first", type=int, default=0, help="the first seed of each simulation")
    parser.add_argument("--mutants", action="store_true", help="check that the mutants are detected")
    parser.add_argument("--replay", type=int, metavar="SEED", help="print the trace of one seed")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="the number of processes")
    args = parser.parse_args()
    known = (
        [*SIMULATIONS, *MUTANTS] if args.replay is not None else [*(MUTANTS if args.mutants else SIMULATIONS)]
    )
    if unknown := [name for name in args.names if name not in known]:
        parser.error(f"unknown name {unknown[0]}; choose from {', '.join(known)}")
    if args.replay is not None:
        if len(args.names) != 1:
            parser.error("--replay needs the name of one simulation or mutant")
        return replay(args.names[0], args.replay)
    with ProcessPoolExecutor(args.jobs, initializer=registry.load) as pool:
        if args.mutants:
            return run_mutants(args.names or known, args.seeds or MAX_MUTANT_SEEDS, pool.map)
        return run_simulations(args.names or known, args.first, args.seeds, pool.map)


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":  # The order of a set of names must be the same in a replay.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    sys.exit(main())
