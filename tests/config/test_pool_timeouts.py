"""Tests that a managed pool's inactivity timeout and approval timeout have separate keys."""

from pathlib import Path

import pytest

from agent.config.load import parse
from recovery_kits.registry import kits

FILE = """
[cluster]
name = "shop"
key_file = "/etc/kagemusha/cluster.key"
quorum = "none"
workers = ["w"]

[comm_path.eni]
priority = 1
a = "10.0.0.1"
b = "10.0.0.2"
w = "10.0.0.3"

[hierarchy.web]
nodes = ["a", "b"]

[hierarchy.web.resource.lb]
kit = "haproxy"
listen = ["10.1.0.20:80"]
pool = "shop"

[pool.shop]
nodes = ["w"]
port = 8080
{settings}

[pool.shop.resource.app]
kit = "systemd"
unit = "shop.service"
"""


@pytest.mark.parametrize(
    ("settings", "inactivity_s", "approval_s"),
    [
        ("", 60, 900),
        ('approval_timeout = "2min"', 60, 120),
        ('answer_within = "10min"', 600, 600),
        ('mode = "supervised"\nanswer_within = "10min"', 60, 600),
        ('mode = "supervised"\nanswer_within = "10min"\napproval_timeout = "2min"', 600, 120),
    ],
)
def test_keys_set_their_own_timeouts(settings: str, inactivity_s: int, approval_s: int) -> None:
    config = parse(FILE.format(settings=settings), Path("cluster.toml"), kits())
    (balancer,) = (setup for setup in config.resources.values() if setup.kit == "haproxy")
    inactivity_ms = {parameters.pool.settings.answer_within_ms for parameters in balancer.parameters.values()}
    assert (inactivity_ms, config.pools[0].answer_within_ms) == ({inactivity_s * 1_000}, approval_s * 1_000)
