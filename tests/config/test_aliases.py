"""Tests that both spellings of an aliased TOML key mean the same, and that errors use the file's spelling."""

import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Meta

from agent.config.aliases import aliases_of, kit_aliases
from agent.config.errors import ConfigError, Problem
from agent.config.layout import TABLES
from agent.config.load import parse
from agent.config.model import Config
from agent.config.tables import ConfirmTable, LimitsTable, ResourceTable
from recovery_kits.generic import GenericKit
from recovery_kits.registry import kits

ALIASES = {
    **{
        pattern.removesuffix(".*").replace(".", " "): aliases_of(*classes)
        for pattern, classes in TABLES.items()
        if not pattern.endswith(".node.*")
    },
    "confirm_failover": aliases_of(ConfirmTable),
    "resource": aliases_of(ResourceTable),
    "timeouts": aliases_of(LimitsTable),
    **{f"kit {kind}": kit_aliases(kind) for kind in kits()},
}
# Each marker <kind:key> stands for a key of ALIASES in either spelling.
TEMPLATE = """
[cluster]
name = "shop"
key_file = "/etc/kagemusha/cluster.key"
workers = ["app-01", "app-02"]
on_authority_lost = "stop"
<cluster:stop_within> = "40s"
[arbiter]
kind = "dynamodb"
table = "kagemusha"
[comm_path.front]
priority = 1
db-01 = "10.0.3.4"
db-02 = "10.0.6.4"
app-01 = "10.0.3.21"
app-02 = "10.0.6.21"
[fencing.level.ec2]
kind = "ec2"
priority = 1
<fencing level:limit> = "50s"
node.db-01.instance = "i-0123456789abcdef0"
node.db-02.instance = "i-0123456789abcdef1"
[notify.hook]
kind = "webhook"
url = "https://example.com/hook"
<notify:limit> = "7s"
[hierarchy.app]
nodes = ["db-01", "db-02"]
confirm_failover = { <confirm_failover:within> = "5min", default = "no" }
[hierarchy.app.resource.mirror]
kit = "mirror"
disk = "/dev/disk/by-id/data"
mode = "async"
<kit mirror:lag_most_bytes> = 2097152
node.db-02.<kit mirror:lag_within> = "2s"
[hierarchy.app.resource.volume]
kit = "ebs"
volume = "vol-0123456789abcdef0"
device_name = "/dev/sdf"
<kit ebs:wait> = "1min"
[hierarchy.app.resource.eni]
kit = "eni"
interface = "eni-0123456789abcdef0"
mac = "0a:1b:2c:3d:4e:5f"
device_index = 1
<kit eni:wait> = "1min"
[hierarchy.app.resource.postgresql]
kit = "postgresql"
data = "/mnt/postgresql"
<kit postgresql:fast_within> = "9s"
<resource:limits> = { restore = "3min", <timeouts:restore_most> = "2h" }
[hierarchy.app.resource.mariadb]
kit = "mariadb"
data = "/mnt/mysql"
<kit mariadb:fast_within> = "9s"

[hierarchy.app.resource.mysql]
kit = "mysql"
data = "/mnt/mysql"
<kit mysql:fast_within> = "9s"
[hierarchy.app.resource.dns]
kit = "route53"
hosted_zone_id = "Z0123456789ABCDEFGHIJ"
name = "shop.example.com"
node.db-01.value = "10.0.3.4"
node.db-02.value = "10.0.6.4"
<kit route53:in_sync_within> = "20s"
[hierarchy.app.resource.balancer]
kit = "haproxy"
listen = ["10.1.0.20:80"]
pool = "shop"
[pool.shop]
nodes = ["app-01", "app-02"]
port = 8080
<pool:least> = 2
<pool:most> = 2
<pool:change_every> = "4min"
<pool:requests_at_once> = 50
<pool:queue_within> = "3s"
<pool:queue_most> = 99
[pool.shop.resource.shop-app]
kit = "container"
name = "shop"
image = "registry.example.com/shop:7.1"
<kit container:stop_within> = "8s"
[health.leak]
<health:of> = ["shop"]
memory_above = 80
<health:lasting> = "1min"
<health:restarts_most> = 2
<health:restart_every> = "2h"
[rule.admin]
paths = ["/admin/*"]
<rule:answer> = "status 403"
"""
MARKER = re.compile(r"<([^:>]+):(\w+)>")
KEYS = [(kind, original) for kind, aliases in ALIASES.items() for original in aliases]


def spell(preferred: list[tuple[str, str]]) -> str:
    """Return the template with the given keys in their preferred spelling, and the rest in the original."""
    return MARKER.sub(lambda key: ALIASES[key[1]][key[2]] if key.groups() in preferred else key[2], TEMPLATE)


def parsed(text: str) -> Config:
    return parse(text, Path("cluster.toml"), kits())


def only_problem(text: str) -> Problem:
    with pytest.raises(ConfigError) as error:
        parsed(text)
    (problem,) = error.value.problems
    return problem


def line_of(text: str, part: str) -> int:
    return text[: text.index(part)].count("\n") + 1


def test_template_uses_every_alias() -> None:
    assert sorted(MARKER.findall(TEMPLATE)) == sorted(KEYS)


def test_original_key_has_same_alias_in_every_table() -> None:
    pairs = {pair for aliases in ALIASES.values() for pair in aliases.items()}
    assert len(dict(pairs)) == len(pairs)


@pytest.mark.slow
@given(st.lists(st.sampled_from(KEYS), unique=True) | st.just(KEYS))
def test_any_mix_of_spellings_gives_same_model_digest_and_warnings(preferred: list[tuple[str, str]]) -> None:
    original, mixed = parsed(spell([])), parsed(spell(preferred))
    assert replace(mixed, text=original.text, text_digest=original.text_digest) == original


@pytest.mark.parametrize(("kind", "original"), KEYS)
def test_both_spellings_in_one_table_are_rejected(kind: str, original: str) -> None:
    marker, alias = f"<{kind}:{original}>", ALIASES[kind][original]
    (line,) = (line for line in TEMPLATE.splitlines() if marker in line)
    if marker in line.partition("=")[0]:
        doubled = f"{line}\n{line.replace(marker, alias)}"
    else:  # The key is in an inline table.
        doubled = line.replace(marker, f'{alias} = "1h", {original}')
    text = MARKER.sub(r"\2", TEMPLATE.replace(line, doubled))
    problem = only_problem(text)
    assert problem.key.endswith(f".{alias}")
    assert f"{alias} and {original} are two spellings" in problem.message
    assert f"{alias} = " in text.splitlines()[problem.line - 1]


@pytest.mark.parametrize(("preferred", "key"), [([], "limits.restore_most"), (KEYS, "timeouts.max_restore")])
def test_invalid_value_is_reported_under_spelling_of_file(preferred: list[tuple[str, str]], key: str) -> None:
    text = spell(preferred).replace('"2h" }', '"soon" }')
    problem = only_problem(text)
    assert (problem.key, problem.line) == (f"hierarchy.app.resource.postgresql.{key}", line_of(text, "soon"))


def test_missing_and_mistyped_keys_are_reported_in_preferred_spelling() -> None:
    assert only_problem(spell([]).replace('answer = "status 403"', "")).key == "rule.admin.response"
    assert "max_queued" in only_problem(spell([]).replace("queue_most", "max_queue")).message


def test_third_party_kit_declares_alias_version_and_safety_on_its_field() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Parameters(GenericKit.Parameters):
        sid: Annotated[str, Meta(extra={"alias": "instance", "since": 4, "safe": True})]

    custom = {
        **kits(),
        "custom": type("CustomKit", (GenericKit,), {"kind": "custom", "Parameters": Parameters}),
    }
    resource = '[hierarchy.app.resource.own]\nkit = "custom"\nid = "x"\nrestore = "/r"\nremove = "/r"\n'
    original, preferred = (
        parse(f'{spell([])}{resource}{key} = "Orders-19"\n', Path("cluster.toml"), custom)
        for key in ("sid", "instance")
    )
    assert preferred.resources["own"].parameters["db-01"].sid == "Orders-19"
    assert preferred.digest == original.digest
    assert "Orders-19" not in preferred.secrets


def test_parameter_of_third_party_kit_is_not_taken_for_alias() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Parameters(GenericKit.Parameters):
        timeouts: int
        attach_timeout: int

    custom = type("CustomKit", (GenericKit,), {"kind": "custom", "Parameters": Parameters})
    resource = '[hierarchy.app.resource.own]\nkit = "custom"\nid = "x"\nrestore = "/r"\nremove = "/r"\n'
    text = f"{spell([])}{resource}timeouts = 3\nattach_timeout = 4\n"
    config = parse(text, Path("cluster.toml"), {**kits(), "custom": custom})
    parameters = config.resources["own"].parameters["db-01"]
    assert (parameters.timeouts, parameters.attach_timeout) == (3, 4)
