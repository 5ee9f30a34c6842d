"""Tests the records of `kage init` and `kage unprotect`, which are keys, comments or both."""

import re
from ipaddress import ip_address
from pathlib import Path

import pytest

from agent.config import records
from agent.config.diff import plan
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.model import Config
from agent.guided.conventions import NewCluster, notice_topic, render_config
from recovery_kits.registry import kits

CLUSTER = """[comm_path.main]
priority = 1
a = "10.0.1.4"
b = "10.0.2.4"
c = "10.0.3.4"
[cluster]
name = "shop"
key_file = "/etc/kagemusha/cluster.key"
"""
# Release 0.4.0 writes and reads exactly these lines.
COMMENTS = {
    "cluster.platform": "# Platform for `kage protect` (aws or other): other",
    "cluster.vip": "# Virtual IP for `kage protect`: fd00::10",
    "cluster.recipients": "# Recipients for `kage aws setup`: o'hara@example.com ops@example.com",
    "unprotected.app.v2": '# Returned to systemd by `kage unprotect`: {"name":"app.v2","id":"1","node":"a",'
    '"standbys":["b"],"units":["app.service"],"has_data":false,"addresses":[]}',
}
INIT = NewCluster(
    name="shop",
    nodes={"a": ip_address("10.0.1.4"), "b": ip_address("10.0.2.4")},
    vip=ip_address("10.1.0.10"),
    notify=("ops@example.com",),
    topic=notice_topic("shop", "123456789012", "ap-northeast-1"),
)
RECORDED = {
    "cluster.platform": "aws",
    "cluster.vip": "10.1.0.10",
    "cluster.recipients": ("ops@example.com",),
}


def read(text: str) -> Config:
    return parse(text, Path("cluster.toml"), kits())


def test_records_of_init_survive_the_loss_of_either_the_comments_or_the_keys() -> None:
    created = read(render_config(INIT))
    formatted = read(re.sub(r"(?m) *#.*", "", created.text))
    commented = read(re.sub(r"(?m)^(platform|vip|recipients) = .*\n", "", created.text))
    assert created.records == formatted.records == commented.records == RECORDED
    assert created.notes == formatted.notes == commented.notes
    assert [*records.describe_lost(created, formatted), *records.describe_lost(created, commented)] == []


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("key", COMMENTS)
def test_lost_comment_is_named_with_a_setting_that_keeps_its_record(key: str, newline: str) -> None:
    before = read(f"{CLUSTER}{COMMENTS[key]}\n".replace("\n", newline))
    assert list(before.records) == [key]
    (warning,) = records.describe_lost(before, read(CLUSTER))
    assert warning.endswith(f": {COMMENTS[key]}")
    ((setting, table),) = re.findall(r"add `(.*)` to (\[\w+\])", warning)
    after = read(f"{CLUSTER}{table.replace('[cluster]', '')}\n{setting}\n")
    assert after.records == before.records
    assert list(records.describe_lost(after, read(CLUSTER))) == [warning]
    change = plan(before, after, {})
    assert (change.restarts, change.stops, after.cluster, after.secrets) == ((), (), before.cluster, ())


def test_receipt_is_not_lost_if_its_hierarchy_returns() -> None:
    hierarchy = """[hierarchy."app.v2"]
nodes = ["a", "b"]
resource.unit = { kit = "systemd", unit = "app.service" }
"""
    before = read(CLUSTER + COMMENTS["unprotected.app.v2"])
    assert list(records.describe_lost(before, read(CLUSTER + hierarchy))) == []


@pytest.mark.parametrize(("address", "is_same"), [("FD00:0::10", True), ("fd00::11", False)])
def test_key_overrides_its_comment_and_a_contradiction_is_noted(address: str, *, is_same: bool) -> None:
    config = read(f'{CLUSTER}vip = "{address}"\n{COMMENTS["cluster.vip"]}\n')
    assert config.records == {"cluster.vip": str(ip_address(address))}
    noted = [note for note in config.notes if note.startswith("cluster.vip overrides")]
    assert [note.rpartition(" ")[2] for note in noted] == ([] if is_same else [address])


def test_damaged_comments_record_nothing() -> None:
    text = f"{CLUSTER}{COMMENTS['cluster.vip']}x\n{COMMENTS['unprotected.app.v2'][:-1]}\n"
    assert read(text).records == {}
    assert records.without_receipt_comments(text) == text


@pytest.mark.parametrize(
    ("lines", "key"),
    [
        ('vip = "10.1.0.10/32"', "cluster.vip"),
        ('platform = "gcp"', "cluster.platform"),
        ('recipients = "ops@example.com"', "cluster.recipients"),
        ('[unprotected.app]\nid = "1"', "unprotected.app.node"),
        ("[unprotected]\napp = 1", "unprotected.app"),
    ],
)
def test_invalid_record_is_rejected_with_its_key_and_line(lines: str, key: str) -> None:
    with pytest.raises(ConfigError) as raised:
        read(f"{CLUSTER}{lines}\n")
    assert {problem.key: problem.line for problem in raised.value.problems}[key] > CLUSTER.count("\n")
