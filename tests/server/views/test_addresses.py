"""Tests for the service addresses in the status of a hierarchy."""

from pathlib import Path

import pytest

from agent.server.views.cluster import service_addresses
from tests.support.in_process_agent import read_config
from tests.support.small_cluster import SCRIPT, cluster_toml


@pytest.mark.parametrize(
    ("resource", "addresses"),
    [
        (SCRIPT, []),
        ('kit = "ip"\naddress = "10.1.0.10/32"\ndevice = "eth0"\n', ["10.1.0.10"]),
        ('kit = "private-ip"\naddress = "10.0.3.9"\n', ["10.0.3.9"]),
        ('kit = "elastic-ip"\npublic_ip = "203.0.113.7"\n', ["203.0.113.7"]),
        ('kit = "elastic-ip"\nallocation_id = "eipalloc-0123456789abcdef0"\n', []),
        ('kit = "route53"\nhosted_zone_id = "Z0123"\nname = "db.example.com"\n', ["db.example.com"]),
    ],
)
def test_addresses_come_from_the_resources(tmp_path: Path, resource: str, addresses: list[str]) -> None:
    path = tmp_path / "cluster.toml"
    path.write_text(cluster_toml(resource))
    config = read_config(path)
    assert service_addresses(config, config.cluster.hierarchies[0], None) == addresses
