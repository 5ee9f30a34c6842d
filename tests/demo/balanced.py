"""Two load balancers, three web servers and one address, for as long as somebody wants to try things."""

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
    """Its nodes are the balancers."""
    return ClusterLab(BALANCED)


def show(lab: ClusterLab, _figures: Measured) -> None:
    """Start everything, say how to use it, and tell every while what visitors got."""
    step("Two load balancers, three web servers, one address, and a console for each balancer")
    members = Members(lab.vpc)
    lab.start()
    lab.begin_on("db-01")
    fully_up(lab, "db-01")
    visitors = Visitors(lab.vpc, (VIRTUAL_ADDRESS, WEB_PORT), CLIENTS[0], RATE)
    lab.wait_until(visitors.visits, WITHIN_S, "a visitor is answered")
    print(lab.kage_text("db-01", "pools"))
    with Consoles(lab) as consoles:
        tell_doors(lab, consoles)
        client = door(lab.directory / "as-client", lab.vpc, {"PATH": PATH})
        say(f"as a client: {client} curl --interface {CLIENTS[0]} http://{VIRTUAL_ADDRESS}/")
        say(f"Type {', '.join([*lab.nodes, *MEMBERS])} here to pull its plug, and again to switch it on.")
        say(f"Visitors ask {RATE:.0f} times a second; what they got follows. Ctrl-C ends everything.")
        servers = {name: partial(_switch, members, name) for name in MEMBERS}
        play(lab, consoles, servers, _Teller(visitors).look)


def _switch(members: Members, name: str, on: bool) -> None:
    if on:
        members.start(name)
    else:
        members.kill(name)
    say(f"{name} {'is on' if on else 'has no power'}")


class _Teller:
    """Says what visitors got since it said so last."""

    def __init__(self, visitors: Visitors) -> None:
        self._visitors, self._since_s = visitors, now_s()

    def look(self) -> None:
        """If it is time again."""
        if now_s() - self._since_s > TELL_EVERY_S:
            found = self._visitors.visits(self._since_s)
            self._since_s = now_s()
            say(f"{time.strftime('%H:%M:%S')}  {summary(found)}")
