"""Tests of what the review of a configuration change says about its clients."""

import json
from pathlib import Path

import pytest

from agent.api.reports.plans import ENDLESS_MS
from agent.config.load import parse
from agent.core.locations import InService
from agent.i18n import in_english, texts
from agent.reconfig.consequences.host_addresses import find_missing_service_addresses
from agent.reconfig.consequences.interruptions import ClientImpact
from recovery_kits.registry import kits
from tests.support.messages import english
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml, simulate

BASE = cluster_toml("ab", hierarchies={}) + (
    '[pool.web]\nmembers = ["10.0.9.1:80"]\nprotocol = "tcp"\n[hierarchy.app]\nnodes = ["a", "b"]\n'
    '[hierarchy.app.resource.job]\nkit = "systemd"\nunit = "job.service"\n[hierarchy.app.resource.it]\n'
)
IP = 'kit = "ip"\naddress = "10.1.0.10/32"\ndevice = "eth0"\n'
ROUTE = (
    'kit = "route"\ndestination = "10.1.0.10/32"\ndevice = "eth0"\n'
    'route_tables = ["rtb-11111111", "rtb-22222222"]\n'
)
RECORD = 'kit = "route53"\nhosted_zone_id = "Z123456789"\nname = "db.example.com"\ndevice = "eth0"\n'
BALANCER = 'kit = "haproxy"\nlisten = ["10.1.0.10:8080"]\npool = "web"\n'
VIP = f'[hierarchy.app.resource.vip]\n{IP}depends_on = ["it"]\n'
DATABASE = 'kit = "postgresql"\ndata = "/srv/db"\nport = 5432\n'
CONTAINER = (
    'kit = "container"\nname = "web"\nimage = "web:1"\noptions = ["-p", "8080:80", "--publish=9090:90"]\n'
)
EXPORTS = 'kit = "nfs"\nstate = "/srv/state"\nexports = ["/srv/files 10.0.0.0/16(rw)"]\n'
RESPONDER = 'kit = "lb-health"\nport = 9000\n'
TARGETS = (
    'kit = "target-group"\nport = 80\ninstances = ["i-0123456789abcdef0"]\ntarget_groups = '
    '["arn:aws:elasticloadbalancing:us-east-1:123456789012:targetgroup/web/0123456789abcdef"]\n'
)
ELASTIC_IP = 'kit = "elastic-ip"\npublic_ip = "203.0.113.5"\ndevice = "eth0"\n'
MARKER = 'kit = "link"\nreach = ["10.0.9.1:80"]\n'


def read(text):
    return parse(text, Path("cluster.toml"), kits())


def judge(before, after, stopped=()):
    old = read(before)
    running = {"app": InService("a", [tag for tag in old.resources if tag not in stopped])}
    found = ClientImpact(old, read(after), running).find_interruptions()
    assert all(texts("ja").render(item.phrase) != in_english(item.phrase) for item in found)
    return [(item.kind, in_english(item.phrase)) for item in found]


def without_resource(table):
    return (BASE + table).replace(f"[hierarchy.app.resource.it]\n{table}", "")


@pytest.mark.parametrize(
    ("table", "named"),
    [
        (IP, "10.1.0.10"),
        (ROUTE, "10.1.0.10/32 (rtb-22222222)"),
        (RECORD, "db.example.com"),
        (RESPONDER, "TCP 9000"),
        (TARGETS, "targetgroup/web"),
        (ELASTIC_IP, "203.0.113.5"),
        (BALANCER, "TCP 8080"),
        ('kit = "systemd"\nunit = "web.service"\n', "it is stopped and deleted"),
    ],
)
def test_deleted_resource_is_lost_only_while_it_is_in_service(table, named):
    [(kind, text)] = judge(BASE + table, without_resource(table))
    assert (kind, named in text) == ("lost", True)
    assert judge(BASE + table, without_resource(table), stopped=["it"]) == []
    assert judge(without_resource(table), BASE + table) == []


@pytest.mark.parametrize(
    ("table", "old", "new", "named"),
    [
        (IP, "10.1.0.10", "10.1.0.11", "10.1.0.10"),
        (ROUTE, ', "rtb-22222222"', "", "use 10.1.0.10/32 (rtb-22222222) lose"),
        (RECORD, "db.", "sql.", "db.example.com"),
        (BALANCER, ":8080", ":8081", "TCP 8080 (10.1.0.10)"),
        (BALANCER, 'pool = "web"', 'pool = "web"\ncertificates = "/etc/web.pem"', "TCP 8080"),
        (DATABASE, "5432", "5433", "TCP 5432"),
        (CONTAINER, "8080:", "8081:", "use TCP 8080 lose"),
        (CONTAINER, "9090:", "127.0.0.1:9090:", "use TCP 9090 lose"),
        (EXPORTS, "/16", "/24", "/srv/files (10.0.0.0/16)"),
        (EXPORTS, "(rw)", "(ro)", "use /srv/files (10.0.0.0/16, rw) lose"),
        (
            BALANCER,
            'pool = "web"',
            'pool = "web"\n[rule.closed]\nbalancers = ["it"]\nanswer = "sorry"',
            "rejects every request",
        ),
        (TARGETS, "port = 80", "port = 81", "TCP 80"),
    ],
)
def test_changed_entry_point_is_lost(table, old, new, named):
    [(kind, text)] = judge(BASE + table, BASE + table.replace(old, new))
    assert (kind, named in text) == ("lost", True), text


@pytest.mark.parametrize(
    ("table", "old", "new", "kinds"),
    [
        (ROUTE, '"rtb-22222222"', '"rtb-22222222", "rtb-33333333"', []),
        (BALANCER, '"10.1.0.10:8080"', '"10.1.0.10:8080", "10.1.0.10:8081"', []),
        (BALANCER, "10.1.0.10", "0.0.0.0", ["outage"]),
        (DATABASE, "port = 5432\n", "", []),
        (CONTAINER, "web:1", "web:2", ["outage"]),
        (EXPORTS, "/16", "/8", []),
        (EXPORTS, "10.0.0.0/16(rw)", "10.0.128.0/17(rw) 10.0.0.0/17(rw)", []),
        (EXPORTS, "10.0.0.0/16", "*", []),
        (ROUTE, "10.1.0.10/32", "10.1.0.0/24", ["outage"]),
        (CONTAINER, "8080:80", "8080-8081:80-81", ["outage"]),
        (
            BALANCER,
            'pool = "web"',
            'pool = "web"\n[rule.closed]\nbalancers = ["it"]\nanswer = "sorry"\non = false',
            [],
        ),
    ],
)
def test_change_that_keeps_every_entry_point_loses_no_client(table, old, new, kinds):
    assert [kind for kind, _ in judge(BASE + table, BASE + table.replace(old, new))] == kinds


def test_balancer_that_starts_to_require_http_loses_its_other_clients():
    tcp = BASE + BALANCER
    http = tcp.replace('"tcp"', '"http"')
    assert ([kind for kind, _ in judge(tcp, http)], judge(http, tcp)) == (["lost"], [])


def test_deleted_observer_has_no_clients():
    assert judge(BASE + MARKER, without_resource(MARKER)) == []


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('protocol = "tcp"', 'protocol = "tcp"\nforward = "nat"'),
        ('pool = "web"', 'pool = "web"\nself_balancing = true'),
    ],
)
def test_changed_balancer_mode_resets_connections(old, new):
    before = BASE + BALANCER + VIP
    expected = [("reset", english("clients-reset", tag="it", hierarchy="app"))]
    assert judge(before, before.replace(old, new)) == expected
    assert judge(before.replace(old, new), before) == expected


@pytest.mark.parametrize("table", [BALANCER, ROUTE])
def test_new_address_that_nothing_provides_is_reported_once(table):
    def find(before, after):
        return [in_english(item) for item in find_missing_service_addresses(read(before), read(after), "a")]

    empty = without_resource(table)
    assert find(empty, BASE + table) == [english("service-address-missing", tag="it", address="10.1.0.10")]
    assert find(BASE + table, BASE + table) == []
    assert find(empty, BASE + table + VIP) == []
    assert find(empty, BASE + table.replace("10.1.0.10", "127.0.0.1")) == []


async def review(host, text):
    """Return the plan of a change, after checking that its dry run reports the same interruptions."""
    file = host.config_file.with_name("new.toml")
    file.write_text(text)
    plan = await host.kage("plan", "config", "apply", str(file), "--json")
    dry_run = await host.kage("config", "apply", str(file), "--dry-run", "--json")
    assert (plan.code, dry_run.code) == (0, 0), plan.stdout
    report, preview = json.loads(plan.stdout), json.loads(dry_run.stdout)
    assert [item["kind"] for item in preview["interruptions"]] == [
        item["kind"] for item in report["interruptions"]
    ]
    assert all(f"warning: {item['text']}" in preview["text"] for item in preview["interruptions"])
    shown = await host.kage("plan", "config", "apply", str(file))
    kinds = [(item["name"], item["kind"]) for item in report["interruptions"]]
    return kinds, {item["hierarchy"]: item for item in report["hierarchies"]}, shown.stdout


@pytest.mark.slow
def test_plan_and_dry_run_judge_each_change_from_the_side_of_the_clients():
    async def scenario(cluster: VirtualCluster) -> None:
        base, web = cluster_toml("ab"), resource_toml("app", "web")
        await cluster.start(base + web)
        host = cluster["b"]

        kinds, planned, shown = await review(host, base)
        assert (kinds, planned["app"]["out_ms"], planned["app"]["after"]) == (
            [("app", "lost")],
            ENDLESS_MS,
            "a",
        )
        assert "no interruption" not in shown

        kinds, planned, _ = await review(
            host, (base + web).replace('"app-db"', '"x"').replace('"web"', '"y"')
        )
        assert kinds == [("app", "outage")]
        assert 0 < planned["app"]["out_ms"] < 60_000

        moved = base.replace('nodes = ["a", "b"]', 'nodes = ["b", "a"]\nswitchback = "automatic"')
        kinds, planned, _ = await review(host, moved + web)
        assert (kinds, planned["app"]["after"]) == ([("app", "outage")], "b")

        swapped = base.partition("\n[hierarchy.app.resource")[0] + resource_toml("app", "other")
        _, planned, _ = await review(host, swapped)
        assert (planned["app"]["before"], planned["app"]["out_ms"]) == ("a", ENDLESS_MS)

        added = '[hierarchy.new]\nnodes = ["a", "b"]\n' + resource_toml("new", "new-db")
        kinds, planned, shown = await review(host, base + web + added)
        assert (kinds, planned["app"]["out_ms"], planned["new"]["out_ms"]) == ([], 0, 0)
        assert "out of service" not in shown

        assert (await host.kage("stop", "app", "--hierarchy")).code == 0
        assert (await review(host, base))[0] == []
        assert (await review(host, cluster_toml("ab", hierarchies={})))[0] == []

    simulate(scenario)
