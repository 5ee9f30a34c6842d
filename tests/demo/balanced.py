"""Interactive demo of two load balancers and three web servers behind one virtual IP address."""

from __future__ import annotations

import time
from functools import partial

from tests.demo.consoles import Consoles
from tests.demo.kept import door, play, tell_doors
from tests.demo.stage import WITHIN_S, Measured, fully_up, say, step
from tests.machines.balanced import BALANCED, MEMBERS, WEB_PORT, Members
from tests.machines.client import now_s
from tests.machines.lab import CLIENTS, VIRTUAL_ADDRESS, ClusterLab
from tests.machines.machine import PATH
from tests.machines.visitors import Visitors, summary

RATE = 50.0
TELL_EVERY_S = 10.0


def lab() -> ClusterLab:
    """Create a lab whose two nodes are configured as load balancers."""
    return ClusterLab(BALANCED)


def show(lab: ClusterLab, _figures: Measured) -> None:
    """Start the balancers, backends and load, print usage instructions, and report on requests until
    Ctrl-C.
    """
    step("Starting two load balancers with web consoles, and three web servers behind one virtual address")
    backends = Members(lab.vpc)
    lab.start()
    lab.begin_on("db-01")
    fully_up(lab, "db-01")
    generator = Visitors(lab.vpc, (VIRTUAL_ADDRESS, WEB_PORT), CLIENTS[0], RATE)
    lab.wait_until(generator.visits, WITHIN_S, "the first request has completed")
    print(lab.kage_text("db-01", "pools"))
    with Consoles(lab) as consoles:
        tell_doors(lab, consoles)
        client = door(lab.directory / "as-client", lab.vpc, {"PATH": PATH})
        say(f"Send a request as a client: {client} curl --interface {CLIENTS[0]} http://{VIRTUAL_ADDRESS}/")
        say(f"Type a name ({', '.join([*lab.nodes, *MEMBERS])}) to power that host off or on.")
        say(f"A client sends {RATE:.0f} requests per second; results follow. Press Ctrl-C to end the demo.")
        servers = {name: partial(_switch, backends, name) for name in MEMBERS}
        play(lab, consoles, servers, _Teller(generator).look)


def _switch(members: Members, name: str, on: bool) -> None:
    if on:
        members.start(name)
    else:
        members.kill(name)
    say(f"{name} is {'powered on' if on else 'powered off'}.")


class _Teller:
    """Periodically prints a summary of the load generator's requests since the previous summary."""

    def __init__(self, visitors: Visitors) -> None:
        self._visitors, self._since_s = visitors, now_s()

    def look(self) -> None:
        """Print a summary if REPORT_INTERVAL_S has elapsed since the previous one."""
        if now_s() - self._since_s > TELL_EVERY_S:
            found = self._visitors.visits(self._since_s)
            self._since_s = now_s()
            say(f"{time.strftime('%H:%M:%S')}  {summary(found)}")
