"""Holds every copy of the ports between the nodes to the product's table."""

import re
from pathlib import Path

from agent.config.ports import CLUSTER_PORT, NODE_TRAFFIC

ROOT = Path(__file__).parents[2]


def test_terraform_module_opens_exactly_the_ports_of_the_table():
    text = (ROOT / "terraform/modules/cluster/security.tf").read_text()
    rules = re.findall(r'protocol = "(\w+)", from = (\d+), to = (\d+)', text)
    opened = {
        (protocol, port) for protocol, first, last in rules for port in range(int(first), int(last) + 1)
    }
    assert opened == {(row.protocol, port) for row in NODE_TRAFFIC for port in row.ports()}


def test_manual_lists_exactly_the_ports_of_the_table():
    text = (ROOT / "docs/reference/supported-systems.md").read_text()
    assert re.findall(r"(?m)^\| ([\w-]+) \| (TCP|UDP) ([^|]+) \| (All hosts)?", text) == [
        (
            row.purpose.capitalize(),
            row.protocol.upper(),
            " to ".join(map(str, sorted({row.ports()[0], row.ports()[-1]}))),
            "All hosts" * row.is_agent,
        )
        for row in NODE_TRAFFIC
    ]


def test_guided_commands_default_to_the_port_of_the_table():
    text = (ROOT / "docs/reference/cli.md").read_text()
    assert set(re.findall(r"between the nodes.*\(default: (\d+)\)", text)) == {str(CLUSTER_PORT)}
