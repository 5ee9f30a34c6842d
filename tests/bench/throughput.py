"""Compare the throughput of the generated HAProxy configuration with that of a hand-written equivalent.

Both proxies run at the same time, in front of the same backends, and wrk alternates between them in short
rounds. Each ratio compares adjacent rounds, so that other load on the host affects both of its terms alike.
Each proxy has one thread, because threads that compete with wrk for a core spend their time on spinlocks.
"""

import os
import re
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.rules import Rule, RuleTable
from agent.config.toml.host_port import HostPort
from agent.process.runner import Runner
from recovery_kits.contract import Site
from recovery_kits.testing import tools as usual
from tests.bench.figures import Figure
from tests.kits.haproxy.certificate_files import make_pem
from tests.kits.haproxy.clients import admin_command, admin_socket_path, free_address, serving
from tests.machines.machine import PATH, wait_until

TARGET = 0.95
TIMEOUT_S = 30.0
MAX_ATTEMPTS = 5
# The cost of the rules for forwarding headers grows with the number of headers, so these are a browser's.
REQUEST_HEADERS = (
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0",
    "Accept: text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "Accept-Language: en-US,en;q=0.5",
    "Accept-Encoding: gzip, deflate, br",
    "Referer: https://shop.example.com/",
    "Cookie: session=0123456789abcdef",
    "Sec-Fetch-Dest: document",
    "Sec-Fetch-Mode: navigate",
    "Sec-Fetch-Site: same-origin",
)
BACKENDS = """
global
    nbthread 1
    stats socket {socket}
defaults
    mode http
    timeout client 60s
frontend backends
    bind {addresses}
    http-request return status 200 content-type text/plain string ready
"""
LOG_FORMAT = (
    "client=%ci method=%HM status=%ST backend=%b/%s bytes=%B queue_ms=%Tw response_ms=%Tr total_ms=%Ta "
    "retries=%rc end=%tsc version=%HV host=%{+Q}[capture.req.hdr(0)] path=%{+Q}HPO"
)
HAND_WRITTEN = """
global
    nbthread 1
    stats socket {socket}
defaults
    mode http
    timeout connect 4s
    timeout client 60s
    timeout server 60s
    timeout http-request 10s
    timeout http-keep-alive 10s
    retries 6
    option redispatch 1
frontend web
    bind {at} {bind}
    log {log} local0 info
    log-format '{log_format}'
    capture request header Host len 64
    http-request del-header x-forwarded- -m beg
    http-request del-header Forwarded
    option forwardfor
    http-request set-header X-Real-IP %[src]
    http-request add-header X-Forwarded-Proto {scheme}
    http-request deny deny_status 405 if {{ method TRACE CONNECT }}
    {frontend}
    default_backend shop
backend shop
    balance leastconn
    option httpchk GET /
    {backend}
"""


@dataclass(frozen=True)
class Variant:
    """A set of features, as settings of the kit and as additions to the hand-written configuration."""

    name: str
    tls: bool = False
    pool: Mapping[str, Any] = field(default_factory=dict)
    rules: tuple[Rule, ...] = ()
    frontend: str = ""
    backend: str = ""
    server: str = ""


VARIANTS = (
    Variant("defaults"),
    Variant(
        "TLS, cookie, limit, rule",
        tls=True,
        pool={"affinity": "active", "requests_at_once": 200},
        rules=(Rule("admin", RuleTable(answer="status 403", paths=("/admin/*",))),),
        frontend="http-request deny if { path,url_dec -m beg /admin/ }",
        backend="cookie KAGE insert indirect nocache dynamic\n    dynamic-cookie-key bench\n"
        "    http-request return status 503 if { queue ge 1000 }",
        server="maxconn 200",
    ),
)


@dataclass(frozen=True)
class Round:
    """The result of one run of wrk against one proxy."""

    requests_per_s: float
    cpu_us_per_request: float


@dataclass(frozen=True)
class Proxy:
    """A running HAProxy."""

    url: str
    admin_socket: Path

    def measure(self) -> Round:
        """Saturate the proxy for one round. Raise RuntimeError if a request fails or none completes."""
        for _ in range(MAX_ATTEMPTS):
            if result := self._run_wrk():
                return result
            print(f"The round is repeated, because no request to {self.admin_socket.name} completed.")
        raise RuntimeError(f"no request to {self.url} completed")

    def _run_wrk(self) -> Round | None:
        """Run wrk. Return None if no request completed, as when slow TLS handshakes fill the round."""
        headers = [word for header in REQUEST_HEADERS for word in ("-H", header)]
        argv = ("wrk", "-t1", "-c32", "-d2s", *headers, self.url)
        pid = re.findall(r"(?m)^Pid: (\d+)", admin_command(self.admin_socket, "show info"))[0]
        before_ns = _cpu_time_ns(pid)
        output = subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT_S, check=True).stdout
        cpu_us = (_cpu_time_ns(pid) - before_ns) / 1_000
        totals = re.search(r"(?s)\b([1-9]\d*) requests in.*Requests/sec: +([\d.]+)", output)
        if "Non-2xx" in output or "Socket errors" in output:
            raise RuntimeError(f"requests to {self.url} failed:\n{output}")
        return Round(float(totals[2]), cpu_us / int(totals[1])) if totals else None


def _cpu_time_ns(pid: str) -> int:
    """Return the CPU time of all threads of a process, in user and kernel mode."""
    return sum(int(file.read_text().split()[0]) for file in Path(f"/proc/{pid}/task").glob("*/schedstat"))


def figures(rounds: int) -> Iterator[Figure]:
    """Measure each variant with `rounds` rounds for each of the two proxies."""
    if os.geteuid() != 0 or not all(shutil.which(program, path=PATH) for program in ("haproxy", "wrk")):
        print(
            "throughput: skipped, because it requires root, haproxy and wrk. Run `make setup-bench` as root."
        )
        return
    for variant in VARIANTS:
        with _proxies(variant) as proxies:
            results = {proxy: list[Round]() for proxy in proxies}
            for number in range(rounds + 1):
                for proxy in proxies if number % 2 else reversed(proxies):
                    results[proxy].append(proxy.measure())
        generated, hand_written = (results[proxy][1:] for proxy in proxies)  # The first round warms up.
        yield from _compare(variant.name, generated, hand_written)


def _compare(variant: str, generated: list[Round], hand_written: list[Round]) -> Iterator[Figure]:
    for name, rounds in (("generated", generated), ("hand-written", hand_written)):
        yield Figure(f"{variant}: {name}, requests", "/s", tuple(one.requests_per_s for one in rounds))
        yield Figure(
            f"{variant}: {name}, CPU per request", "us", tuple(one.cpu_us_per_request for one in rounds)
        )
    pairs = list(zip(generated, hand_written, strict=True))
    for name, ratios in (
        ("requests per second", [kit.requests_per_s / hand.requests_per_s for kit, hand in pairs]),
        (
            "requests per CPU second",
            [hand.cpu_us_per_request / kit.cpu_us_per_request for kit, hand in pairs],
        ),
    ):
        lower, _, upper = quantiles(ratios)
        details = f"median of {len(ratios)} pairs of rounds; quartiles {lower:.3f} and {upper:.3f}"
        yield Figure(
            f"{variant}: ratio of {name}", "of it", (median(ratios),), TARGET, details, at_least=True
        )


@contextmanager
def _proxies(variant: Variant) -> Iterator[tuple[Proxy, Proxy]]:
    """Run three backends, and yield the kit's proxy and the hand-written one."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kage-lb-")))
        # The log is sent but never read, so that no receiver competes for the CPU.
        log_socket = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        log_socket.bind(("127.0.0.1", 0))
        log = str(HostPort(*log_socket.getsockname()))
        members = tuple(str(free_address()) for _ in range(3))
        text = BACKENDS.format(socket=folder / "backends", addresses=",".join(members))
        stack.enter_context(_haproxy(folder / "backends", text))
        certificate = folder / "shop.pem"
        certificate.write_bytes(b"".join(make_pem("shop.example.com")))
        scheme = "https" if variant.tls else "http"

        site = Site(cluster="bench", state_dir=folder, runtime_dir=folder)
        tools = replace(usual(Runner(folder / "output")), site=site)
        table = PoolTable(members=members, **variant.pool)
        pool, certificates = Pool("shop", table, variant.rules), certificate if variant.tls else None
        kit_at = stack.enter_context(
            serving(tools, pool, certificates=certificates, access_log_to=log, raw=("global: nbthread 1",))
        )

        at = free_address()
        text = HAND_WRITTEN.format(
            socket=folder / "hand",
            at=at,
            bind=f"ssl crt {certificate} alpn h2,http/1.1" if variant.tls else "",
            log=log,
            log_format=LOG_FORMAT,
            scheme=scheme,
            frontend=variant.frontend,
            backend=variant.backend,
        ) + "".join(f"    server {member} {member} check {variant.server}\n" for member in members)
        stack.enter_context(_haproxy(folder / "hand", text))
        yield (
            Proxy(f"{scheme}://{kit_at}/catalog/items?page=2", admin_socket_path(tools)),
            Proxy(f"{scheme}://{at}/catalog/items?page=2", folder / "hand"),
        )


@contextmanager
def _haproxy(admin_socket: Path, text: str) -> Iterator[None]:
    """Run HAProxy with the configuration `text`, and wait until it responds on `admin_socket`."""

    def responds() -> bool:
        with suppress(OSError):
            return bool(admin_command(admin_socket, "show info"))
        return False

    file = admin_socket.with_suffix(".cfg")
    file.write_text(text)
    # The kit's HAProxy also has its own session, which the scheduler may treat as a group.
    with subprocess.Popen(("haproxy", "-f", file), env={"PATH": PATH}, start_new_session=True) as process:
        try:
            wait_until(responds, TIMEOUT_S, "HAProxy responds")
            yield
        finally:
            process.kill()
