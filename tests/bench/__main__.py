"""Run the cluster's benchmarks and print each result next to its budget.

All results are also written to build/bench.json. The exit code is 1 if a measurement fails or, with --strict,
if a result misses its budget.
"""

import argparse
import json
import os
import platform
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from tests.bench import (
    backend_faults,
    cache,
    commands,
    console,
    cost,
    crowded_host,
    data_copy,
    forwarding,
    health_checks,
    history,
    large_cluster,
    lease,
    manager_comparison,
    many_connections,
    many_hierarchies,
    mirror,
    mirror_cpu,
    mirror_return,
    mirror_switchover,
    outages,
    real_stack,
    restore,
    route_flip,
    scaling,
    stranded_clients,
    stress,
    throughput,
    web,
    zones,
)
from tests.bench.figures import TABLE_HEADER, Figure
from tests.machines.machine import PROJECT
from tests.released.checkout import PREVIOUS_RELEASE

OUTPUT = PROJECT / "build/bench.json"


def main() -> int:
    """Run the benchmarks that are named on the command line, or all of them, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="use fewer repetitions, for development")
    parser.add_argument("--strict", action="store_true", help="exit with 1 if a result misses its budget")
    parser.add_argument(
        "part", nargs="*", help="run only these benchmarks: " + ", ".join(_benchmarks(quick=True))
    )
    parser.add_argument(
        "--row",
        action="append",
        choices=mirror.ROWS,
        help="measure only this row of the `mirror` benchmark; may be repeated",
    )
    options = parser.parse_args()
    parts = _benchmarks(quick=options.quick, mirror_rows=options.row or mirror.ROWS)
    if unknown := [name for name in options.part if name not in parts]:
        parser.error(f"unknown benchmark: {', '.join(unknown)}")

    started_at, figures, failed = time.monotonic(), list[Figure](), list[str]()
    print(f"{_describe_host()}\n\n{TABLE_HEADER}", flush=True)
    for name in options.part or parts:
        try:
            for figure in parts[name]():
                figures.append(figure)
                print(figure.line(), flush=True)
        except Exception:  # noqa: BLE001 (one failed benchmark must not cancel the others)
            traceback.print_exc()
            failed.append(name)
        _write_results(OUTPUT, figures)  # The run may be interrupted.
    over = sum(figure.misses_budget for figure in figures)
    took_s = time.monotonic() - started_at
    print(
        f"\n{over} of {len(figures)} results missed their budget. Final load: {os.getloadavg()[0]:.1f}. "
        f"Results: {OUTPUT.relative_to(PROJECT)}. Duration: {took_s:.0f} s."
    )
    if failed:
        print(f"These benchmarks failed: {', '.join(failed)}.")
    return int(bool(failed) or (options.strict and over > 0))


def _benchmarks(*, quick: bool, mirror_rows: Sequence[str] = ()) -> dict[str, Callable[[], Iterator[Figure]]]:
    times = 3 if quick else 10
    return {
        "stack": lambda: real_stack.figures(3 if quick else 5, 60 if quick else 120, None),
        "stack-previous": lambda: real_stack.figures(
            3 if quick else 5, 60 if quick else 120, PREVIOUS_RELEASE
        ),
        "balanced": lambda: outages.outages("balanced", times),
        "fast": lambda: outages.outages("fast", times),
        "releases": lambda: outages.switchover_by_release(2 * times),
        "zones": lambda: zones.figures(1 if quick else 3),
        "address-and-route": lambda: outages.address_and_route(times),
        "address-beside-route": lambda: outages.address_beside_route(times),
        "removal": lambda: outages.removal(times),
        "connections": lambda: stranded_clients.figures(1 if quick else times),
        "many-connections": lambda: many_connections.figures(20_000),
        "crowded-host": lambda: crowded_host.figures(3 if quick else 5),
        "crashes": lambda: cost.crashes(times),
        "idle": lambda: cost.idle(5 if quick else 30),
        "health-checks": lambda: health_checks.figures(5 if quick else 30),
        "memory": cost.memory_without_aws,
        "status": lambda: cost.status(times),
        "crowd": lambda: large_cluster.figures("balanced", 30 if quick else 60),
        "crowd-conservative": lambda: large_cluster.figures("conservative", 30 if quick else 60),
        "growth": lambda: scaling.growth(quick=quick),
        "hierarchies": lambda: many_hierarchies.figures(1 if quick else 2),
        "history": lambda: history.figures(times),
        "first-starts": lambda: lease.first_starts(1 if quick else 10, None),
        "first-starts-previous": lambda: lease.first_starts(1 if quick else 10, PREVIOUS_RELEASE),
        "overload": lambda: lease.overload(20 if quick else 60, None),
        "overload-previous": lambda: lease.overload(20 if quick else 60, PREVIOUS_RELEASE),
        "beside-previous": lambda: lease.beside_previous(1 if quick else 3, 15 if quick else 40),
        "hierarchies-pacemaker": many_hierarchies.pacemaker,
        "console": lambda: console.heartbeats(15 if quick else 60),
        "route-flip": lambda: route_flip.figures(times),
        "mirror": lambda: mirror.figures(mirror_rows, 3 if quick else 8),
        "mirror-cpu": lambda: mirror_cpu.figures(1 if quick else 3),
        "mirror-return": mirror_return.resync_sizes,
        "mirror-failover": lambda: mirror_return.failovers(1 if quick else 3),
        "mirror-switchover": lambda: mirror_switchover.figures(1 if quick else 3, None),
        "mirror-switchover-previous": lambda: mirror_switchover.figures(1 if quick else 3, PREVIOUS_RELEASE),
        "restore": lambda: restore.figures(256 if quick else 2_048),
        "commands": commands.figures,
        "data-copy": lambda: data_copy.figures(20_000 if quick else 200_000, 256 if quick else 1_024),
        "peers": lambda: manager_comparison.figures(times, 15 if quick else 60),
        "web": lambda: web.figures(3 if quick else 7, 20 if quick else 60),
        "throughput": lambda: throughput.figures(8 if quick else 20),
        "cache": lambda: cache.figures(5 if quick else 10),
        "forwarding": lambda: forwarding.figures(5 if quick else 15),
        "members": lambda: backend_faults.figures(times),
        "stress-balanced": lambda: stress.false_failovers("balanced", 60 if quick else 600),
        "stress-fast": lambda: stress.false_failovers("fast", 60 if quick else 600),
    }


def _describe_host() -> str:
    """Describe the host on which the benchmarks run: cores, kernel, Python version and current load."""
    load = os.getloadavg()[0]
    return (
        f"{os.cpu_count()} cores, Linux {platform.release()}, Python {platform.python_version()}, "
        f"load {load:.1f} at the start; both nodes, the client and the AWS test server run on this host"
    )


def _write_results(path: Path, figures: list[Figure]) -> None:
    path.parent.mkdir(exist_ok=True)
    content = {"machine": _describe_host(), "figures": [figure.as_json() for figure in figures]}
    path.write_text(json.dumps(content, indent=2) + "\n")


if __name__ == "__main__":
    sys.exit(main())
