"""Compare the CPU cost of packet forwarding and of self-balancing with that of one proxying HAProxy.

One cluster of real agents runs a load balancer for each mode, and wrk alternates between them. The cost is
the CPU time of wrk, the load balancers and the backends. It includes the kernel's packet processing, which
runs in the context of the sender, but not the agents, which serve all modes at once.
"""

import os
import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from statistics import median
from typing import NamedTuple

from tests.bench.figures import Figure
from tests.kits.haproxy.certificate_files import make_pem
from tests.machines.forwarding import BACKENDS, NODES, RESOURCE, ForwardingLab
from tests.machines.machine import PATH

PORTS = {"proxy": 81, "nat": 82, "direct": 80, "single": 443, "gateways": 444}
SIZES = {"1KB": 1_000, "1MB": 1_000_000}
NAT_ADDRESS, NAT_BACKEND_PORT = "10.9.0.101", 8080  # The backends hold the other address, for `direct`.
NGINX = f"""
user root; pid /run/nginx.pid; events {{}}
http {{
    access_log off; sendfile on; tcp_nopush on; keepalive_requests 1000000;
    server {{ listen 80; listen {NAT_BACKEND_PORT}; root FOLDER; index 1KB; }}
}}
"""
# NAT enables connection tracking for the whole node, for which the other modes must not pay.
_OTHERS = f"!= {{ {PORTS['nat']}, {NAT_BACKEND_PORT} }}"
UNTRACKED = f"""table ip bench {{
    chain skip {{ tcp sport {_OTHERS} tcp dport {_OTHERS} notrack; }}
    chain arriving {{ type filter hook prerouting priority raw; jump skip; }}
    chain leaving {{ type filter hook output priority raw; jump skip; }}
}}
"""
TIMED = "import os, subprocess, sys; subprocess.run(sys.argv[1:], check=True); print(sum(os.times()[2:4]))"


class Cost(NamedTuple):
    """The CPU seconds per request in one round."""

    total_s: float
    owner_s: float  # Of the owner's HAProxy.


def figures(rounds: int) -> Iterator[Figure]:
    """Measure each mode in `rounds` short rounds, or with TLS in a third as many long ones."""
    if os.geteuid() != 0 or not all(shutil.which(name, path=PATH) for name in ("haproxy", "nginx", "wrk")):
        print("forwarding: skipped, because it requires root, haproxy, nginx and wrk.")
        return
    with _configure() as lab:
        _start(lab)
        for size, target in (("1KB", 0.9), ("1MB", 2.0)):
            costs = _alternate(lab, ("proxy", "nat", "direct"), size, rounds)
            for mode in ("nat", "direct"):
                ratios = [cost["proxy"].total_s / cost[mode].total_s for cost in costs]
                yield _figure(f"{mode} / proxy, {size}: requests per CPU second", ratios, target)
        costs = _alternate(lab, ("single", "gateways"), "1KB", max(rounds // 3, 1))
        ratios = [cost["single"].total_s / cost["gateways"].total_s for cost in costs]
        yield _figure("3 gateways / 1, TLS: requests per CPU second", ratios, 0.8)
        ratios = [cost["gateways"].owner_s / cost["single"].owner_s for cost in costs]
        yield _figure("3 gateways / 1, TLS: owner's HAProxy CPU per request", ratios, 0.5, at_least=False)


def _figure(label: str, ratios: Sequence[float], target: float, *, at_least: bool = True) -> Figure:
    details = f"median of {len(ratios)} rounds, from {min(ratios):.2f} to {max(ratios):.2f}"
    return Figure(label, "of it", (median(ratios),), target, details, at_least=at_least)


def _configure() -> ForwardingLab:
    lab = ForwardingLab("lan", {"pool.app.forward": "direct"})  # This gives the backends the address.
    (certificate := lab.directory / "site.pem").write_bytes(b"".join(make_pem("shop.example.com")))
    lab.changes[f"{RESOURCE}.vip.depends_on"] = ["lb", *(f"lb-{mode}" for mode in PORTS)]
    address = {"address": f"{NAT_ADDRESS}/32", "device": "eth0", "announce": True}
    lab.changes[f"{RESOURCE}.vip-nat"] = {"kit": "ip", "depends_on": ["lb-nat"], **address}
    for mode in PORTS:
        members = [f"{lab.address(name)}:{NAT_BACKEND_PORT if mode == 'nat' else 80}" for name in BACKENDS]
        pool: dict[str, object] = {"members": members}
        balancer: dict[str, object] = {"kit": "haproxy", "listen": [_endpoint(lab, mode)], "pool": mode}
        if mode not in {"nat", "direct"}:
            balancer |= {"access_log": "off", "raw": ["global: nbthread 1"]}
        if _uses_tls(mode):
            balancer |= {"certificates": str(certificate), "self_balancing": mode == "gateways"}
        else:
            pool |= {"protocol": "tcp", "forward": mode}
        lab.changes |= {f"{RESOURCE}.lb-{mode}": balancer, f"pool.{mode}": pool}
    return lab


def _endpoint(lab: ForwardingLab, mode: str) -> str:
    return f"{NAT_ADDRESS if mode == 'nat' else lab.vip}:{PORTS[mode]}"


def _uses_tls(mode: str) -> bool:
    return mode in {"single", "gateways"}


def _start(lab: ForwardingLab) -> None:
    for name, size in SIZES.items():
        (lab.directory / name).write_bytes(bytes(size))
    (file := lab.directory / "nginx.conf").write_text(NGINX.replace("FOLDER", str(lab.directory)))
    for name, machine in lab.backends.items():
        machine.spawn("nginx", "-e", "stderr", "-c", str(file), "-g", "daemon off;", log=f"nginx-{name}.log")
    lab.start()
    owner = NODES[0]
    for machine in lab.machines.values():
        machine.run("nft", "-f", "-", stdin=UNTRACKED)

    def is_ready() -> bool:
        pools = [pool.nodes[owner] for pool in lab.api(owner).pools() if owner in pool.nodes]
        gateways = [view.state for pool in pools for view in pool.gateways.values()]
        backends = {member.state for pool in pools for member in pool.members}
        return gateways == ["serving"] * len(NODES) and backends == {"up"}

    lab.wait_until(is_ready, "all gateways and backends serve")


def _alternate(lab: ForwardingLab, modes: Sequence[str], size: str, rounds: int) -> list[dict[str, Cost]]:
    orders = (modes if number % 2 else modes[::-1] for number in range(rounds))
    return [{mode: _measure(lab, mode, size) for mode in order} for order in orders]


def _measure(lab: ForwardingLab, mode: str, size: str) -> Cost:
    url = f"{'https' if _uses_tls(mode) else 'http'}://{_endpoint(lab, mode)}/{size}"
    connections = 6 if size == "1MB" else 30
    # wrk can use a whole core during the TLS handshakes, so they must be a small part of a round.
    duration = "-d15s" if _uses_tls(mode) else "-d1s"
    before = _cpu_times(lab, mode)
    output = lab.client.run(
        sys.executable, "-Sc", TIMED, "wrk", "-t1", f"-c{connections}", duration, "-T9s", url
    )
    used = [end - start for start, end in zip(before, _cpu_times(lab, mode), strict=True)]
    completed = re.search(r"\b([1-9]\d*) requests in", output)
    if completed is None or "Non-2xx" in output or "Socket errors" in output:
        raise RuntimeError(f"requests to {url} failed:\n{output}")
    requests = int(completed[1])
    return Cost((sum(used) + float(output.split()[-1])) / requests, used[0] / requests)


def _cpu_times(lab: ForwardingLab, mode: str) -> list[float]:
    """Return the CPU seconds of one mode's servers on each host, starting with the owner."""
    pattern = f"^nginx|^[^ ]*haproxy .*/lb-{mode}/"
    script = f"for pid in $(pgrep -f '{pattern}'); do cat /proc/$pid/task/*/schedstat; done"
    outputs = (lab.hosts[host].run("sh", "-c", script) for host in (*NODES, *BACKENDS))
    return [sum(int(line.split()[0]) for line in output.splitlines()) / 1e9 for output in outputs]
