"""Random faults on the reference cluster, for hours: what an agent and its node hold must not grow.

`python -m tests.bench.soak --hours 8`. Exit code 1, with what grew or never came back, else 0.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

from tests.aws_server import Rule
from tests.bench.cost import APPLICATIONS
from tests.demo.stage import is_fit
from tests.machines.lab import HIERARCHY, NODES, ClusterLab
from tests.machines.machine import TimedOut
from tests.machines.network import Fault

# Between the second and the last quarter of an agent's life: by what share, and by how much, it may grow.
MAY_GROW = {"memory, MB": (0.1, 2.0), "descriptors": (0.0, 2.0), "processes of both nodes": (0.0, 1.0)}
LEAST_LOOKS = 8  # of a life that is judged
LOOKS, LOOK_EVERY_S = 5, 0.1  # the least of so many counts: checks come and go
WITHIN_S = 90.0

Held = dict[str, float]  # by the names in MAY_GROW
Do = Callable[[ClusterLab, str], object]

# Those that an agent lives through come often, so that lives are long.
LIVED_THROUGH: dict[str, Do] = {
    "one network is cut": lambda lab, node: lab.network.cut(node, "eth0"),
    "half of its packets are lost": lambda lab, node: lab.network.set_faults(
        *(Fault(node, device, loss_percent=50) for device in ("eth0", "eth1"))
    ),
    "the nodes don't hear each other": lambda lab, _node: lab.network.part(*NODES),
    "AWS doesn't answer": lambda lab, _node: lab.cloud.set_faults(Rule(operation="*", fault="hang")),
    "its machine stands still": lambda lab, node: lab.machines[node].freeze(),
    "an operator moves the service": lambda lab, node: lab.api(node).bring_in_service(HIERARCHY, node),
    "its applications are killed": lambda lab, node: lab.machines[node].run(
        "sh", "-c", "kill -9 $(cat /run/cyde.lock /run/cyss.lock)", check=False
    ),
}
DEADLY: dict[str, Do] = {
    "its agent is killed": lambda lab, node: lab.agents[node].signal(signal.SIGKILL),
    "it is cut off": lambda lab, node: lab.network.cut(node),
    "its power is cut": lambda lab, node: lab.power_off(node),
}
DEADLY_SHARE = 0.05
MORTAL = NODES[0]  # deadly faults strike it alone: a slow leak shows only in an agent that lives for hours


@dataclass
class Life:
    """One agent, from its start to its end."""

    node: str
    pid: int
    looks: list[Held] = field(default_factory=list)

    def held(self, what: str) -> tuple[float, float]:
        """How much of it once it was warm, and at its end."""
        quarter = max(len(self.looks) // 4, 1)
        early, late = self.looks[: 2 * quarter][-quarter:], self.looks[-quarter:]
        return median(look[what] for look in early), median(look[what] for look in late)

    def grown(self) -> list[str]:
        """What it holds more of at its end."""
        if len(self.looks) < LEAST_LOOKS:
            return []
        found = []
        for what, (share, amount) in MAY_GROW.items():
            early, late = self.held(what)
            if late > early * (1 + share) + amount:
                found.append(f"{self.node}, agent {self.pid}: {what} from {early:.0f} to {late:.0f}")
        return found


def main(argv: Sequence[str] | None = None) -> int:
    """Go on for so long, or until the cluster doesn't recover."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.soak", description=__doc__)
    parser.add_argument("--hours", type=float, default=1.0)
    parser.add_argument(
        "--seed", type=int, default=random.randrange(10**6), help="repeats the order of faults"
    )
    options = parser.parse_args(argv)
    print(f"seed {options.seed}", flush=True)
    with ClusterLab() as lab:
        lab.start()
        try:
            lives = _soak(lab, random.Random(options.seed), until=time.monotonic() + 3_600 * options.hours)
        except TimedOut as error:
            print(f"{error}\n{lab.log_tails()}")
            return 1
    grown = [each for life in lives for each in life.grown()]
    judged = sum(len(life.looks) >= LEAST_LOOKS for life in lives)
    if judged:
        longest = max(lives, key=lambda life: len(life.looks))
        held = "; ".join("{} from {:.1f} to {:.1f}".format(what, *longest.held(what)) for what in MAY_GROW)
        print(f"the longest life, {len(longest.looks)} faults: {held}")
    print("\n".join(grown or [f"nothing grew in {judged} agents that lived long enough to tell"]))
    return int(bool(grown) or not judged)


def _soak(lab: ClusterLab, chance: random.Random, until: float) -> list[Life]:
    lives = list[Life]()
    _recover(lab)
    while time.monotonic() < until:
        faults = DEADLY if chance.random() < DEADLY_SHARE else LIVED_THROUGH
        what, node, seconds = chance.choice(list(faults)), chance.choice(NODES), chance.uniform(0.2, 1.5)
        node = MORTAL if faults is DEADLY else node
        faults[what](lab, node)
        time.sleep(seconds)
        _recover(lab)
        held = {name: _look(lab, name, lives) for name in NODES}
        print(f"{time.strftime('%H:%M:%S')}  {node}: {what}, {seconds:.1f} s  {_told(held)}", flush=True)
    return lives


def _recover(lab: ClusterLab) -> None:
    """End every fault and clear failures; wait until either node could run the service, and one does."""
    lab.network.heal()
    lab.cloud.set_faults()
    for node in NODES:
        if lab.machines[node].on:
            lab.machines[node].thaw()

    def whole() -> bool:
        for node in NODES:
            if not lab.machines[node].on:  # it may also have ended itself
                lab.power_off(node)
                lab.start(node)
            if lab.hierarchy(node).nodes[node].why_not.startswith(APPLICATIONS):  # it was killed too often
                lab.api(node).recover(APPLICATIONS[0])
        connected = all(each.comm == "up" for node in NODES for each in lab.status(node).nodes)
        return connected and any(map(lab.in_service, NODES)) and all(is_fit(lab, node) for node in NODES)

    lab.wait_until(whole, WITHIN_S, "the cluster is whole again")


def _look(lab: ClusterLab, node: str, lives: list[Life]) -> Held:
    """Add what a node holds to its agent's life."""
    pid = lab.agents[node].pid()
    life = next((each for each in lives if (each.node, each.pid) == (node, pid)), None)
    if life is None:
        lives.append(life := Life(node, pid))
    looks = []
    for _ in range(LOOKS):
        looks.append(_held(lab, node, pid))
        time.sleep(LOOK_EVERY_S)
    life.looks.append({what: min(look[what] for look in looks) for what in MAY_GROW})
    return life.looks[-1]


def _held(lab: ClusterLab, node: str, pid: int) -> Held:
    agent = lab.machines[node].path(f"/proc/{pid}")
    pages = int((agent / "statm").read_text().split()[1])
    counted = (
        pages * os.sysconf("SC_PAGE_SIZE") / 2**20,
        len(list((agent / "fd").iterdir())),
        sum(len(each.processes()) for each in lab.machines.values()),  # the active has more
    )
    return dict(zip(MAY_GROW, counted, strict=True))


def _told(held: Mapping[str, Held]) -> str:
    return "; ".join(
        f"{node} {', '.join(f'{count:.0f}' for count in each.values())}" for node, each in held.items()
    )


if __name__ == "__main__":
    sys.exit(main())
