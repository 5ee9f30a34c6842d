"""An address to which nothing leads is told, for no check finds it: both resources work."""

from __future__ import annotations

import pytest

from agent.config.load import parse
from recovery_kits.registry import kits
from tests.config.fakes import SOURCE
from tests.support.small_cluster import cluster_tables

FILE = (
    cluster_tables(name="c")
    + """
[hierarchy.app]
nodes = ["db-01", "db-02"]
[hierarchy.app.resource.vip]
kit = "ip"
address = "10.1.0.11/32"
device = "eth0"
depends_on = ["way"]
[hierarchy.app.resource.way]
"""
)
ROUTE = 'kit = "route"\nroute_tables = ["rtb-0123456789abcdef0"]\ndestination = '


def notes(way: str) -> list[str]:
    """What is said of the address, and of what is to lead to it."""
    return [each for each in parse(FILE + way, SOURCE, kits()).notes if "vip" in each]


@pytest.mark.parametrize(
    ("way", "network"),
    [
        (f'{ROUTE}"10.1.0.10/32"', "10.1.0.10/32"),
        ('kit = "private-ip"\naddress = "10.0.3.50"', "10.0.3.50/32"),
    ],
)
def test_an_address_that_its_route_passes_by_is_noted(way: str, network: str) -> None:
    (note,) = notes(way)
    assert note.startswith(f"vip has the address 10.1.0.11, and way leads {network} here: ")


@pytest.mark.parametrize(
    "destination", ["10.1.0.11/32", "10.1.0.0/24", "fd00::11/128", "pl-0123456789abcdef0"]
)
def test_a_route_that_holds_the_address_or_may_is_not(destination: str) -> None:
    assert notes(f'{ROUTE}"{destination}"') == []


def test_a_second_route_may_lead_to_what_no_resource_answers_on() -> None:
    other = f'[hierarchy.app.resource.network]\n{ROUTE}"10.7.0.0/16"'
    assert notes(f'{ROUTE}"10.1.0.11/32"\n{other}') == []
