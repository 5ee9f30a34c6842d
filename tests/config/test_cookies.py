"""Pools behind one load balancer don't replace each other's cookie."""

from __future__ import annotations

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


def read(shop: str, images: str, rule: str = RULE) -> None:
    pools = (
        f'[pool.shop]\nmembers = ["10.0.3.21:80"]\n{shop}[pool.images]\nmembers = ["10.0.3.22:80"]\n{images}'
    )
    parse(cluster_toml(BALANCER) + pools + rule, Path("cluster.toml"), kits())


@pytest.mark.parametrize(
    ("shop", "images"),
    [
        (NAMED, NAMED),
        (ACTIVE, NAMED.replace("SHOP", "KAGE")),
        (PASSIVE, NAMED.replace("SHOP", "JSESSIONID")),
    ],
)
def test_one_cookie_for_two_pools_is_refused(shop: str, images: str) -> None:
    with pytest.raises(
        ConfigError, match=r'pool.images.affinity_cookie: pool "shop" has the cookie "\w+" too'
    ):
        read(shop, images)


def test_cookies_that_the_balancer_names_and_those_of_applications_are_accepted() -> None:
    read(ACTIVE, ACTIVE)
    read(PASSIVE, PASSIVE)  # each application says for which paths its cookie is
    read("", "")


def test_pools_that_no_balancer_serves_together_may_have_the_same_cookie() -> None:
    read(NAMED, NAMED, rule="")
