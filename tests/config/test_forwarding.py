"""Tests of the settings for packet forwarding in cluster.toml."""

import pytest

from agent.config.errors import ConfigError
from tests.kits.haproxy.test_toml import WEB, read
from tests.machines.settings import Settings, overlay

RESOURCE = "hierarchy.web.resource"
BALANCER, ADDRESS, ROUTE = f"{RESOURCE}.lb-web", f"{RESOURCE}.vip", f"{RESOURCE}.route"
NAT = overlay(
    WEB,
    {
        ADDRESS: {"kit": "ip", "address": "10.1.0.20/32", "device": "eth0", "depends_on": ["lb-web"]},
        "pool.shop": {"members": ["10.0.3.21:443"], "protocol": "tcp", "forward": "nat"},
    },
)
DIRECT = {"pool.shop.forward": "direct"}
UNORDERED_ROUTE = {
    "kit": "route",
    "destination": "10.1.0.20/32",
    "device": "eth0",
    "route_tables": ["rtb-0123456789abcdef0"],
}
ROUTED = {ROUTE: {**UNORDERED_ROUTE, "depends_on": ["vip"]}}
ELASTIC_IP = {"kit": "elastic-ip", "allocation_id": "eipalloc-0123456789abcdef0", "device": "eth0"}


@pytest.mark.parametrize(
    "changes",
    [
        ROUTED,
        DIRECT,
        {"pool.shop.protocol": "udp", "pool.shop.check_port": 80, "pool.shop.check": "http"},
        {"pool.shop.affinity": "client", "pool.shop.affinity_mask": 24},
    ],
)
def test_supported_combination_loads_without_warning(changes: Settings) -> None:
    assert not [note for note in read(overlay(NAT, changes)).notes if "pool.shop." in note]


@pytest.mark.parametrize(
    ("changes", "key", "message"),
    [
        ({"pool.shop.protocol": None}, "forward", 'protocol = "tcp" or "udp"'),
        ({"pool.shop.protocol": "udp"}, "protocol", "check_port"),
        ({"pool.shop.protocol": "udp", "pool.shop.forward": None}, "protocol", 'forward = "nat"'),
        ({"pool.shop.balance": "least-connections"}, "balance", '"proxy"'),
        ({"pool.shop.max_concurrent_requests": 5}, "max_concurrent_requests", '"proxy"'),
        ({"pool.shop.balanse": "client"}, "balanse", "unknown key"),
        ({"pool.shop.cache_mib": 64}, "cache_mib", 'forward = "proxy"'),
        ({"pool.shop.send_proxy": "v2"}, "send_proxy", '"proxy"'),
        ({"pool.shop.tls_authority": "/ca.pem"}, "tls_authority", '"proxy"'),
        ({"pool.shop.affinity": "active"}, "affinity", '"http"'),
        ({"pool.shop.weights": "dynamic"}, "weights", '"http"'),
        ({"pool.shop.members": ["[fd00::1]:443"]}, "members", "IPv4"),
        ({"pool.shop.members": ["127.0.0.1:443"]}, "members", "every node"),
        ({f"{BALANCER}.certificates": "/tls"}, "certificates", '"proxy"'),
        ({f"{BALANCER}.listen": ["[fd00::2]:443"]}, "listen", "only IPv4"),
        ({f"{BALANCER}.listen": ["0.0.0.0:443"]}, "listen", "an address that moves"),
        ({f"{ADDRESS}.depends_on": []}, "depends_on", "vip must start after lb-web"),
        ({ROUTE: UNORDERED_ROUTE}, "depends_on", "route must start after lb-web"),
        ({f"{RESOURCE}.public": ELASTIC_IP}, "kit", "Elastic IP"),
        ({"rule.closed": {"response": "sorry", "balancers": ["lb-web"]}}, "balancers", '"proxy"'),
        (
            {f"{BALANCER}.pool": "shop-2", "pool.shop-2.protocol": "tcp", "pool.shop-2.fallback": "shop"},
            "forward",
            "as a fallback",
        ),
        ({**DIRECT, **ROUTED}, "forward", "VPC"),
        ({**DIRECT, "pool.shop.members": ["10.0.3.21:8443"]}, "forward", "443, 8443"),
        ({**DIRECT, "pool.shop.members": ["10.0.6.4:443"]}, "forward", "a node of the load balancer"),
    ],
)
def test_combination_that_cannot_work_is_rejected_with_line(
    changes: Settings, key: str, message: str
) -> None:
    with pytest.raises(ConfigError) as rejected:
        read(overlay(NAT, changes))
    (problem,) = rejected.value.problems
    assert problem.key.endswith(f".{key}")
    assert problem.line
    assert message in problem.message
