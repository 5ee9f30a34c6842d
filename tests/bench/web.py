"""Load balancer benchmarks: request prioritization under overload, throughput, and takeover time."""

from __future__ import annotations

import os
import re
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
from tests.machines.load_balancers import BACKEND_PORT, BACKENDS, BALANCER_SETTINGS, WEB_PORT, Backends
from tests.machines.machine import PATH, PROJECT, Machine
from tests.machines.settings import Settings
from tests.machines.visitors import LoadGenerator, RequestResult

PROGRAMS = ("haproxy", "keepalived", "wrk")
BACKEND_CONCURRENCY, SERVICE_TIME_MS = (
    5,
    100,
)  # With these values, three backends serve 150 requests per second.
RATE = 300.0
QUEUE = 375  # The number of requests that the backends serve in 2.5 s.
ROUNDS = 4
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
PLAIN = """
global
    stats socket /run/plain.sock
defaults
    mode http
    timeout connect 4s
    timeout client 60s
    timeout server 60s
    retries 6
    option redispatch 1
frontend plain
    bind :81
    default_backend plain
backend plain
    balance leastconn
""" + "".join(f"    server {name} {address}:{BACKEND_PORT} check\n" for name, address in BACKENDS.items())
FAST_MEMBER = f"""
defaults
    mode http
    timeout client 60s
frontend member
    bind :{BACKEND_PORT}
    http-request return status 200 content-type text/plain string ready
"""


def figures(times: int, seconds: float) -> Iterator[Figure]:
    """Run the overload, throughput and takeover benchmarks."""
    missing = [program for program in PROGRAMS if shutil.which(program, path=PATH) is None]
    if os.geteuid() != 0 or missing:
        print(f"web: skipped; it requires root and {', '.join(PROGRAMS)}. Run `make setup-bench` as root.")
        return
    yield from _overload(seconds)
    yield from _throughput(times)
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


def _throughput(times: int) -> Iterator[Figure]:
    """Measure the throughput of the kit's HAProxy and of a manually configured one, alternating on the same
    node.
    """
    with ClusterLab(BALANCER_SETTINGS) as lab:
        for address in BACKENDS.values():
            lab.vpc.run("ip", "address", "replace", f"{address}/32", "dev", "lo")
        _run_haproxy(lab.vpc, FAST_MEMBER)
        lab.start()
        lab.begin_on("db-01")
        _run_haproxy(lab.machines["db-01"], PLAIN)
        # wrk cannot set its source address, so a route sets it.
        node_address = str(lab.world.node("db-01").interfaces[0].address)
        lab.vpc.run("ip", "route", "replace", VIRTUAL_ADDRESS, "via", node_address, "src", CLIENTS[0])
        ports = {"the kit's HAProxy": WEB_PORT, "one by hand": 81}
        lab.wait_until(lambda: _wrk(lab.vpc, WEB_PORT, 1)[0], 30, "members answer")
        samples = {name: list[tuple[float, float]]() for name in ports}
        for _ in range(ROUNDS * times):  # Short rounds expose both proxies to the same load on the host.
            for name, port in ports.items():
                samples[name].append(_wrk(lab.vpc, port, 1))
    for name, rounds in samples.items():
        rates, p99s_ms = zip(*rounds, strict=True)
        yield Figure(f"{name}: requests a second", "/s", rates)
        yield Figure(f"{name}: p99 of the answers' times", "ms", p99s_ms)


def _run_haproxy(machine: Machine, text: str) -> None:
    machine.run("sh", "-ec", "cat >/run/bench.cfg; haproxy -D -f /run/bench.cfg", stdin=text)


def _wrk(vpc: Machine, port: int, seconds: int) -> tuple[float, float]:
    """Run wrk, and return the requests per second and the p99 latency in ms. Both are 0 if any request
    failed.
    """
    url = f"http://{VIRTUAL_ADDRESS}:{port}/"
    output = vpc.run(
        "wrk", "-t1", "-c32", f"-d{seconds}s", "--latency", url, timeout_s=seconds + 20, check=False
    )
    rate, p99 = re.search(r"Requests/sec: +([\d.]+)", output), re.search(r"99% +([\d.]+)(us|ms|s)", output)
    if rate is None or p99 is None or "Non-2xx" in output:
        return 0.0, 0.0
    return float(rate[1]), float(p99[1]) * {"us": 0.001, "ms": 1, "s": 1_000}[p99[2]]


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
