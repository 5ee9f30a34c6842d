"""The demo's cluster without its story, for as long as somebody wants to try something on it."""

from __future__ import annotations

import os
import select
import shlex
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from types import MappingProxyType

from tests.demo.consoles import Consoles
from tests.demo.stage import Measured, fully_up, say, step
from tests.machines.lab import CONFIG, ClusterLab
from tests.machines.machine import PATH, Machine
from tests.machines.reference import KAGE, environment

LOOK_EVERY_S = 1.0
Plug = Callable[[bool], None]  # True: switch it on


def tell(lab: ClusterLab, _figures: Measured) -> None:
    """Start the nodes, say how to use them, and wait for Ctrl-C, which ends and removes everything."""
    step("Two nodes, two networks, an arbiter: db-01 and db-02 start")
    lab.start()
    lab.begin_on("db-01")
    fully_up(lab, "db-01")
    print(lab.kage_text("db-01", "status"))
    _tell_doors(lab)
    say("Ctrl-C here ends and removes everything.")
    while True:
        time.sleep(LOOK_EVERY_S)
        for node in lab.nodes:
            if not lab.machines[node].on:
                lab.power_off(node)  # what is left of it
                lab.start(node)
                _door(lab, node)
                say(f"{time.strftime('%H:%M:%S')}  {node} was reset, and has started again")


def show(lab: ClusterLab, _figures: Measured) -> None:
    """The same with a page to look at; whoever types a node's name here pulls its plug."""
    step("Two nodes, two networks, an arbiter, and a console for each node")
    lab.start()
    lab.begin_on("db-01")
    fully_up(lab, "db-01")
    with Consoles(lab) as consoles:
        tell_doors(lab, consoles)
        say("Type db-01 or db-02 here to pull its plug, and again to switch it on. Ctrl-C ends everything.")
        play(lab, consoles)


def tell_doors(lab: ClusterLab, consoles: Consoles) -> None:
    """Where to look and to try things."""
    say(f"The console, for one browser: {consoles.address('db-01')}")
    _tell_doors(lab)


def play(
    lab: ClusterLab,
    consoles: Consoles,
    others: Mapping[str, Plug] = MappingProxyType({}),
    look: Callable[[], None] = lambda: None,
) -> None:
    """Until Ctrl-C: switch off and on whose name is typed, and call `look` every second or so."""
    nodes = {node: partial(_switch, lab, consoles, node) for node in lab.nodes}
    plugs: Mapping[str, Plug] = {**nodes, **others}
    unplugged = set[str]()
    while True:
        for name in _typed():
            if name in plugs:
                unplugged ^= {name}
                plugs[name](name not in unplugged)
        for node in lab.nodes:
            if not lab.machines[node].on and node not in unplugged:  # it was reset, as by a drill
                nodes[node](False)
                nodes[node](True)
        look()


def _typed() -> list[str]:
    """The words typed within a moment; none at the end of the input."""
    ready, _, _ = select.select([sys.stdin], [], [], LOOK_EVERY_S)
    words = os.read(sys.stdin.fileno(), 4096).decode(errors="replace").split() if ready else []
    if ready and not words:
        time.sleep(LOOK_EVERY_S)
    return words


def _switch(lab: ClusterLab, consoles: Consoles, node: str, on: bool) -> None:
    if on:
        lab.network.heal(node)
        lab.start(node)
        consoles.start(node)
        _door(lab, node)
        say(f"{node} is on")
    else:
        lab.network.cut(node)  # else its kernel would refuse connections for a moment
        lab.power_off(node)
        consoles.end(node)
        _door_of(lab, node).write_text(f"#!/bin/sh\necho '{node} has no power' >&2\nexit 1\n")
        say(f"{node} has no power")


def _tell_doors(lab: ClusterLab) -> None:
    for node in lab.nodes:
        door = _door(lab, node)
        say(f"a shell on {node}: {door}    one command there: {door} kage status")
    say(f"Each node's file is {CONFIG} there. Each has its own /mnt/DIR1: no data is replicated.")


def _door(lab: ClusterLab, node: str) -> Path:
    """A program that runs its arguments on the node, or a shell."""
    setting = {
        **environment(node),
        "PATH": f"{Path(KAGE).parent}:{PATH}",
        "KAGE_CONFIG": CONFIG,
        "PS1": f"{node}# ",
    }
    return door(_door_of(lab, node), lab.machines[node], setting)


def _door_of(lab: ClusterLab, node: str) -> Path:
    return lab.directory / f"on-{node}"


def door(path: Path, machine: Machine, setting: Mapping[str, str]) -> Path:
    """The same for any machine."""
    words = [*machine.enter(), "env", *(f"{name}={value}" for name, value in setting.items())]
    # In the directory of whoever calls it: files may be named from there.
    path.write_text(
        f'#!/bin/sh\n[ $# -gt 0 ] || set -- sh\nexec {shlex.join(words)} env --chdir="$PWD" "$@"\n'
    )
    path.chmod(0o755)
    return path
