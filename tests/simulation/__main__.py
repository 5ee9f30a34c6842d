"""`python -m tests.simulation --seeds 2000`: many seeds on every core; prints figures, or the failure."""

from __future__ import annotations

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
from tests.simulation import faults, options, run, voters

WORLDS = ("all", "changing", "voters")
MOST_SHOWN = 5
BATCH = 10  # seeds


def main() -> int:
    """0 if nothing was violated."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=200, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first one")
    parser.add_argument(
        "--scale", type=int, default=0, help="times the balanced preset; 0: drawn by the seed"
    )
    parser.add_argument(
        "--worlds",
        choices=WORLDS,
        default="all",
        help="changing: those alone whose configuration changes; voters: others, whose nodes come and go",
    )
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--replay", type=Path, help="a scenario file instead")
    parser.add_argument("--into", type=Path, default=Path(), help="where scenario files of failures go")
    args = parser.parse_args()
    if args.replay:
        run.replay(args.replay)
        print("nothing was violated")
        return 0
    began, cpu = time.monotonic(), os.times()
    step = 2 if args.worlds == "changing" else 1  # the even ones: see `faults`
    seeds = range(args.first, args.first + step * args.seeds, step)
    live = voters.live if args.worlds == "voters" else _live
    total, failed = several(seeds, args.scale, args.jobs, live)
    after = os.times()
    cpu_s = after.children_user + after.children_system - cpu.children_user - cpu.children_system
    print(told(total, cpu_s, time.monotonic() - began))
    for seed in failed[:MOST_SHOWN]:
        if live is _live:
            explain(seed, args.scale, args.into)
        else:
            _retell(seed, args.scale)
    print(f"{len(failed)} of {args.seeds} seeds failed: {failed}" if failed else "nothing was violated")
    return 1 if failed else 0


def _live(seed: int, scale: int) -> World:
    chosen = options.draw(seed, scale=scale)
    return run.live(chosen, faults.draw(chosen, people=True))


def several(
    seeds: range, scale: int, jobs: int, live: Callable[[int, int], World] = _live
) -> tuple[run.Figures, list[int]]:
    """What they were worth together, and which failed."""
    batches = [seeds[i : i + BATCH] for i in range(0, len(seeds), BATCH)]
    total, failed = run.Figures(), list[int]()
    fork = get_context("fork")  # a process that is started in another way doesn't find this file's functions
    with ProcessPoolExecutor(jobs, fork, initializer=gc.freeze) as pool:  # what is loaded stays
        for figures, bad in pool.map(partial(_batch, scale, live), batches):
            total.take_in(figures)
            failed += bad
    return total, failed


def _batch(scale: int, live: Callable[[int, int], World], seeds: range) -> tuple[run.Figures, list[int]]:
    figures, failed = run.Figures(), list[int]()
    for seed in seeds:
        gc.disable()  # a world that lives makes little garbage in circles; it takes a quarter of the time
        try:
            figures.add(live(seed, scale))
        except AssertionError:
            failed.append(seed)
        finally:
            gc.enable()
            gc.collect()
    return figures, failed


def told(total: run.Figures, cpu_s: float, wall_s: float) -> str:
    """The figures, and how often each thing happened."""
    hours, preset_s = total.simulated_ms / 3_600_000, total.grants * 2
    pace = hours / max(cpu_s, 0.01) * 60
    lines = [
        f"{total.worlds:,} worlds, {hours:,.0f} cluster-hours: {total.grants:,} times their own dead_after,",
        f"or {preset_s / 3_600:,.1f} h at the balanced preset; {total.faults:,} faults",
        f"{cpu_s:,.0f} s of CPU in {wall_s:,.0f} s: {pace:,.0f} cluster-hours a CPU-minute",
    ]
    return "\n".join([*lines, *(f"{n:>12,} {what}" for what, n in sorted(total.counts.items()))])


def explain(seed: int, scale: int, into: Path) -> None:
    """Shrink a failure, say how to see it again, write its scenario."""
    chosen = options.draw(seed, scale=scale)
    schedule = run.shrunk(chosen, faults.draw(chosen, people=True))
    path = run.written(chosen, schedule, scale, into)
    head = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=False, timeout=10
    )
    print(f"\nseed {seed} at commit {head.stdout.strip() or 'unknown'}, {len(schedule)} faults are enough:")
    print("\n".join(map(str, schedule)))
    broken = run.fails(chosen, schedule)
    print(f"{broken}\n" + "\n".join(getattr(broken, "__notes__", [])))
    print(f"again: python -m tests.simulation --replay {path}")


def _retell(seed: int, scale: int) -> None:
    """What led to the violation; `shrunk` knows nothing of an operator who changes voters."""
    try:
        voters.live(seed, scale)
    except AssertionError as broken:
        print(f"\nseed {seed}: {broken}\n" + "\n".join(getattr(broken, "__notes__", [])))


if __name__ == "__main__":
    sys.exit(main())
