"""Run random cluster simulations in parallel, and print statistics and any invariant violations.

Example: `python -m tests.simulation --seeds 2000`
"""

import argparse
import gc
import os
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from tests.simulated.world import World
from tests.simulation import (
    faults,
    incremental,
    options,
    readiness,
    relations,
    restored_disks,
    run,
    shared_faults,
    voters,
)

WORLDS = ("all", "changing", "voters", "relations", "readiness", "restored", "shared", "incremental")
MAX_FAILURES_SHOWN = 5
BATCH_SIZE = 10  # The number of seeds that a worker process runs at a time.


def main() -> int:
    """Run the simulations that the command line selects. Return 0 if no invariant was violated,
    otherwise 1.
    """
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=200, help="number of seeds to run")
    parser.add_argument("--first", type=int, default=0, help="first seed to run")
    parser.add_argument(
        "--scale",
        type=int,
        default=0,
        help="factor for all times of the balanced preset; 0 lets each seed choose one",
    )
    parser.add_argument(
        "--worlds",
        choices=WORLDS,
        default="all",
        help="changing: only the seeds with configuration changes; "
        "voters: a separate set of clusters in which voters are added, removed and replaced; "
        "relations: a separate set with hierarchies that wait for and avoid each other; "
        "readiness: a separate set in which the readiness of the standbys flaps; "
        "restored: a separate set in which the disks of mirrors go back in time; "
        "shared: a separate set in which an application fails on some or all nodes; "
        "incremental: a separate set with batches and queued campaigns, compared with full reconciliation",
    )
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--replay", type=Path, help="replay this scenario file instead of running seeds")
    parser.add_argument(
        "--into", type=Path, default=Path(), help="directory for the scenario files of failed seeds"
    )
    args = parser.parse_args()
    if args.replay:
        run.replay(args.replay)
        print("No invariant was violated.")
        return 0
    started_at, cpu = time.monotonic(), os.times()
    step = 2 if args.worlds == "changing" else 1  # Only even seeds change the configuration (see `faults`).
    seeds = range(args.first, args.first + step * args.seeds, step)
    run_one = {
        "voters": voters.run_seed,
        "relations": relations.run_seed,
        "readiness": readiness.run_seed,
        "restored": restored_disks.run_seed,
        "shared": shared_faults.run_seed,
        "incremental": incremental.run_seed,
    }.get(args.worlds, _run_seed)
    total, failed = run_seeds(seeds, args.scale, args.jobs, run_one)
    after = os.times()
    cpu_s = after.children_user + after.children_system - cpu.children_user - cpu.children_system
    print(format_summary(total, cpu_s, time.monotonic() - started_at))
    for seed in failed[:MAX_FAILURES_SHOWN]:
        if run_one is _run_seed:
            report_failure(seed, args.scale, args.into)
        else:
            _report_unshrunk_failure(run_one, seed, args.scale)
    print(f"{len(failed)} of {args.seeds} seeds failed: {failed}" if failed else "No invariant was violated.")
    return 1 if failed else 0


def _run_seed(seed: int, scale: int) -> World:
    chosen = options.generate(seed, scale=scale)
    return run.simulate(chosen, faults.generate(chosen, operator_faults=True, correlated=True))


def run_seeds(
    seeds: range, scale: int, jobs: int, run_one: Callable[[int, int], World] = _run_seed
) -> tuple[run.Statistics, list[int]]:
    """Run the seeds in `jobs` processes. Return their combined statistics and the seeds that failed."""
    batches = [seeds[i : i + BATCH_SIZE] for i in range(0, len(seeds), BATCH_SIZE)]
    total, failed = run.Statistics(), list[int]()
    # A process that is not forked cannot import the functions of this `__main__` module.
    fork = get_context("fork")
    # The garbage collector can skip the objects that are already loaded.
    with ProcessPoolExecutor(jobs, fork, initializer=gc.freeze) as pool:
        for statistics, batch_failures in pool.map(partial(_run_batch, scale, run_one), batches):
            total.merge(statistics)
            failed += batch_failures
    return total, failed


def _run_batch(
    scale: int, run_one: Callable[[int, int], World], seeds: range
) -> tuple[run.Statistics, list[int]]:
    statistics, failed = run.Statistics(), list[int]()
    for seed in seeds:
        # A simulation creates few reference cycles, and collecting them takes a quarter of the time.
        gc.disable()
        try:
            statistics.add(run_one(seed, scale))
        except AssertionError:
            failed.append(seed)
        finally:
            gc.enable()
            gc.collect()
    return statistics, failed


def format_summary(total: run.Statistics, cpu_s: float, wall_s: float) -> str:
    """Format the summary of a run: simulated time, speed, and the count of each kind of event."""
    hours, preset_s = total.simulated_ms / 3_600_000, total.grants * 2
    pace = hours / max(cpu_s, 0.01) * 60
    lines = [
        f"Simulated {total.worlds:,} clusters for {hours:,.0f} cluster-hours with {total.faults:,} faults.",
        f"That is {total.grants:,} times dead_after, or {preset_s / 3_600:,.1f} h at the balanced preset.",
        f"Used {cpu_s:,.0f} s of CPU in {wall_s:,.0f} s: {pace:,.0f} cluster-hours per CPU-minute.",
    ]
    return "\n".join([*lines, *(f"{n:>12,} {event}" for event, n in sorted(total.counts.items()))])


def report_failure(seed: int, scale: int, into: Path) -> None:
    """Shrink a failing seed's fault schedule, write it to a scenario file, and print the command to replay
    it.
    """
    chosen = options.generate(seed, scale=scale)
    schedule = run.shrink(chosen, faults.generate(chosen, operator_faults=True, correlated=True))
    path = run.write_scenario(chosen, schedule, scale, into)
    head = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=False, timeout=10
    )
    print(f"\nSeed {seed} fails at commit {head.stdout.strip() or 'unknown'} with {len(schedule)} faults:")
    print("\n".join(map(str, schedule)))
    violation = run.find_violation(chosen, schedule)
    print(f"{violation}\n" + "\n".join(getattr(violation, "__notes__", [])))
    print(f"To replay: python -m tests.simulation --replay {path}")


def _report_unshrunk_failure(run_one: Callable[[int, int], World], seed: int, scale: int) -> None:
    """Rerun a failing seed of a separate set, and print the violation and the notices that preceded it.

    Such a seed cannot be shrunk, because a scenario file describes only the default clusters.
    """
    try:
        run_one(seed, scale)
    except AssertionError as violation:
        print(f"\nSeed {seed} fails: {violation}\n" + "\n".join(getattr(violation, "__notes__", [])))


if __name__ == "__main__":
    sys.exit(main())
