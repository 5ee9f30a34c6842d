"""Interactive demo of two load balancers and three web servers behind one virtual IP address."""

import time
from functools import partial

from tests.demo import download
from tests.demo.helpers import WAIT_TIMEOUT_S, DemoMetrics, print_line, step, wait_fully_up
from tests.demo.interactive import run_input_loop, start_consoles, write_shell_script
from tests.machines.client import now_s
from tests.machines.lab import CLIENTS, VIRTUAL_ADDRESS, ClusterLab
from tests.machines.load_balancers import BACKENDS, BALANCER_SETTINGS, WEB_PORT, Backends
from tests.machines.machine import PATH
from tests.machines.visitors import LoadGenerator, summary

RATE = 50.0
REPORT_INTERVAL_S = 10.0


def lab() -> ClusterLab:
    """Create a lab whose two nodes are configured as load balancers."""
    return ClusterLab({**BALANCER_SETTINGS, **download.SETTINGS})


def run(lab: ClusterLab, _metrics: DemoMetrics) -> None:
    """Show a download through a power cut, and then report on a steady load of requests until Ctrl-C."""
    step("Starting two load balancers with web consoles, and three web servers behind one virtual address")
    backends = Backends(lab.vpc)
    download.start_server(lab)
    lab.start()
    lab.begin_on("db-01")
    wait_fully_up(lab, "db-01")
    download.run(lab)
    generator = LoadGenerator(lab.vpc, (VIRTUAL_ADDRESS, WEB_PORT), CLIENTS[0], RATE)
    lab.wait_until(generator.results, WAIT_TIMEOUT_S, "the first request has completed")
    print(lab.kage_text("db-01", "pools"))
    start_consoles(lab)
    client = write_shell_script(lab.directory / "as-client", lab.vpc, {"PATH": PATH})
    print_line(
        f"Send a request as a client: {client} curl --interface {CLIENTS[0]} http://{VIRTUAL_ADDRESS}/"
    )
    print_line(f"Repeat the download: {client} curl --interface {CLIENTS[0]} -o /dev/null {download.URL}")
    print_line(f"Type a name ({', '.join([*lab.nodes, *BACKENDS])}) to power that host off or on.")
    print_line(
        f"A client sends {RATE:.0f} requests per second; results follow. Press Ctrl-C to end the demo."
    )
    servers = {name: partial(_set_power, backends, name) for name in BACKENDS}
    run_input_loop(lab, servers, _LoadReporter(generator).report_if_due)


def _set_power(backends: Backends, name: str, on: bool) -> None:
    if on:
        backends.start(name)
    else:
        backends.kill(name)
    print_line(f"{name} is {'powered on' if on else 'powered off'}.")


class _LoadReporter:
    """Periodically prints a summary of the load generator's requests since the previous summary."""

    def __init__(self, generator: LoadGenerator) -> None:
        self._generator, self._since_s = generator, now_s()

    def report_if_due(self) -> None:
        """Print a summary if REPORT_INTERVAL_S has elapsed since the previous one."""
        if now_s() - self._since_s > REPORT_INTERVAL_S:
            found = self._generator.results(self._since_s)
            self._since_s = now_s()
            print_line(f"{time.strftime('%H:%M:%S')}  {summary(found)}")
