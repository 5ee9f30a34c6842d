"""Tests that the shipped example clusters and each kit's example.toml are valid."""

import tomllib
from pathlib import Path

import pytest

from agent.config.aliases import resolve_aliases
from agent.config.load import load
from agent.config.resolve.pool_references import read_pools
from agent.config.resolve.resources import read_resource
from agent.config.toml.positions import find_lines
from agent.config.toml.values import Problems
from agent.core.ids import NodeId
from agent.doctor.client_interface import find_unwatched
from recovery_kits.registry import BUILT_IN, kits

ROOT = Path(__file__).parents[2]
GAROON = ROOT / "examples" / "garoon" / "cluster.toml"


def test_garoon_example_loads_without_warnings() -> None:
    config = load(GAROON, kits())
    (hierarchy,) = config.cluster.hierarchies
    assert hierarchy.nodes == config.cluster.nodes == ("db-01", "db-02")
    order = [resource.tag for resource in hierarchy.resources if resource.kit != "link"]
    assert order == ["mirror-dir1", "fs-dir1", "cyde_5_0", "cyss_cbgrn", "nfs-dir1", "ip-vip", "route-vip"]
    intervals_ms = [resource.check_interval_ms for resource in hierarchy.resources]
    assert all(interval_ms > 0 for interval_ms in intervals_ms)
    assert [path.name for path in config.paths] == ["eni-0", "eni-1"]
    assert config.cluster.voters == 3
    assert config.notes == ()


def test_nfs_example_loads_without_warnings() -> None:
    config = load(ROOT / "examples" / "nfs" / "cluster.toml", kits())
    (hierarchy,) = config.cluster.hierarchies
    order = [resource.tag for resource in hierarchy.resources if resource.kit != "link"]
    assert order == ["mirror-dir1", "fs-dir1", "nfs-dir1", "ip-files", "route-files"]
    assert hierarchy.nodes == ("files-01", "files-02")
    assert {nfs.grace_ms for nfs in config.resources["nfs-dir1"].parameters.values()} == {90_000}
    assert config.notes == ()


def test_web_example_loads_without_warnings() -> None:
    config = load(ROOT / "examples" / "web" / "cluster.toml", kits())
    (hierarchy,) = config.cluster.hierarchies
    order = [resource.tag for resource in hierarchy.resources if resource.kit != "link"]
    assert order == ["lb-web", "ip-web", "route-web"]
    assert config.notes == ()


@pytest.mark.parametrize(
    "file", sorted(ROOT.glob("examples/*/cluster.toml")), ids=lambda file: file.parent.name
)
def test_example_sets_the_timing_the_watchdog_and_a_link(file: Path) -> None:
    config = load(file, kits())
    assert config.cluster.heartbeat.dead_after_ms == 10_000
    assert config.watchdog is not None
    assert find_unwatched(config) == []


@pytest.mark.parametrize("kind", BUILT_IN)
def test_example_of_each_built_in_kit_is_valid(kind: str) -> None:
    text = (ROOT / "recovery_kits" / kind.replace("-", "_") / "example.toml").read_text()
    document, problems = tomllib.loads(text), Problems(find_lines(text))
    resolve_aliases(document, kits(), problems)
    pools, nodes = read_pools(document, problems), [NodeId("db-01"), NodeId("db-02")]
    for name, hierarchy in document["hierarchy"].items():
        for tag, table in hierarchy["resource"].items():
            where = ("hierarchy", name, "resource", tag)
            read_resource(tag, table, where, nodes=nodes, kits=kits(), problems=problems, pools=pools)
    assert problems.sorted() == []
