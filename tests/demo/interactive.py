"""Interactive demos, which start the reference cluster and keep it running until Ctrl-C."""

import os
import select
import shlex
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from types import MappingProxyType

from tests.demo.consoles import port_setting, sign_in_link, start_console
from tests.demo.helpers import DemoMetrics, print_line, step, wait_fully_up
from tests.machines.lab import CONFIG, ClusterLab
from tests.machines.machine import PATH, Machine
from tests.machines.reference import KAGE, STATE, environment

POLL_INTERVAL_S = 1.0
PowerSwitch = Callable[[bool], None]  # Powers a host on (True) or off (False).


def run(lab: ClusterLab, _metrics: DemoMetrics) -> None:
    """Start the nodes, print usage instructions, and reboot any node that resets itself, until Ctrl-C."""
    step("Starting db-01 and db-02 with two networks and an arbiter")
    lab.start()
    lab.begin_on("db-01")
    wait_fully_up(lab, "db-01")
    print(lab.kage_text("db-01", "status"))
    _print_shell_commands(lab)
    print_line("Press Ctrl-C to stop and remove the cluster.")
    while True:
        time.sleep(POLL_INTERVAL_S)
        for node in lab.nodes:
            if not lab.machines[node].on:
                lab.power_off(node)  # Clean up after the reset.
                lab.start(node)
                _write_node_script(lab, node)
                print_line(f"{time.strftime('%H:%M:%S')}  {node} was reset and has rebooted.")


def run_with_consoles(lab: ClusterLab, _metrics: DemoMetrics) -> None:
    """Start the nodes and their web consoles, and toggle a node's power whenever the user types its name."""
    step("Starting two nodes with web consoles, two networks and an arbiter")
    lab.start()
    lab.begin_on("db-01")
    wait_fully_up(lab, "db-01")
    start_consoles(lab)
    print_line("Type db-01 or db-02 to power that node off or on. Press Ctrl-C to end the demo.")
    run_input_loop(lab)


def start_consoles(lab: ClusterLab) -> None:
    """Start the web consoles, and print a login URL and the commands that open a shell on each node."""
    for node in lab.nodes:
        start_console(lab, node)
    print_line(f"Web console (single-use login link): {sign_in_link(lab, 'db-01')}")
    _print_shell_commands(lab)


def run_input_loop(
    lab: ClusterLab,
    others: Mapping[str, PowerSwitch] = MappingProxyType({}),
    on_poll: Callable[[], None] = lambda: None,
) -> None:
    """Toggle the power of each host whose name the user types, until Ctrl-C.

    Also reboot nodes that reset themselves, and call `on_poll` about once per second. `others` holds the
    power switches of hosts that are not cluster nodes.
    """
    nodes = {node: partial(_set_power, lab, node) for node in lab.nodes}
    switches: Mapping[str, PowerSwitch] = {**nodes, **others}
    powered_off = set[str]()
    while True:
        for name in _read_input():
            if name in switches:
                powered_off ^= {name}
                switches[name](name not in powered_off)
        for node in lab.nodes:
            # The node was reset, for example by a drill.
            if not lab.machines[node].on and node not in powered_off:
                nodes[node](False)
                nodes[node](True)
        on_poll()


def _read_input() -> list[str]:
    """Return the words typed within one poll interval, or an empty list after the end of standard input."""
    ready, _, _ = select.select([sys.stdin], [], [], POLL_INTERVAL_S)
    words = os.read(sys.stdin.fileno(), 4096).decode(errors="replace").split() if ready else []
    if ready and not words:
        time.sleep(POLL_INTERVAL_S)
    return words


def _set_power(lab: ClusterLab, node: str, on: bool) -> None:
    if on:
        lab.network.heal(node)
        lab.start(node)
        start_console(lab, node)
        _write_node_script(lab, node)
        print_line(f"{node} is powered on.")
    else:
        # Otherwise the node's network stack would briefly refuse connections instead of staying silent.
        lab.network.cut(node)
        lab.power_off(node)
        _node_script_path(lab, node).write_text(f"#!/bin/sh\necho '{node} is powered off.' >&2\nexit 1\n")
        print_line(f"{node} is powered off.")


def _print_shell_commands(lab: ClusterLab) -> None:
    for node in lab.nodes:
        script = _write_node_script(lab, node)
        print_line(f"Open a shell on {node}: {script}    Run one command: {script} kage status")
    print_line(
        f"Each node's configuration is {CONFIG}. Each node has its own /mnt/DIR1; no data is replicated."
    )


def _write_node_script(lab: ClusterLab, node: str) -> Path:
    """Write a script that runs its arguments, or a shell, on the node. Return the script's path."""
    env = {
        **environment(node),
        **port_setting(lab),
        "PATH": f"{Path(KAGE).parent}:{PATH}",
        "KAGE_CONFIG": CONFIG,
        "KAGE_STATE_DIR": STATE,
        "PS1": f"{node}# ",
    }
    return write_shell_script(_node_script_path(lab, node), lab.machines[node], env)


def _node_script_path(lab: ClusterLab, node: str) -> Path:
    return lab.directory / f"on-{node}"


def write_shell_script(path: Path, machine: Machine, env: Mapping[str, str]) -> Path:
    """Write a script to `path` that runs its arguments, or a shell, on `machine` with the variables in
    `env`.
    """
    argv = [*machine.nsenter_argv(), "env", *(f"{name}={value}" for name, value in env.items())]
    # Run in the caller's working directory, so that relative paths work.
    path.write_text(
        f'#!/bin/sh\n[ $# -gt 0 ] || set -- sh\nexec {shlex.join(argv)} env --chdir="$PWD" "$@"\n'
    )
    path.chmod(0o755)
    return path
