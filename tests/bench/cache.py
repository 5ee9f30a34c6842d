"""Compare the cost of a cache hit with that of a proxied request, for a static file of 1 KB on nginx.

wrk alternates between load balancers with and without a cache. The cost is the CPU time of wrk, HAProxy and
nginx together, which depends less on the host's other load than the throughput does.
"""

import os
import re
import resource
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median

import psutil

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.core.ids import Tag
from agent.process.runner import Runner
from recovery_kits.contract import Site
from recovery_kits.testing import tools as usual
from tests.bench.figures import Figure
from tests.kits.haproxy.clients import admin_command, admin_socket_path, free_address, serving
from tests.machines.machine import PATH, wait_until

TARGET = 2.0
TIMEOUT_S = 30.0
NGINX = """
daemon off;
master_process off;
pid {folder}/nginx.pid;
events {{}}
http {{
    access_log off;
    server {{
        listen {at};
        root {folder};
        location /static {{ add_header Cache-Control max-age=3600; }}
    }}
}}
"""


def figures(rounds: int) -> Iterator[Figure]:
    """Measure proxied requests, hits and misses, in `rounds` rounds each."""
    if os.geteuid() != 0 or not all(shutil.which(name, path=PATH) for name in ("haproxy", "nginx", "wrk")):
        print("cache: skipped, because it requires root, haproxy, nginx and wrk.")
        return
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kage-lb-")))
        backend = free_address()
        for name in ("static", "uncacheable"):
            (folder / name).write_bytes(bytes(1_024))
        (folder / "nginx.conf").write_text(NGINX.format(folder=folder, at=backend))
        argv = ("nginx", "-e", "stderr", "-c", folder / "nginx.conf")
        nginx = stack.enter_context(subprocess.Popen(argv, env={"PATH": PATH}))
        stack.callback(nginx.kill)
        wait_until((folder / "nginx.pid").exists, TIMEOUT_S, "nginx listens")
        site, pids, urls = Site(cluster="bench", state_dir=folder, runtime_dir=folder), [nginx.pid], []
        for tag, size in (("plain", None), ("cached", 64)):
            tools = replace(usual(Runner(folder / "output")), site=site, tag=Tag(tag))
            pool = Pool("shop", PoolTable(members=(str(backend),), check="tcp", cache_mib=size))
            at = stack.enter_context(serving(tools, pool, access_log="off", raw=("global: nbthread 1",)))
            info = admin_command(admin_socket_path(tools), "show info")
            pids.append(int(re.findall(r"(?m)^Pid: (\d+)", info)[0]))
            urls.append(f"http://{at}/static")
        urls.append(f"http://{at}/uncacheable")
        proxied, hits, misses = zip(
            *([_measure(url, pids) for url in urls] for _ in range(rounds)), strict=True
        )
    yield Figure("no cache: requests per CPU second", "/s", proxied)
    for name, rates, target in (("cache hits", hits, TARGET), ("cache misses", misses, None)):
        ratios = [rate / base for rate, base in zip(rates, proxied, strict=True)]
        details = f"median of {rounds} rounds, from {min(ratios):.2f} to {max(ratios):.2f}"
        yield Figure(f"{name}: ratio to no cache", "of it", (median(ratios),), target, details, at_least=True)


def _measure(url: str, servers: Sequence[int]) -> float:
    """Run wrk, and return the requests per CPU second. Raise RuntimeError if a request fails."""

    def cpu_s() -> float:
        client_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        return float(client_s + sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in servers))

    before_s = cpu_s()
    output = subprocess.check_output(("wrk", "-t1", "-c32", "-d2s", url), text=True, timeout=TIMEOUT_S)
    total = re.search(r"\b([1-9]\d*) requests in", output)
    if total is None or "Non-2xx" in output or "Socket errors" in output:
        raise RuntimeError(f"requests to {url} failed:\n{output}")
    return int(total[1]) / (cpu_s() - before_s)
