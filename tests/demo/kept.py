"""Interactive demos, which start the reference cluster and keep it running until Ctrl-C."""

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
Plug = Callable[[bool], None]  # Powers a host on (True) or off (False).


def tell(lab: ClusterLab, _figures: Measured) -> None:
    """Start the nodes, print usage instructions, and reboot any node that resets itself, until Ctrl-C."""
    step("Starting db-01 and db-02 with two networks and an arbiter")
    lab.start()
    lab.begin_on("db-01")
    fully_up(lab, "db-01")
    print(lab.kage_text("db-01", "status"))
    _tell_doors(lab)
    say("Press Ctrl-C to stop and remove the cluster.")
    while True:
        time.sleep(LOOK_EVERY_S)
        for node in lab.nodes:
            if not lab.machines[node].on:
                lab.power_off(node)  # Clean up after the reset.
                lab.start(node)
                _door(lab, node)
                say(f"{time.strftime('%H:%M:%S')}  {node} was reset and has rebooted.")


def show(lab: ClusterLab, _figures: Measured) -> None:
    """Start the nodes and their web consoles, and toggle a node's power whenever the user types its name."""
    step("Starting two nodes with web consoles, two networks and an arbiter")
    lab.start()
    lab.begin_on("db-01")
    fully_up(lab, "db-01")
    with Consoles(lab) as consoles:
        tell_doors(lab, consoles)
        say("Type db-01 or db-02 to power that node off or on. Press Ctrl-C to end the demo.")
        play(lab, consoles)


def tell_doors(lab: ClusterLab, consoles: Consoles) -> None:
    """Print the login URL of the web console and the commands that open a shell on each node."""
    say(f"Web console (single-use login link): {consoles.address('db-01')}")
    _tell_doors(lab)


def play(
    lab: ClusterLab,
    consoles: Consoles,
    others: Mapping[str, Plug] = MappingProxyType({}),
    look: Callable[[], None] = lambda: None,
) -> None:
    """Toggle the power of each host whose name the user types, until Ctrl-C.

    Also reboot nodes that reset themselves, and call `on_poll` about once per second. `others` holds the
    power switches of hosts that are not cluster nodes.
    """
    nodes = {node: partial(_switch, lab, consoles, node) for node in lab.nodes}
    switches: Mapping[str, Plug] = {**nodes, **others}
    powered_off = set[str]()
    while True:
        for name in _typed():
            if name in switches:
                powered_off ^= {name}
                switches[name](name not in powered_off)
        for node in lab.nodes:
            # The node was reset, for example by a drill.
            if not lab.machines[node].on and node not in powered_off:
                nodes[node](False)
                nodes[node](True)
        look()


def _typed() -> list[str]:
    """Return the words typed within one poll interval, or an empty list after the end of standard input."""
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
        say(f"{node} is powered on.")
    else:
        # Otherwise the node's network stack would briefly refuse connections instead of staying silent.
        lab.network.cut(node)
        lab.power_off(node)
        consoles.end(node)
        _door_of(lab, node).write_text(f"#!/bin/sh\necho '{node} is powered off.' >&2\nexit 1\n")
        say(f"{node} is powered off.")


def _tell_doors(lab: ClusterLab) -> None:
    for node in lab.nodes:
        script = _door(lab, node)
        say(f"Open a shell on {node}: {script}    Run one command: {script} kage status")
    say(f"Each node's configuration is {CONFIG}. Each node has its own /mnt/DIR1; no data is replicated.")


def _door(lab: ClusterLab, node: str) -> Path:
    """Write a script that runs its arguments, or a shell, on the node. Return the script's path."""
    env = {
        **environment(node),
        "PATH": f"{Path(KAGE).parent}:{PATH}",
        "KAGE_CONFIG": CONFIG,
        "PS1": f"{node}# ",
    }
    return door(_door_of(lab, node), lab.machines[node], env)


def _door_of(lab: ClusterLab, node: str) -> Path:
    return lab.directory / f"on-{node}"


def door(path: Path, machine: Machine, setting: Mapping[str, str]) -> Path:
    """Write a script to `path` that runs its arguments, or a shell, on `machine` with the variables in
    `env`.
    """
    argv = [*machine.enter(), "env", *(f"{name}={value}" for name, value in setting.items())]
    # Run in the caller's working directory, so that relative paths work.
    path.write_text(
        f'#!/bin/sh\n[ $# -gt 0 ] || set -- sh\nexec {shlex.join(argv)} env --chdir="$PWD" "$@"\n'
    )
    path.chmod(0o755)
    return path
