"""Tests of the load balancer settings in cluster.toml, and of the HAProxy configuration generated from
them.
"""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from agent.config.diff import plan
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.model import Config
from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.rules import RuleTable
from agent.config.toml.host_port import HostPort
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.locations import InService
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from recovery_kits.haproxy.configuration import ProxyInstance, render_config
from recovery_kits.registry import kits
from tests.support.small_cluster import cluster_tables

WEB = (
    cluster_tables(name="example")
    + """
[hierarchy.web]
nodes = ["db-01", "db-02"]
[hierarchy.web.resource.lb-web]
kit = "haproxy"
listen = ["10.1.0.20:443"]
pool = "shop"
[pool.shop]
members = ["10.0.3.21:8080"]
[pool.shop-2]
members = ["10.0.6.21:8080"]
"""
)


def read(text: str) -> Config:
    return parse(text, Path("cluster.toml"), kits())


def test_balancer_resolves_pool_per_node() -> None:
    text = f'{WEB}[hierarchy.web.resource.lb-web.node.db-02]\npool = "shop-2"\n'
    parameters = read(text).resources[Tag("lb-web")].parameters
    names = {node: each.pool.name for node, each in parameters.items()}
    assert names == {"db-01": "shop", "db-02": "shop-2"}


def test_balancer_rejects_managed_pool_without_port() -> None:
    text = WEB.replace('members = ["10.0.3.21:8080"]', 'nodes = ["app-01"]')
    text = text.replace('db-02 = "10.0.6.4"', 'db-02 = "10.0.6.4"\napp-01 = "10.0.3.21"')
    text = text.replace("[comm_path", 'workers = ["app-01"]\n[comm_path')
    text += '[pool.shop.resource.shop-app]\nkit = "systemd"\nunit = "shop.service"\n'
    with pytest.raises(ConfigError) as refused:
        read(text)
    (problem,) = refused.value.problems
    assert (problem.key, problem.message) == (
        "hierarchy.web.resource.lb-web.pool",
        'pool "shop" has no `port`, so a load balancer cannot reach its instances. Set `port` in the pool.',
    )


def test_unknown_or_invalid_pool_is_reported_once() -> None:
    with pytest.raises(ConfigError) as refused:
        read(WEB.replace('pool = "shop"', 'pool = "shop3"'))
    (problem,) = refused.value.problems
    assert (problem.key, problem.message) == (
        "hierarchy.web.resource.lb-web.pool",
        'unknown pool "shop3"; did you mean "shop"?',
    )
    with pytest.raises(ConfigError) as refused:
        read(WEB.replace("10.0.3.21:8080", "app-01"))
    assert [each.key for each in refused.value.problems] == ["pool.shop.members"]


def test_backend_change_applies_live_but_port_change_replaces_resource() -> None:
    running = {HierarchyId("web"): InService(NodeId("db-01"), (Tag("lb-web"),))}
    members = plan(read(WEB), read(WEB.replace("10.0.3.21", "10.0.3.22")), running)
    assert (members.retuned, members.replaced, members.refusals) == (("lb-web",), (), ())
    port = plan(read(WEB), read(WEB.replace("443", "80")), running)
    assert (port.retuned, port.replaced) == ((), ("lb-web",))


def lines(listen: str = "10.1.0.20", port: int = 80, **pool: object) -> list[str]:
    """Return the lines of the generated HAProxy configuration, without indentation."""
    shop = Pool("shop", PoolTable(members=("10.0.3.21:80", "10.0.3.22:80 weight 9"), **pool))  # type: ignore[arg-type]
    parameters = HaproxyParameters(listen=(HostPort(listen, port),), pool=shop, certificates=Path("/tls"))
    text = render_config(parameters, ProxyInstance(Path("/run"), "lb-web"), fingerprint="1")
    return [line.strip() for line in text.splitlines()]


def test_configured_value_is_quoted_as_one_haproxy_argument() -> None:
    assert "http-check expect rstring 'it'\\''s \"$HOME\" # {ready}'" in lines(
        check_expect='it\'s "$HOME" # {ready}'
    )


def test_every_port_except_80_uses_tls() -> None:
    assert "bind 10.1.0.20:80 transparent" in lines()
    assert "bind 10.1.0.20:443 transparent ssl crt-list '/run/crt-list' alpn h2,http/1.1" in lines(port=443)
    assert "bind [fd00::1]:443 transparent v6only ssl crt-list '/run/crt-list' alpn h2,http/1.1" in lines(
        "fd00::1", 443
    )


def test_first_alive_marks_later_backends_as_backup() -> None:
    servers = [line for line in lines(balance="first-alive") if line.startswith("server ")]
    assert [server.endswith(" backup") for server in servers] == [False, True]


def test_managed_objects_are_listening_ports() -> None:
    def touched(host: str) -> list[str]:
        pool = Pool("shop", PoolTable(members=("10.0.3.21:80",)))
        parameters = HaproxyParameters(listen=(HostPort(host, 80),), pool=pool)
        return [thing.name for thing in HaproxyKit.touches(parameters)]

    assert touched("10.1.0.20") == ["port 80 of 10.1.0.20"]
    assert touched("::") == ["port 80"]


def test_rule_requires_all_of_its_conditions() -> None:
    text = (
        WEB
        + """
[rule.closed]
paths = ["/admin/*", "/login"]
hosts = ["shop.example.com"]
clients = ["10.0.0.0/8"]
answer = "redirect https://example.com/100%"
on = false
[rule.no-posts]
methods = ["POST"]
answer = "status 403"
"""
    )
    parameters = read(text).resources[Tag("lb-web")].parameters[NodeId("db-01")]
    written = render_config(parameters, ProxyInstance(Path("/run"), "lb-web"), fingerprint="1").splitlines()
    on = "{ str(closed),map(/run/rules,off) on } closed:paths closed:hosts closed:clients"
    assert [line.strip() for line in written if "closed" in line or "no-posts" in line] == [
        *(
            f"acl closed:paths var(txn.{variable}) {test}"
            for test in ("-m beg '/admin/'", "-m str '/login'")
            for variable in ("path", "path_servlet", "path_whatwg", "path_wsgi")
        ),
        "acl closed:hosts req.hdr(host),field(1,:),rtrim(.) -i -m str -- shop.example.com",
        "acl closed:clients src 10.0.0.0/8",
        f"http-request redirect location 'https://example.com/100%%' if {on}",
        "acl no-posts:methods method POST",
        "http-request return status 403 if { str(no-posts),map(/run/rules,off) on } no-posts:methods",
    ]


def test_invalid_rule_response_lists_valid_forms() -> None:
    with pytest.raises(ConfigError) as refused:
        read(f'{WEB}[rule.closed]\nanswer = "shop"\n')
    assert 'expected "sorry", "status 403", ' in str(refused.value)


def test_balancer_includes_each_pool_named_by_rules_once() -> None:
    rules = "".join(
        f'[rule.r{at}]\nanswer = "pool {name}"\n' for at, name in enumerate(["shop-2", "shop", "shop-2"])
    )
    pool = read(WEB + rules).resources[Tag("lb-web")].parameters[NodeId("db-01")].pool
    assert [each.name for each in pool.with_others] == ["shop", "shop-2"]


@pytest.mark.parametrize(
    ("name", "says"),
    [("shop3", 'unknown pool "shop3"; did you mean "shop"?'), ("shop-2", 'has protocol = "tcp"')],
)
def test_rule_for_unknown_or_tcp_pool_is_rejected_with_line(name: str, says: str) -> None:
    text = f'{WEB}protocol = "tcp"\n[rule.images]\nanswer = "pool {name}"\n'
    with pytest.raises(ConfigError) as refused:
        read(text)
    (problem,) = refused.value.problems
    assert (problem.line, problem.key) == (text.count("\n"), "rule.images.answer")
    assert says in problem.message


def test_classes_without_a_queue_are_noted() -> None:
    text = WEB + '[class.orders]\nimportance = 1\npaths = ["/orders/*"]\n'
    assert [note for note in read(text).notes if "classes are counted but not prioritized" in note]
    assert not [
        note
        for note in read(text.replace("[pool.shop]", "[pool.shop]\nrequests_at_once = 9")).notes
        if "classes are counted but not prioritized" in note
    ]


@pytest.mark.parametrize(
    ("keys", "wrong"),
    [
        ('members_by = "tag:pool=shop"\nport = 80', "exactly one of members and members_by"),
        ("port = 80", "port and members_by must be set together"),
        ('check = "mysql"', 'check = "mysql" needs the database user to connect as'),
        ('check_user = "haproxy"', 'requires check = "mysql" or "pgsql"'),
        ('tls_name = "shop.example.com"', "requires tls_authority"),
        ('error_pages = ["200 /x"]', "404 /etc/kagemusha/404.html"),
        ("replace_errors = true", "requires error_pages"),
        ('weights = "dynamic"\nprotocol = "tcp"', 'requires protocol = "http" and a balance other than'),
        ('requests_at_once = "auto"\nprotocol = "tcp"', 'requires protocol = "http"'),
        ('drained = ["10.0.3.22:8080 23:00-06:00"]', "must start with a backend that is listed in members"),
        ('drained = ["10.0.3.21:8080 at night"]', 'expected a time window such as "22:00-06:00"'),
        ('check = "grpc"', 'requires http_version = "2"'),
        ('affinity_timeout = "1h"', 'affinity_timeout: this setting requires affinity = "active"'),
        ("affinity_mask = 24", 'requires affinity = "client"'),
        ('affinity = "active"\naffinity_cookie_attributes = ["SameSite=None"]', 'requires "Secure"'),
        ('affinity = "active"\naffinity_cookie_attributes = ["Secure; x"]', "a cookie attribute"),
        ("requests_at_once = 0", "must be at least 1"),
        ('requests_at_once = "many"', '"auto" or an integer of at least 1'),
        ('protocol = "tcp"\nerror_pages = ["5xx /x"]', 'requires protocol = "http"'),
    ],
)
def test_invalid_pool_setting_is_rejected_with_reason(keys: str, wrong: str) -> None:
    with pytest.raises(ConfigError) as refused:
        read(WEB.replace("[pool.shop]", f"[pool.shop]\n{keys}"))
    assert wrong in str(refused.value)


def test_backend_is_drained_during_scheduled_hours() -> None:
    table = PoolTable(members=("10.0.3.21:80",), drained=("10.0.3.21:80 23:00-02:00 Europe/Berlin",))
    hours = [hour for hour in range(24) if [*table.drained_at(datetime(2026, 7, 1, hour, tzinfo=UTC))]]
    assert hours == [21, 22, 23]
    for written in ("[fd00::1]:80", "fd00::1:80", "[FD00:0::1]:80"):
        table = PoolTable(members=("[fd00::1]:80",), drained=(f"{written} 00:00-12:00",))
        assert [*table.drained_at(datetime(2026, 7, 1, 1, tzinfo=UTC))] == ["fd00::1:80"]


@pytest.mark.parametrize("hours", ["22-6", "24:00-06:00", "06:00-06:00", "06:00-07:00 Asia/Nowhere"])
def test_invalid_rule_hours_are_rejected(hours: str) -> None:
    with pytest.raises(ConfigError, match="hours"):
        read(f'{WEB}[rule.closed]\nanswer = "sorry"\nhours = "{hours}"\n')


def test_rule_is_active_during_hours_in_its_time_zone() -> None:
    def hours_of(hours: str) -> list[int]:
        """Return the UTC hours in which a rule with this schedule is active."""
        rule = RuleTable(answer="sorry", hours=hours)
        return [hour for hour in range(24) if rule.holds(datetime(2026, 7, 1, hour, 30, tzinfo=UTC))]

    assert hours_of("08:00-10:30") == [8, 9]
    assert hours_of("22:00 - 2:00") == [0, 1, 22, 23]
    assert hours_of("22:00-02:00 Europe/Berlin") == [20, 21, 22, 23]
    assert not RuleTable(answer="sorry", hours="08:00-10:00", on=False).holds(
        datetime(2026, 7, 1, 9, tzinfo=UTC)
    )


WEB_WITH_MANAGED_POOL = (
    WEB.replace('quorum = "none"', 'quorum = "none"\nworkers = ["app-01"]')
    .replace("priority = 1", 'priority = 1\napp-01 = "10.0.3.21"')
    .replace('members = ["10.0.3.21:8080"]', 'nodes = ["app-01"]\nport = 8080')
    + """
[pool.shop.resource.pages]
kit = "filesystem"
device = "/dev/xvdf"
mount_point = "/srv/pages"
type = "ext4"
[pool.shop.resource.shop-app]
kit = "systemd"
unit = "shop.service"
"""
)


def test_filesystem_of_pool_instance_is_not_application() -> None:
    (pool,) = read(WEB_WITH_MANAGED_POOL).pools
    assert pool.hierarchy.applications == ("shop-app",)


def test_is_placed_is_true_only_for_managed_pool() -> None:
    for text, is_placed in ((WEB, False), (WEB_WITH_MANAGED_POOL, True)):
        assert read(text).resources[Tag("lb-web")].parameters[NodeId("db-01")].pool.is_placed is is_placed


def test_check_and_timeout_settings_are_rendered() -> None:
    written = lines(
        check_interval_ms=500, check_timeout_ms=900, check_fall=5, check_rise=1, connect_timeout_ms=700,
        keep_alive_timeout_ms=75_000,
    )  # fmt: skip
    assert {"timeout check 900ms", "timeout connect 700ms", "timeout http-keep-alive 75000ms"} <= set(written)
    assert "check inter 500ms fall 5 rise 1 " in written[-1]


def test_only_tcp_pools_cut_sessions_by_default() -> None:
    assert "shutdown-sessions" not in lines()[-1]
    assert "shutdown-sessions" in lines(protocol="tcp")[-1]
    assert "shutdown-sessions" not in lines(protocol="tcp", cut_sessions=False)[-1]


@pytest.mark.parametrize(
    ("entry", "wrong"),
    [
        ("maxconn 5", 'must be "global:"'),
        ("global: 'listen' other", 'must be "global:"'),
        ("backend: listen other", "would start a new section"),
        ("frontend: bind :81", "Use listen instead"),
        ("backend shop-2: retries 1", "does not serve"),
    ],
)
def test_forbidden_raw_line_is_rejected_with_its_line(entry: str, wrong: str) -> None:
    text = WEB.replace('pool = "shop"', f'pool = "shop"\nraw = [\n"global: maxconn 9",\n"{entry}",\n]')
    with pytest.raises(ConfigError) as refused:
        read(text)
    (problem,) = refused.value.problems
    assert entry in text.splitlines()[problem.line - 1]
    assert wrong in problem.message
