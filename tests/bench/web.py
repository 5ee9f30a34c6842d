"""Load balancer benchmarks: request prioritization under overload, and takeover time."""

import os
import shutil
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import median

from tests.bench.balancers import Kagemusha, Keepalived
from tests.bench.figures import Figure
from tests.bench.pairs import APPLICATION_PORT
from tests.docs import overload
from tests.machines.client import now_s
from tests.machines.lab import CLIENTS, VIRTUAL_ADDRESS, ClusterLab
from tests.machines.load_balancers import BALANCER_SETTINGS, WEB_PORT, Backends
from tests.machines.machine import PATH, PROJECT, Machine
from tests.machines.settings import Settings
from tests.machines.visitors import LoadGenerator, RequestResult

PROGRAMS = ("haproxy", "keepalived")
BACKEND_CONCURRENCY, SERVICE_TIME_MS = (
    5,
    100,
)  # With these values, three backends serve 150 requests per second.
RATE = 300.0
QUEUE = 375  # The number of requests that the backends serve in 2.5 s.
WARM_UP_S = 4.0  # The time for the queue to reach its maximum length.
PATHS = {"platinum": "/orders/1", "gold": "/basket/1", "others": "/"}
REQUEST_MIX = [
    PATHS[name] for name in ("platinum", *("gold", "others", "others") * 2, "platinum", "gold", "others")
]
GOALS_S = {"platinum": 1.25, "gold": 3.0}
QUEUED: Settings = {
    **BALANCER_SETTINGS,
    "pool.shop.max_concurrent_requests": BACKEND_CONCURRENCY,
    "pool.shop.max_queued": QUEUE,
}
CLASSES: Settings = {
    "class.platinum": {"importance": 1, "goal": "1250ms", "paths": ["/orders/*"]},
    "class.gold": {"importance": 2, "goal": "3s", "paths": ["/basket/*"]},
}


def figures(times: int, seconds: float) -> Iterator[Figure]:
    """Run the overload and takeover benchmarks."""
    missing = [program for program in PROGRAMS if shutil.which(program, path=PATH) is None]
    if os.geteuid() != 0 or missing:
        print(f"web: skipped; it requires root and {', '.join(PROGRAMS)}. Run `make setup-bench` as root.")
        return
    yield from _overload(seconds)
    yield from _takeovers(times)


def _overload(seconds: float) -> Iterator[Figure]:
    results = dict[str, Mapping[str, overload.ClassResult]]()
    for variant, classes in (("without classes", {}), ("with classes", CLASSES)):
        with ClusterLab({**QUEUED, **classes}) as lab:
            visits = _visits(lab, seconds)
        late_ms = sorted(visit.late_ms for visit in visits)[len(visits) * 99 // 100]
        yield Figure(f"{variant}: the client itself was late by, p99", "ms", (late_ms,))
        results[variant] = {name: _served(path, visits) for name, path in PATHS.items()}
        for name, served in results[variant].items():
            yield Figure(f"{variant}: {name}, p5, median and p95", "s", served.took_s, GOALS_S.get(name))
            yield Figure(f"{variant}: {name}, refused", "% of them", (served.refused_percent,))
    share = results["with classes"]["others"].share_percent
    yield Figure("with classes: others, of all answers", "% of them", (share,), 2.0, at_least=True)
    build = PROJECT / "build"
    build.mkdir(exist_ok=True)
    (build / "overload.svg").write_text(overload.draw(results, GOALS_S))
    print("\nFor docs/reference/benchmarks.md, with build/overload.svg as docs/images/overload.svg:\n")
    print(overload.table(results), end="\n\n")


def _visits(lab: ClusterLab, seconds: float) -> list[RequestResult]:
    """Overload the load balancer, and return the requests that were due during `seconds` with a full
    queue.
    """
    Backends(lab.vpc, BACKEND_CONCURRENCY, SERVICE_TIME_MS)
    lab.start()
    lab.begin_on("db-01")
    visitors = LoadGenerator(lab.vpc, (VIRTUAL_ADDRESS, WEB_PORT), CLIENTS[0], RATE, REQUEST_MIX)
    lab.wait_until(visitors.results, 30, "a visitor is answered")
    set_realtime_priority(lab.vpc)
    time.sleep(WARM_UP_S)
    since_s = now_s()
    time.sleep(seconds + 10)  # The extra 10 s let the last requests complete.
    return [visit for visit in visitors.results(since_s) if visit.due_s < since_s + seconds]


def set_realtime_priority(vpc: Machine) -> None:
    """Give all processes of the lab real-time priority, so that other load on the host does not slow them
    down.
    """
    for pid in vpc.everything():
        for thread in Path(f"/proc/{pid}/task").iterdir():
            os.sched_setscheduler(int(thread.name), os.SCHED_RR, os.sched_param(20))


def _served(path: str, visits: list[RequestResult]) -> overload.ClassResult:
    class_visits = [visit for visit in visits if visit.path == path]
    took_s = sorted(visit.took_ms / 1_000 for visit in class_visits if visit.status == 200)
    succeeded = [visit for visit in visits if visit.status == 200]
    if not took_s:
        return overload.ClassResult((0.0, 0.0, 0.0), 100.0, 0.0)
    return overload.ClassResult(
        took_s=(took_s[len(took_s) // 20], median(took_s), took_s[len(took_s) * 95 // 100]),
        refused_percent=100 * (1 - len(took_s) / len(class_visits)),
        share_percent=100 * len(took_s) / len(succeeded),
    )


def _takeovers(times: int) -> Iterator[Figure]:
    """Measure the outage after the active load balancer is disconnected, under Kagemusha and under
    keepalived.
    """
    for make in (lambda: Kagemusha("fast"), lambda: Keepalived("advert_int 0.1", version=3, priority=250)):
        with make() as pair:
            pair.start()
            outages_s = list[float]()
            for _ in range(times):
                active, _standby = pair.roles()
                outages_s.append(pair.outage_s(APPLICATION_PORT, pair.cut_off))
                pair.power_cycle(active)
            yield Figure(f"{pair.title}, HAProxy: node cut off", "s", tuple(outages_s))
