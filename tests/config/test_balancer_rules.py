"""Tests of the rule conditions and client settings of a load balancer in cluster.toml."""

import pytest

from agent.config.errors import ConfigError
from agent.core.ids import NodeId, Tag
from tests.kits.haproxy.test_toml import WEB, read

SECOND = '[hierarchy.web.resource.lb-api]\nkit = "haproxy"\nlisten = ["10.1.0.21:80"]\npool = "shop"\n'
RULE = '[rule.closed]\nresponse = "sorry"\n'


def test_rule_and_its_pool_apply_only_to_named_balancers() -> None:
    config = read(f'{WEB}{SECOND}[rule.api]\nresponse = "pool shop-2"\nbalancers = ["lb-api"]\n{RULE}')
    pools = [config.resources[Tag(tag)].parameters[NodeId("db-01")].pool for tag in ("lb-web", "lb-api")]
    assert [[rule.name for rule in pool.rules] for pool in pools] == [["closed"], ["api", "closed"]]
    assert [[other.name for other in pool.others] for pool in pools] == [[], ["shop-2"]]


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ('balancers = ["lb-wbe"]', 'unknown load balancer "lb-wbe"; did you mean "lb-web"?'),
        ('hosts = ["shop.*.com"]', "a host name"),
        ('hosts = ["*."]', "a host name"),
        ('cookies = ["a=b; c"]', "a cookie name"),
    ],
)
def test_invalid_rule_condition_is_rejected_with_line(setting: str, message: str) -> None:
    text = f"{WEB}{RULE}{setting}\n"
    with pytest.raises(ConfigError) as rejected:
        read(text)
    (problem,) = rejected.value.problems
    assert problem.line == text.count("\n")
    assert message in problem.message


@pytest.mark.parametrize(
    "table",
    [
        f'{RULE}paths = ["/search?q=*"]',
        f'{RULE}paths = ["/a#b"]',
        f'{RULE}hosts = ["-i"]',
        f'{RULE}hosts = [".example.com"]',
        f'{RULE}methods = ["TRACE"]',
        '[class.search]\nimportance = 1\npaths = ["/search?q"]',
    ],
)
def test_value_that_cannot_match_loads_with_warning(table: str) -> None:
    config = read(f"{WEB}{SECOND}{table}\n")
    (note,) = (note for note in config.notes if "can never match" in note)
    assert note.startswith(f"line {config.text.splitlines().index(table.splitlines()[-1]) + 1}: ")


def test_valid_conditions_cause_no_warning() -> None:
    text = f'{WEB}{RULE}paths = ["/a%3Fb", "/*"]\nhosts = ["*.a.test", "b.test.", "10.0.0.1"]\n'
    assert read(text).notes == read(WEB).notes


@pytest.mark.parametrize(
    ("setting", "protocol", "message"),
    [
        ("redirect_to_https = true", "http", "does not serve HTTPS"),
        ('trusted_proxies = ["10.0.0.0/8"]', "tcp", 'requires a pool with protocol = "http"'),
        ('access_log_to = "10.0.0.9:70000"', "http", "a port from 1 to 65535"),
        ('access_log_to = "syslog"', "http", "the path of a syslog socket"),
    ],
)
def test_invalid_client_setting_is_rejected(setting: str, protocol: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read(WEB.replace("[pool.shop]", f'{setting}\n[pool.shop]\nprotocol = "{protocol}"'))
