"""Tests that automatic edits of the configuration file preserve the operator's layout and comments."""

import json
import random
import re
import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.config.edit import (
    ConfigEditError,
    node_overrides,
    with_former_arbiter,
    with_node,
    with_node_overrides,
    with_nodes,
    with_pool_worker,
    with_replacement_host,
    with_worker,
    without_former_arbiter,
    without_node,
    without_pool_worker,
)

TEXT = """# ours
[cluster]
name = "x" # a comment

[hierarchy.app]
nodes = [
  "a", # the first ]
  "b",
]
confirm = 1

[hierarchy.shop.resource.ip] # only resources
kit = "ip"

[hierarchy."the web"]
after = "x"
"""


def test_extended_list_keeps_its_layout_and_comments() -> None:
    assert with_nodes(TEXT, "app", ["a", "b", "c"]) == TEXT.replace('  "b",\n', '  "b",\n  "c",\n')


def test_missing_nodes_key_is_added() -> None:
    new = with_nodes(with_nodes(TEXT, "shop", ["a"]), "the web", ["b"])
    assert '[hierarchy.shop]\nnodes = ["a"]\n\n[hierarchy.shop.resource.ip] # only resources\n' in new
    assert '[hierarchy."the web"]\nafter = "x"\nnodes = ["b"]\n' in new


def test_replacing_host_updates_addresses_and_marks_node_replaced() -> None:
    paths = '[comm_path.one]\na = "10.0.1.1" # old\n"b" = \'10.0.1.2\'\n[comm_path.two]\nb = "10.0.2.2"\n'
    text = TEXT + paths
    new = with_replacement_host(text, "b", {"one": "10.0.1.9"})
    assert new == text.replace("'10.0.1.2'", '"10.0.1.9"').replace(
        "# a comment\n", '# a comment\nreplaced = ["b"]\n'
    )
    assert 'replaced = ["b", "a"]' in with_replacement_host(new, "a", {})


def test_adding_and_removing_node_preserves_other_text() -> None:
    paths = '[comm_path.one]\na = "10.0.1.1" # first\nb = "10.0.1.2"\n\n[comm_path.two]\nb = "10.0.2.2"'
    text = f"{TEXT}{paths}"
    new = with_node(text, "c", {"one": "10.0.1.3", "two": "10.0.2.3"})
    assert new == text.replace('b = "10.0.1.2"\n', 'b = "10.0.1.2"\nc = "10.0.1.3"\n') + '\nc = "10.0.2.3"\n'
    assert without_node(new, "c") == text.replace("# a comment\n", '# a comment\nreplaced = ["c"]\n') + "\n"
    left = tomllib.loads(without_node(text, "a"))
    assert left["hierarchy"]["app"]["nodes"] == ["b"]
    assert left["comm_path"] == {"one": {"b": "10.0.1.2"}, "two": {"b": "10.0.2.2"}}


OWN = """[cluster]
[comm_path.one]
a = "10.0.1.1"
b = "10.0.1.2"
[hierarchy.app]
nodes = ["a", "b"]
[hierarchy.app.resource.data] # a mirror
node.a.disk = "/dev/one"
node.b.disk = "/dev/two" # the second
[fencing.level.stop]
kind = "ec2"
[fencing.level.stop.node.b]
instance = "i-2"
"""


def test_per_node_settings_are_updated_in_place_or_appended() -> None:
    assert node_overrides(OWN, "b") == {"data.disk": "/dev/two", "stop.instance": "i-2"}
    new = with_node_overrides(OWN, "b", {"data.disk": "/dev/new", "stop.instance": "i-9"})
    assert new == OWN.replace("/dev/two", "/dev/new").replace("i-2", "i-9")
    new = with_node_overrides(OWN, "c", {"data.disk": "/dev/three", "stop.instance": "i-3"})
    assert node_overrides(new, "c") == {"data.disk": "/dev/three", "stop.instance": "i-3"}
    assert "".join(row for row in new.splitlines(keepends=True) if not row.startswith("node.c.")) == OWN
    assert with_node_overrides(OWN, "b", {"stop.action": "reboot"}).endswith(
        'node.b]\ninstance = "i-2"\naction = "reboot"\n'
    )
    with pytest.raises(
        ConfigEditError, match=r"dta\.disk: .* must name exactly one .* Choose from: data, stop"
    ):
        with_node_overrides(OWN, "b", {"dta.disk": "/dev/new"})


@pytest.mark.parametrize("existing", ["limit", "timeout"])
@pytest.mark.parametrize("typed", ["limit", "timeout"])
def test_per_node_setting_replaces_value_under_either_spelling(existing: str, typed: str) -> None:
    text = f'{OWN}{existing} = "10s"\n'
    assert with_node_overrides(text, "b", {f"stop.{typed}": "20s"}) == text.replace("10s", "20s")


def test_removing_node_deletes_its_per_node_settings() -> None:
    assert node_overrides(with_nodes(OWN, "app", ["a"]), "b") == {"stop.instance": "i-2"}
    left = without_node(OWN, "b")
    assert node_overrides(left, "b") == {}
    assert left.endswith('# a mirror\nnode.a.disk = "/dev/one"\n[fencing.level.stop]\nkind = "ec2"\n')
    inline = OWN.replace('[fencing.level.stop.node.b]\ninstance = "i-2"', "node = {a = {x = 1}, b = {x = 2}}")
    assert node_overrides(without_node(inline, "b"), "b") == {}


VALUES = {
    "cluster": {"name": "x", "witnesses": ["c"], "workers": ["v", "w"]},
    "arbiter": {"kind": "dynamodb", "table": "new"},
    "pool": {
        "shop": {
            "nodes": ["v", "w"],
            "max": 2,
            "resource": {"shop": {"kit": "generic", "node": {"w": {"id": "w"}}}},
        }
    },
    "comm_path": {"one": {"a": "10.0.1.1", "b": "10.0.1.2", "c": "10.0.1.3"}},
    "hierarchy": {
        "app": {
            "nodes": ["a", "b"],
            "resource": {
                "data": {"kit": "mirror", "node": {"a": {"disk": "/dev/a"}, "b": {"disk": "/dev/b"}}},
                "ip": {"kit": "ip", "node": {"b": {"interface": "eth1"}}},
            },
        },
        "the web": {"resource": {"web": {"kit": "generic"}}},
    },
}
EDITS = (
    lambda text: with_nodes(text, "app", ["c", "a"]),
    lambda text: with_nodes(text, "the web", ["a"]),
    lambda text: with_node(text, "d", {"one": "10.0.1.4"}),
    lambda text: with_replacement_host(text, "b", {"one": "10.0.1.9"}),
    lambda text: with_node_overrides(text, "c", {"data.disk": "/dev/c", "web.id": "w"}),
    lambda text: with_node_overrides(text, "b", {"data.disk": "/dev/z", "ip.label": "l"}),
    lambda text: without_node(text, "b"),
    lambda text: without_node(text, "c"),
    lambda text: with_pool_worker(with_worker(text, "x", {"one": "10.0.1.5"}), "x", ["shop"]),
    lambda text: without_node(without_pool_worker(text, "w", ["shop"]), "w"),
    lambda text: with_former_arbiter(text, '[arbiter]\nkind = "s3"\nbucket = "old"\n', "eu-west-1"),
    lambda text: without_former_arbiter(with_former_arbiter(text, '[arbiter]\nkind = "s3"\n', None)),
)


def random_toml(values: dict, chance: random.Random) -> str:
    """Write the values with a random mix of headers, dotted keys, inline tables, quotes and comments."""

    def key(*path: str) -> str:
        parts = (json.dumps(part) if " " in part or chance.random() < 0.2 else part for part in path)
        return chance.choice([".", ".", " . "]).join(parts)

    def inline(value: object) -> str:
        if not isinstance(value, dict):
            return json.dumps(value)
        return "{ " + ", ".join(f"{key(name)} = {inline(item)}" for name, item in value.items()) + " }"

    def assignments(path: tuple[str, ...], value: object) -> str:
        if not isinstance(value, dict) or chance.random() < 0.4:
            return f"{key(*path)} = {inline(value)}\n"
        return "".join(assignments((*path, name), item) for name, item in value.items())

    def section(path: tuple[str, ...], table: dict) -> str:
        below = [name for name, value in table.items() if isinstance(value, dict) and chance.random() < 0.7]
        text = "".join(assignments((name,), value) for name, value in table.items() if name not in below)
        if path and (text or chance.random() < 0.3):
            space = chance.choice(["", " "])
            text = f"\n# About {'/'.join(path)}.\n[{space}{key(*path)}{space}]\n{text}"
        return text + "".join(section((*path, name), table[name]) for name in below)

    return section((), values) + "# The end.\n"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_edits_work_in_every_spelling_and_keep_comments_and_line_endings(seed: int) -> None:
    chance = random.Random(seed)
    ending = chance.choice(["\n", "\r\n"])
    text, other = random_toml(VALUES, chance).replace("\n", ending), random_toml(VALUES, chance)
    assert tomllib.loads(text) == VALUES
    for edit in EDITS:
        edited = edit(text)
        assert tomllib.loads(edited) == tomllib.loads(edit(other))
        assert re.findall("#.*", edited) == re.findall("#.*", text)
        assert edited.count("\n") == edited.count(ending)


@pytest.mark.slow
@given(
    st.lists(st.text(min_size=1, max_size=8), max_size=4),
    st.sampled_from(["app", "shop", "the web"]),
    st.sampled_from(["\n", "\r\n"]),
)
def test_node_list_round_trips_for_arbitrary_names(nodes: list[str], name: str, ending: str) -> None:
    meant = tomllib.loads(TEXT)
    meant["hierarchy"][name]["nodes"] = nodes
    assert tomllib.loads(with_nodes(TEXT.replace("\n", ending), name, nodes)) == meant


def test_adding_and_removing_former_arbiter_restores_original_text() -> None:
    before = '[arbiter]\nkind = "s3"\nbucket = "old"\n[arbiter.former]\nkind = "s3"\nbucket = "older"\n'
    text = '[arbiter] # ours\nkind = "dynamodb"\ntable = "new"\n' + TEXT
    new = with_former_arbiter(text, before, "eu-west-1")
    assert tomllib.loads(new)["arbiter"] == {
        "kind": "dynamodb",
        "table": "new",
        "former": {"kind": "s3", "bucket": "old", "region": "eu-west-1"},
    }
    assert without_former_arbiter(new) == text
