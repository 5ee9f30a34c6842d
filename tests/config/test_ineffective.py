"""Tests that a load balancer setting either takes effect, is rejected, or causes a warning with its line."""

import pytest

from agent.config.errors import ConfigError
from agent.config.schema.balancer_pools import Pool
from agent.core.ids import NodeId, Tag
from tests.kits.haproxy.test_toml import WEB, read

BASE = WEB.partition("[pool.shop-2]")[0]
TCP = 'protocol = "tcp"\n'
SPARE = '[pool.spare]\nmembers = ["10.0.6.21:80"]\n'
RULE = '[rule.guests]\nclients = ["10.9.0.0/16"]\n'
NAMED = f'{RULE}balancers = ["lb-web"]\n'


def new_notes(text: str) -> list[str]:
    return [note for note in read(text).notes if note.startswith("line ")]


def pool_of(text: str) -> Pool:
    return read(text).resources[Tag("lb-web")].parameters[NodeId("db-01")].pool


def in_resource(setting: str) -> str:
    return BASE.replace("[pool.shop]", f"{setting}\n[pool.shop]")


INEFFECTIVE = [
    ("http2", in_resource("http2 = false") + TCP),
    ("certificates", in_resource('certificates = "/etc/tls"').replace(":443", ":80")),
    ("access_log_to", in_resource('access_log = "off"\naccess_log_to = "/dev/log"')),
    ("peer_port", in_resource("[hierarchy.web.resource.lb-web.node.db-02]\npeer_port = 7411")),
    ("check_path", f'{BASE}{TCP}check_path = "/health"'),
    ("max_queued", f"{BASE}max_queued = 10"),
    ("queue_most", f"{BASE}{TCP}max_concurrent_requests = 5\nqueue_most = 10"),
    ("queue_timeout", f'{BASE}queue_timeout = "1s"'),
    ("guarantee", f"{BASE}max_concurrent_requests = 5\nguarantee = 1"),
    ("drain_session_timeout", f'{BASE}drain_session_timeout = "1s"'),
    ("keep_alive_timeout", f'{BASE}fallback = "spare"\n{SPARE}keep_alive_timeout = "1s"'),
    ("slow_start", f'{BASE}balance = "first-alive"\nslow_start = "1s"'),
    ("members", BASE.replace(":8080", ":8080 weight 2") + 'balance = "first-alive"'),
    ("error_pages", f'{BASE}error_pages = ["404 /a"]'),
    ("error_pages", f'{BASE}error_pages = ["502 /a", "502 /b"]'),
    ("error_pages", f'{BASE}sorry_page = "/a"\nerror_pages = ["503 /b"]'),
    ("pool.spare", BASE + SPARE),
    ("class.a", f'{BASE}{TCP}[class.a]\nimportance = 1\npaths = ["/a"]'),
    ("rule.guests", f'{BASE}{TCP}{RULE}response = "sorry"'),
    ("rule.guests", f'{BASE}{TCP}{NAMED}response = "sorry"\npaths = ["/a"]'),
    ("rule.guests", f'{BASE}{TCP}{NAMED}response = "redirect https://a.test/"'),
]


@pytest.mark.parametrize(("key", "text"), INEFFECTIVE, ids=[key for key, _ in INEFFECTIVE])
def test_ineffective_setting_loads_with_warning(key: str, text: str) -> None:
    (note,) = new_notes(text)
    _, line, where, *_ = note.split()
    assert where.endswith(key)
    assert key in text.splitlines()[int(line.rstrip(":")) - 1]
    assert not pool_of(text).rules


@pytest.mark.parametrize(
    "settings",
    [
        f'{TCP}check = "http"\ncheck_path = "/a"\nmax_concurrent_requests = 5\nqueue_timeout = "1s"',
        f'error_pages = ["404 /a"]\n{RULE}response = "status 404"',
        f'{TCP}{NAMED}response = "sorry"\nhours = "22:00-06:00"',
    ],
)
def test_effective_setting_causes_no_warning(settings: str) -> None:
    assert new_notes(BASE + settings) == []


def test_rule_with_tcp_target_adds_its_pool() -> None:
    text = f'{BASE}{TCP}{SPARE}{TCP}{NAMED}response = "pool spare"'
    assert [pool.name for pool in pool_of(text).others] == ["spare"]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ('fallback = "shop"', "its own fallback"),
        (f'fallback = "spar"\n{SPARE}', 'did you mean "spare"'),
        (f'fallback = "spare"\n{SPARE}{TCP}', 'must also have protocol = "http"'),
        (f'{SPARE}{TCP}{NAMED}response = "pool spare"', "only to an HTTP pool"),
        ('check_headers = ["HOST: a"]', "Use check_host"),
        ('check_headers = ["A: b\\r\\nC: d"]', "an HTTP header"),
        (f'{TCP}check_headers = ["A: b"]', 'requires check = "http"'),
    ],
)
def test_unusable_setting_is_rejected(settings: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read(BASE + settings)
