"""Tests that pools behind the same load balancer cannot overwrite each other's affinity cookie."""

from pathlib import Path

import pytest

from agent.config.errors import ConfigError
from agent.config.load import parse
from recovery_kits.registry import kits
from tests.support.small_cluster import cluster_toml

BALANCER = 'kit = "haproxy"\nlisten = ["10.1.0.20:80"]\npool = "shop"\n'
RULE = '[rule.images]\npaths = ["/images/*"]\nanswer = "pool images"\n'
ACTIVE, PASSIVE = 'affinity = "active"\n', 'affinity = "passive"\n'
NAMED = ACTIVE + 'affinity_cookie = "SHOP"\n'


def read(shop: str, images: str, rule: str = RULE) -> list[str]:
    pools = (
        f'[pool.shop]\nmembers = ["10.0.3.21:80"]\n{shop}[pool.images]\nmembers = ["10.0.3.22:80"]\n{images}'
    )
    config = parse(cluster_toml(BALANCER) + pools + rule, Path("cluster.toml"), kits())
    return [note for note in config.notes if "cookie" in note]


@pytest.mark.parametrize(
    ("shop", "images"),
    [
        (NAMED, NAMED),
        (ACTIVE, NAMED.replace("SHOP", "KAGE")),
        (PASSIVE, NAMED.replace("SHOP", "JSESSIONID")),
    ],
)
def test_same_cookie_for_two_pools_is_rejected(shop: str, images: str) -> None:
    with pytest.raises(
        ConfigError, match=r'pool.images.affinity_cookie: pool "shop" also uses the cookie "\w+"'
    ):
        read(shop, images)


def test_default_cookie_names_are_accepted() -> None:
    assert read(ACTIVE, ACTIVE) == read("", "") == []


@pytest.mark.parametrize("images", [PASSIVE, 'affinity = "active-conditional"\n'])
def test_shared_application_cookie_is_noted(images: str) -> None:
    (note,) = read(PASSIVE, images)  # The file loads, because each application may set its own cookie path.
    assert "shop and images both use the cookie JSESSIONID" in note


def test_pools_without_common_balancer_may_share_cookie_name() -> None:
    read(NAMED, NAMED, rule="")
