"""Tests of which resources standbys probe, and of the hierarchy keys that select them."""

import pytest

from agent.config.errors import ConfigError
from agent.config.load import parse
from recovery_kits.registry import kits
from tests.config.fakes import SOURCE
from tests.support.small_cluster import cluster_tables

RESOURCES = """
[hierarchy.app.resource.way]
kit = "route"
route_tables = ["rtb-0123456789abcdef0"]
destination = "10.1.0.11/32"
[hierarchy.app.resource.vip]
kit = "ip"
address = "10.1.0.11/32"
device = "eth0"
check_interval = "2s"
[hierarchy.app.resource.unchecked]
kit = "generic"
id = "unchecked"
restore = "/opt/start"
remove = "/opt/stop"
"""


def probe_intervals(keys: str = "") -> dict[str, int]:
    text = f'{cluster_tables(name="c")}\n[hierarchy.app]\nnodes = ["db-01", "db-02"]\n{keys}{RESOURCES}'
    (hierarchy,) = parse(text, SOURCE, kits()).cluster.hierarchies
    return {resource.tag: resource.probe_interval_ms for resource in hierarchy.resources}


def test_standbys_probe_neither_aws_resources_nor_unchecked_ones() -> None:
    assert probe_intervals() == {"way": 0, "vip": 6_000, "unchecked": 0}


def test_probe_exclude_disables_probes() -> None:
    assert probe_intervals('probe_exclude = ["vip"]')["vip"] == 0


@pytest.mark.parametrize("key", ["probe_exclude", "probe_include"])
def test_probe_list_rejects_unknown_tag(key: str) -> None:
    with pytest.raises(ConfigError, match=r'no resource "vpi"\. Its resources are: way, vip, unchecked'):
        probe_intervals(f'{key} = ["vpi"]')


def test_tag_in_both_probe_lists_is_rejected() -> None:
    with pytest.raises(ConfigError, match="also in probe_exclude"):
        probe_intervals('probe_exclude = ["vip"]\nprobe_include = ["vip"]')


@pytest.mark.parametrize(
    ("keys", "expected"),
    [("", (True, 0)), ('probe_include = ["app"]', (True, 30_000)), ('probe_exclude = ["app"]', (False, 0))],
)
def test_periodic_probes_of_scripts_are_opt_in(keys: str, expected: tuple[bool, int]) -> None:
    resources = RESOURCES.replace("unchecked", "app") + 'quick_check = "/opt/check"'
    text = f'{cluster_tables(name="c")}\n[hierarchy.app]\nnodes = ["db-01", "db-02"]\n{keys}{resources}'
    (hierarchy,) = parse(text, SOURCE, kits()).cluster.hierarchies
    (script,) = [resource for resource in hierarchy.resources if resource.untrusted_check]
    assert (script.is_probed, script.probe_interval_ms) == expected
