"""Settings and backends that turn the reference cluster into a pair of load balancers.

Three web servers run in the simulated VPC and serve requests behind the cluster's virtual IP address.
"""

import signal
import sys
from collections.abc import Mapping
from types import MappingProxyType

from tests.machines.lab import VIRTUAL_ADDRESS
from tests.machines.machine import OPERATION_TIMEOUT_S, Machine, Process
from tests.machines.reference import RESOURCE
from tests.machines.settings import Settings

WEB_PORT = 80
BACKEND_PORT = 8080
BACKENDS: Mapping[str, str] = MappingProxyType(
    {"app-01": "10.0.9.11", "app-02": "10.0.9.12", "app-03": "10.0.9.13"}
)
BALANCER_SETTINGS: Settings = {
    **{f"{RESOURCE}.{tag}": None for tag in ("cyss_cbgrn", "cyde_5_0", "fs-dir1")},
    f"{RESOURCE}.ip-vip.depends_on": ("lb-web",),
    f"{RESOURCE}.lb-web.kit": "haproxy",
    f"{RESOURCE}.lb-web.listen": (f"{VIRTUAL_ADDRESS}:{WEB_PORT}",),
    f"{RESOURCE}.lb-web.pool": "shop",
    "pool.shop.members": tuple(f"{address}:{BACKEND_PORT}" for address in BACKENDS.values()),
    "pool.shop.check_path": "/health",
    "pool.shop.check_interval": "1s",  # The default of 2 s would make each change of health twice as slow.
    "pool.shop.check_timeout": "2s",
}


class Backends:
    """The backend web servers, as processes in the simulated VPC. The constructor starts all of them."""

    def __init__(self, vpc: Machine, concurrency: int = 1000, service_time_ms: float = 0) -> None:
        self._vpc, self._capacity_args = vpc, (str(concurrency), str(service_time_ms))
        self._running: dict[str, Process] = {}
        for name, address in BACKENDS.items():
            vpc.run("ip", "address", "replace", f"{address}/32", "dev", "lo")
            self.start(name)

    def start(self, name: str) -> None:
        """Start the named backend, without waiting until it accepts connections."""
        argv = (sys.executable, "-m", "tests.machines.member", name, BACKENDS[name], str(BACKEND_PORT))
        self._running[name] = self._vpc.spawn(*argv, *self._capacity_args, log=f"{name}.log")

    def send(self, name: str, number: signal.Signals) -> None:
        """Send a signal to the named backend. SIGSTOP simulates a hang."""
        self._running[name].send(number)

    def kill(self, name: str) -> None:
        """Kill the named backend with SIGKILL and wait for it to exit. Its IP address stays reachable."""
        process = self._running.pop(name)
        process.send(signal.SIGKILL)
        process.resume()
        process.wait(OPERATION_TIMEOUT_S)

    def kill_all(self) -> None:
        """Kill all running backends, which frees their ports for the next test."""
        for name in tuple(self._running):
            self.kill(name)
