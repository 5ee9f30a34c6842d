"""Tests of the warning for a virtual address that its route or private IP resource does not cover.

No health check finds this mistake, because each of the two resources works by itself.
"""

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
    """Return the warnings about `vip`, given the TOML keys of the resource that should route traffic to
    it.
    """
    return [each for each in parse(FILE + way, SOURCE, kits()).notes if "vip" in each]


@pytest.mark.parametrize(
    ("way", "network"),
    [
        (f'{ROUTE}"10.1.0.10/32"', "10.1.0.10/32"),
        ('kit = "private-ip"\naddress = "10.0.3.50"', "10.0.3.50/32"),
    ],
)
def test_address_not_covered_by_route_causes_warning(way: str, network: str) -> None:
    (note,) = notes(way)
    assert note.startswith(f"vip has the address 10.1.0.11, but way routes {network} to the node, ")


@pytest.mark.parametrize(
    "destination", ["10.1.0.11/32", "10.1.0.0/24", "fd00::11/128", "pl-0123456789abcdef0"]
)
def test_route_that_may_cover_address_causes_no_warning(destination: str) -> None:
    assert notes(f'{ROUTE}"{destination}"') == []


def test_additional_route_to_other_network_causes_no_warning() -> None:
    other = f'[hierarchy.app.resource.network]\n{ROUTE}"10.7.0.0/16"'
    assert notes(f'{ROUTE}"10.1.0.11/32"\n{other}') == []
