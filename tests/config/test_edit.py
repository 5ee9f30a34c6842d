"""A change that is made for people leaves the rest of their file as they wrote it."""

from __future__ import annotations

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.config.edit import (
    CantEdit,
    own_settings,
    with_former_arbiter,
    with_machine,
    with_node,
    with_nodes,
    with_own_settings,
    without_former_arbiter,
    without_node,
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


def test_a_list_is_replaced_and_nothing_else() -> None:
    new = with_nodes(TEXT, "app", ["a", "b", "c"])
    assert new == TEXT.replace('[\n  "a", # the first ]\n  "b",\n]', '["a", "b", "c"]')


def test_where_there_is_none_it_is_added() -> None:
    new = with_nodes(with_nodes(TEXT, "shop", ["a"]), "the web", ["b"])
    assert '[hierarchy.shop]\nnodes = ["a"]\n\n[hierarchy.shop.resource.ip] # only resources\n' in new
    assert '[hierarchy."the web"]\nnodes = ["b"]\nafter = "x"\n' in new


def test_another_machine_has_its_addresses_and_is_told_from_the_one_before() -> None:
    paths = '[comm_path.one]\na = "10.0.1.1" # old\n"b" = \'10.0.1.2\'\n[comm_path.two]\nb = "10.0.2.2"\n'
    text = TEXT + paths
    new = with_machine(text, "b", {"one": "10.0.1.9"})
    assert new == text.replace("'10.0.1.2'", '"10.0.1.9"').replace(
        "[cluster]\n", '[cluster]\nreplaced = ["b"]\n'
    )
    assert 'replaced = ["b", "a"]' in with_machine(new, "a", {})


def test_a_node_comes_and_goes_and_all_else_stays_as_it_was() -> None:
    paths = '[comm_path.one]\na = "10.0.1.1" # first\nb = "10.0.1.2"\n\n[comm_path.two]\nb = "10.0.2.2"'
    text = f"{TEXT}{paths}"
    new = with_node(text, "c", {"one": "10.0.1.3", "two": "10.0.2.3"})
    assert new == text.replace('b = "10.0.1.2"\n', 'b = "10.0.1.2"\nc = "10.0.1.3"\n') + '\nc = "10.0.2.3"\n'
    assert without_node(new, "c") == text.replace("[cluster]\n", '[cluster]\nreplaced = ["c"]\n') + "\n"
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


def test_what_is_one_nodes_own_is_changed_where_it_stands_or_added_to_its_table() -> None:
    assert own_settings(OWN, "b") == {"data.disk": "/dev/two", "stop.instance": "i-2"}
    new = with_own_settings(OWN, "b", {"data.disk": "/dev/new", "stop.instance": "i-9"})
    assert new == OWN.replace("/dev/two", "/dev/new").replace("i-2", "i-9")
    new = with_own_settings(OWN, "c", {"data.disk": "/dev/three", "stop.instance": "i-3"})
    assert own_settings(new, "c") == {"data.disk": "/dev/three", "stop.instance": "i-3"}
    assert "".join(row for row in new.splitlines(keepends=True) if not row.startswith("node.c.")) == OWN
    assert with_own_settings(OWN, "b", {"stop.action": "reboot"}).endswith(
        'node.b]\naction = "reboot"\ninstance = "i-2"\n'
    )
    with pytest.raises(CantEdit, match=r"dta\.disk: name one .* there are: data, stop"):
        with_own_settings(OWN, "b", {"dta.disk": "/dev/new"})


def test_what_is_one_nodes_own_goes_with_it() -> None:
    assert own_settings(with_nodes(OWN, "app", ["a"]), "b") == {"stop.instance": "i-2"}
    left = without_node(OWN, "b")
    assert own_settings(left, "b") == {}
    assert left.endswith('# a mirror\nnode.a.disk = "/dev/one"\n[fencing.level.stop]\nkind = "ec2"\n')
    inline = OWN.replace('[fencing.level.stop.node.b]\ninstance = "i-2"', "node = {a = {x = 1}, b = {x = 2}}")
    with pytest.raises(CantEdit, match=r"fencing\.level\.stop\.node\.b can't be changed for you"):
        without_node(inline, "b")


def test_what_is_written_in_another_way_is_left_to_people() -> None:
    with pytest.raises(CantEdit, match=r"hierarchy\.app\.nodes .*kage config apply"):
        with_nodes("hierarchy = {app = {confirm = 1}}\n", "app", ["a"])


@given(
    st.lists(st.text(min_size=1, max_size=8), max_size=4),
    st.sampled_from(["app", "shop", "the web"]),
    st.sampled_from(["\n", "\r\n"]),
)
def test_it_says_what_was_wanted_in_any_names(nodes: list[str], name: str, ending: str) -> None:
    meant = tomllib.loads(TEXT)
    meant["hierarchy"][name]["nodes"] = nodes
    assert tomllib.loads(with_nodes(TEXT.replace("\n", ending), name, nodes)) == meant


def test_the_former_arbiter_comes_beside_the_new_one_and_goes_without_a_trace() -> None:
    before = '[arbiter]\nkind = "s3"\nbucket = "old"\n[arbiter.former]\nkind = "s3"\nbucket = "older"\n'
    text = '[arbiter] # ours\nkind = "dynamodb"\ntable = "new"\n' + TEXT
    new = with_former_arbiter(text, before, "eu-west-1")
    assert tomllib.loads(new)["arbiter"] == {
        "kind": "dynamodb",
        "table": "new",
        "former": {"kind": "s3", "bucket": "old", "region": "eu-west-1"},
    }
    assert without_former_arbiter(new) == text
    with pytest.raises(CantEdit, match=r"arbiter\.former can't be changed for you"):
        with_former_arbiter('arbiter = {kind = "dynamodb", table = "new"}\n', before, None)
