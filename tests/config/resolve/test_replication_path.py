"""Tests that a mirror's `comm_path` must exist, and that `comm_path` and `bitmap_chunk_kib` may change in
service.
"""

from pathlib import Path

import pytest

from agent.config.diff import Plan, plan
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.model import Config
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.locations import InService
from recovery_kits.registry import kits

BASE = """\
[cluster]
name = "shop"
key_file = "/etc/kagemusha/cluster.key"
quorum = "none"

[comm_path.cluster]
priority = 1
a = "10.0.1.1"
b = "10.0.1.2"

[comm_path.replication]
priority = 2
a = "10.0.2.1"
b = "10.0.2.2"

[hierarchy.app]
nodes = ["a", "b"]

[hierarchy.app.resource.data]
kit = "mirror"
disk = "/dev/disk/by-id/data"
"""
NEXT_LINE = len(BASE.splitlines()) + 1
REPLICATION = 'comm_path = "replication"\n'
CHUNK = "bitmap_chunk_kib = 1024\n"


def read(more: str) -> Config:
    return parse(BASE + more, Path("cluster.toml"), kits())


def plan_in_service(before: str, after: str) -> Plan:
    return plan(read(before), read(after), {HierarchyId("app"): InService(NodeId("a"), [Tag("data")])})


@pytest.mark.parametrize(
    ("key", "name", "remedy"),
    [
        ("comm_path", "replicaton", 'did you mean "replication"?'),
        ("comm_path", "eth1", "use one of cluster, replication, or remove the key"),
        ("node.b.comm_path", "", "use one of cluster, replication, or remove the key"),
    ],
)
def test_unknown_comm_path_is_reported_once_with_line_and_remedy(key: str, name: str, remedy: str) -> None:
    with pytest.raises(ConfigError) as raised:
        read(f'{key} = "{name}"\n')
    where = f"cluster.toml:{NEXT_LINE}: hierarchy.app.resource.data.{key}"
    assert str(raised.value) == f'{where}: unknown comm path "{name}"; {remedy}'


@pytest.mark.parametrize("line", ["comm_path = 2", "node = 2", "node.a = 2", "node.a.comm_path = []"])
def test_value_of_a_wrong_type_is_reported_once(line: str) -> None:
    with pytest.raises(ConfigError) as raised:
        read(line)
    assert [problem.line for problem in raised.value.problems] == [NEXT_LINE]


@pytest.mark.parametrize(
    ("before", "after"), [("", REPLICATION), (REPLICATION, ""), (REPLICATION, 'comm_path = "cluster"')]
)
def test_changed_comm_path_leaves_the_mirror_running(before: str, after: str) -> None:
    assert plan_in_service(before, after) == Plan((), (), (), (), (), (Tag("data"),), ())


def test_other_parameter_changed_together_with_comm_path_is_refused() -> None:
    assert (
        "the resource holds replicated data"
        in plan_in_service("", REPLICATION + 'mode = "async"').refusals[0]
    )


@pytest.mark.parametrize(("before", "after"), [(CHUNK, ""), ("", CHUNK), (CHUNK, "bitmap_chunk_kib = 4096")])
def test_changed_bitmap_chunk_leaves_the_mirror_running(before: str, after: str) -> None:
    assert plan_in_service(before, after) == Plan((), (), (), (), (), (Tag("data"),), ())


def test_other_parameter_changed_together_with_bitmap_chunk_is_refused() -> None:
    assert "the resource holds replicated data" in plan_in_service(CHUNK, "port = 10810").refusals[0]


@pytest.mark.parametrize(("before", "after"), [("", "fast_resync = true"), ("fast_resync = true", "")])
def test_changed_fast_resync_leaves_the_mirror_running(before: str, after: str) -> None:
    assert plan_in_service(before, after) == Plan((), (), (), (), (), (Tag("data"),), ())
