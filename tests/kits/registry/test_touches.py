"""Tests of `Kit.touches`, which lists a resource's managed objects so that duplicate resources are
detected.
"""

import re
import tomllib
from dataclasses import dataclass
from pathlib import Path

import pytest

from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.core.model import Thing
from recovery_kits.contract import Kit
from recovery_kits.registry import BUILT_IN, kits
from tests.support.small_cluster import cluster_tables

ROOT = Path(__file__).parents[3]
MANAGE_NOTHING = ("link", "track")
CLUSTER = cluster_tables(name="c")


@dataclass(frozen=True, kw_only=True)
class OracleParameters:
    sid: str
    home: Path = Path("/u01")


class OracleKit(Kit[OracleParameters]):
    kind, summary, Parameters = "oracle", "a database", OracleParameters


def example(kind: str) -> str:
    return (ROOT / "recovery_kits" / kind.replace("-", "_") / "example.toml").read_text()


@pytest.mark.parametrize("kind", [each for each in BUILT_IN if each not in MANAGE_NOTHING])
def test_renamed_duplicate_resource_is_rejected(kind: str) -> None:
    text = example(kind)
    (name,) = tomllib.loads(text)["hierarchy"]
    again = text.partition("[pool.")[0].replace(f"hierarchy.{name}", "hierarchy.renamed")
    for tag in tomllib.loads(text)["hierarchy"][name]["resource"]:
        again = again.replace(f"resource.{tag}", f"resource.renamed-{tag}")
    again = re.sub(r"(?m)^depends_on = .*", lambda line: re.sub(r'"(.+?)"', r'"renamed-\1"', line[0]), again)
    heads = "".join(f'[hierarchy.{each}]\nnodes = ["db-01", "db-02"]\n' for each in (name, "renamed"))
    with pytest.raises(ConfigError) as refused:
        parse(CLUSTER + heads + text + again, Path("cluster.toml"), kits())
    clashing = {
        problem.key for problem in refused.value.problems if "is already managed by" in problem.message
    }
    assert len(clashing) == len(tomllib.loads(text)["hierarchy"][name]["resource"]), refused.value


def test_default_managed_object_is_kind_with_parameters() -> None:
    assert OracleKit.touches(OracleParameters(sid="SHOP")) == (Thing("oracle with sid SHOP, home /u01"),)


def resource(tag: str, kit: str, **parameters: str) -> str:
    lines = "".join(f'{name} = "{value}"\n' for name, value in parameters.items())
    return f'[hierarchy.shop.resource.{tag}]\nkit = "{kit}"\n{lines}'


def clashes(*resources: str) -> bool:
    text = f'{CLUSTER}[hierarchy.shop]\nnodes = ["db-01", "db-02"]\n{"".join(resources)}'
    return bool(parse(text, Path("cluster.toml"), kits(), None).borne)


def test_link_resources_may_share_target() -> None:
    needs = 'kit = "link"\nreach = ["10.0.3.21:5432"]\n'
    both = "".join(f"[hierarchy.shop.resource.{tag}]\n{needs}" for tag in ("one", "two"))
    assert not clashes(both)


@pytest.mark.parametrize(
    "name",
    ["UUID=0A3407DE", "/dev/disk/by-uuid/0A3407DE", "//dev/disk/by-uuid/0A3407DE", 'UUID=\\"0A3407DE\\"'],
)
def test_different_spellings_of_one_device_conflict(name: str) -> None:
    mounted = resource("one", "filesystem", device="/dev/disk/by-uuid/0A3407DE", mount_point="/one")
    assert clashes(mounted, resource("two", "filesystem", device=name, mount_point="/two"))
    assert name.startswith("UUID") or clashes(mounted, resource("two", "mirror", disk=name))


def test_generic_resource_is_identified_by_script_and_id_only() -> None:
    def application(tag: str, **more: str) -> str:
        return resource(tag, "generic", restore="/opt/start", remove="/opt/stop", **more)

    first = application("one", id="shop", info="port 1")
    assert clashes(first, application("two", id="shop", info="port 2"))
    assert not clashes(first, application("two", id="store", info="port 1"))
