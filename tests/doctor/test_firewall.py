"""Tests of the firewall check with recorded rules. test_real_firewalls.py runs the firewalls themselves."""

import random
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.config.load import parse
from agent.doctor import firewall, firewall_rules
from agent.doctor.firewall import check_firewalls, list_join_needs, list_needs
from agent.doctor.firewall_rules import Firewall, inline_sets, parse_translation
from recovery_kits.linux.ruleset import parse_tables
from recovery_kits.registry import kits

CONFIG = """
[cluster]
name = "shop"
witnesses = ["w"]
key_file = "/etc/kagemusha/cluster.key"

[comm_path.eni-0]
priority = 1
a = "10.0.3.4"
b = "10.0.6.4"
w = "10.0.9.4"
"""
MIRROR_AND_CONSOLE = """
[console]
certificate = "/etc/c.pem"
certificate_key = "/etc/k.pem"
[console.user.ann]
role = "guest"
password = "scrypt:FLYeFUKgX6YPq9QMQjJ4TQ:hhUx8Q2hrl8IZWB+KY7cX8Sm6EMSwyN95XybeY/GiPs"

[hierarchy.app]
nodes = ["a", "b"]
resource.data = { kit = "mirror", disk = "/dev/sdf", port = 10812 }
"""
UFW = """
add chain ip filter INPUT { type filter hook input priority 0; policy drop; }
add chain ip filter ufw-user-input
add rule ip filter INPUT counter jump ufw-user-input
"""
FIREWALLD = """table inet firewalld {
\tset peers {
\t\ttype ipv4_addr
\t\tflags interval
\t\telements = { 10.0.6.0-10.0.6.9,
\t\t\t     10.0.9.4 timeout 1h }
\t}
\tchain filter_INPUT {
\t\ttype filter hook input priority filter + 10; policy accept;
\t\tRULE
\t\tiifname "eth0" goto filter_IN_internal
\t\treject with icmpx admin-prohibited
\t}
\tchain filter_IN_internal {
\t\treject with icmpx admin-prohibited
\t}
}
"""


@pytest.fixture
def check(monkeypatch):
    def run(name, chains, needs):
        active = SimpleNamespace(name=name, read_tables=lambda is_ipv6: [chains])
        monkeypatch.setattr(firewall, "find_active_firewalls", lambda: [active])
        monkeypatch.setattr(firewall, "_list_devices", lambda: {ip_address("10.0.3.4"): "eth0"})
        return [(verdict.outcome.value, verdict.text, verdict.remedy) for verdict in check_firewalls(needs)]

    return run


def read_needs(node="a", more="", **options):
    return list(list_needs(parse(CONFIG + more, Path("/c.toml"), kits()), node, **options))


def test_blocked_mirror_is_a_problem_and_blocked_console_a_warning(check):
    chains = parse_translation(f"{UFW}add rule ip filter ufw-user-input th dport 7400 counter accept")
    assert check("ufw", chains, read_needs(more=MIRROR_AND_CONSOLE)) == [
        ("problem", "ufw blocks TCP port 10812 (mirror data)", "run `sudo ufw allow 10812/tcp`"),
        ("warning", "ufw blocks TCP port 7440 (web console)", "run `sudo ufw allow 7440/tcp`"),
    ]


@pytest.mark.parametrize(
    ("node", "is_new", "is_named"), [("a", True, True), ("a", False, False), ("w", True, False)]
)
def test_only_a_new_node_that_can_have_data_gets_the_ports_of_future_mirrors(node, is_new, is_named):
    assert any(need.ports[0] == 10_809 for need in read_needs(node, is_new=is_new)) == is_named


@pytest.mark.parametrize(
    ("rule", "outcome", "while_joining"),
    [
        ("counter", "problem", "problem"),
        ("ip saddr @peers accept", "ok", "ok"),
        ("ip saddr 10.0.6.4 accept", "problem", "ok"),
        ("meta mark 0x1 accept", "unknown", "ok"),
        ("meta mark 0x1 drop\n\t\taccept", "unknown", "ok"),
        ("tcp flags & (fin | syn | rst | ack) != syn drop\n\t\taccept", "ok", "ok"),
        ("tcp flags 0x0 / fin,syn,rst,psh,ack,urg drop\n\t\taccept", "ok", "ok"),
        ("tcp flags syn / fin,syn,rst,ack accept", "problem", "problem"),
        ("meta mark 0x1 drop", "problem", "problem"),
    ],
)
def test_port_is_blocked_only_if_no_rule_can_admit_a_peer(check, rule, outcome, while_joining):
    (chains,) = parse_tables(inline_sets(FIREWALLD.replace("RULE", rule))).values()
    ((found, _, remedy),) = check("firewalld", chains, read_needs())
    assert found == outcome
    assert outcome != "problem" or "firewall-cmd --permanent --zone=internal --add-port=7400/udp" in remedy
    assert [verdict[0] for verdict in check("firewalld", chains, list_join_needs(7400))] == [while_joining]


@pytest.mark.parametrize("zone", ["internal", "ssh_allow"])
def test_remedy_names_no_other_chain_of_firewalld_2_5_as_zone(check, zone):
    rules = FIREWALLD.replace("RULE", "counter").replace(
        "chain filter_IN_internal {",
        "chain filter_IN_internal_to_HOST {\n\t\tjump filter_IN_internal\n\t}\n\tchain filter_IN_internal {",
    )
    rules = rules.replace("goto filter_IN_internal", "jump filter_IN_internal_to_HOST")
    rules = rules.replace(
        "chain filter_IN_internal {",
        "chain filter_IN_internal_allow {\n\t}\n"
        "\tchain filter_IN_internal {\n\t\tjump filter_IN_internal_allow",
    )
    (chains,) = parse_tables(inline_sets(rules.replace("internal", zone))).values()
    ((_, _, remedy),) = check("firewalld", chains, read_needs())
    assert {word for word in remedy.split() if word.startswith("--zone")} == {f"--zone={zone}"}


@pytest.mark.parametrize(
    ("options", "outcome"),
    [("-p tcp --dport 7400", "unknown"), ("-p tcp --dport 22", "ok"), ("-p icmp", "ok")],
)
def test_rule_without_translation_is_unknown_only_for_its_own_port(check, options, outcome):
    rules = f"# -t filter -A ufw-user-input {options} -m recent -j DROP\nadd rule ip filter INPUT accept"
    assert [verdict[0] for verdict in check("ufw", parse_translation(UFW + rules), read_needs())] == [outcome]


def test_rules_are_unknown_to_an_ordinary_user(monkeypatch):
    monkeypatch.setattr(firewall, "find_active_firewalls", lambda: [Firewall("ufw")])
    monkeypatch.setattr(firewall_rules.os, "geteuid", lambda: 1000)
    (verdict,) = check_firewalls(read_needs())
    assert (verdict.outcome.value, verdict.remedy) == ("unknown", "run the command with sudo")


def test_random_rule_opens_no_port_without_a_verdict_that_could(check):
    words = [
        "ip saddr",
        "ip6 saddr",
        "ip daddr",
        "tcp dport",
        "!=",
        "{",
        "}",
        "@peers",
        "10.0.6.4",
        "10.0.0.0/8-::1",
        "-",
        "::/0",
        "7400",
        "-j",
        "-g",
        "-p",
        "!",
        "--dport",
        "ACCEPT",
        "accept",
        "drop",
        "return",
        "jump",
        "goto",
        "nowhere",
        ",",
    ]
    generator = random.Random(1)
    needs = read_needs()
    for _ in range(300):
        rule = " ".join(generator.choices(words, k=generator.randint(1, 6)))
        may_open = any(word in rule.lower() for word in ("accept", "jump", "goto"))
        chains = parse_translation(f"{UFW}add rule ip filter INPUT {rule}\n# -A INPUT {rule}")
        assert check("ufw", chains, needs)[0][0] == "problem" or may_open, rule
