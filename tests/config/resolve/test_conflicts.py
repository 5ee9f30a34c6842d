"""Tests that two resources cannot manage the same object, and that no resource can use a node's own
address.
"""

import pytest

from agent.config.errors import ConfigError
from agent.config.load import parse
from recovery_kits.registry import kits
from tests.config.fakes import GOOD, KITS, SOURCE
from tests.config.parsing import parsed

OTHER = """
[hierarchy.other]
nodes = ["db-01", "db-02"]
[hierarchy.other.resource.again]
"""
ADDRESS = 'kit = "address"\naddress = "10.1.0.10/24"\n'
SCRIPT = 'kit = "script"\nrestore = "/opt/server/restore"\nremove = "/opt/other"\n'


def line_of(text: str, part: str) -> int:
    return text[: text.index(part)].count("\n") + 1


@pytest.mark.parametrize(
    ("copy", "thing", "tag"),
    [(ADDRESS, "address 10.1.0.10", "vip"), (SCRIPT, "/opt/server/restore ", "server")],
)
def test_resources_managing_same_object_are_rejected_with_both_lines(copy: str, thing: str, tag: str) -> None:
    text = GOOD + OTHER + copy
    with pytest.raises(ConfigError) as refused:
        parse(text, SOURCE, KITS)
    (problem,) = refused.value.problems
    assert problem.line == line_of(text, "[hierarchy.other.resource.again]")
    assert problem.key == "hierarchy.other.resource.again"
    first = f"hierarchy.app.resource.{tag}"
    assert problem.message.startswith(
        f"{thing} is already managed by {first} on line {line_of(text, f'[{first}]')}. "
    )


def test_duplicate_resource_within_hierarchy_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"is already managed by hierarchy\.app\.resource\.vip on line"):
        parsed(append=f"[hierarchy.app.resource.copy]\n{ADDRESS}")


def test_node_local_objects_conflict_only_on_shared_node() -> None:
    apart = OTHER.replace('"db-01", "db-02"', '"db-02"')
    only_first = ('nodes = ["db-01", "db-02"]', 'nodes = ["db-01"]')
    assert parsed(only_first, append=apart + SCRIPT).borne == ()
    with pytest.raises(ConfigError, match=r"address 10\.1\.0\.10 is already managed by"):
        parsed(only_first, append=apart + ADDRESS)


def test_per_node_parameters_are_checked_for_conflicts_per_node() -> None:
    here = SCRIPT.replace("/opt/server/restore", "/opt/mine")
    swapped = f'{here}node.db-02.restore = "/opt/server/restore"\n'
    parsed(
        (
            'restore = "/opt/server/restore"',
            'restore = "/opt/server/restore"\nnode.db-02.restore = "/opt/mine"',
        ),
        append=OTHER + here.replace("/opt/mine", "/opt/third"),
    )
    with pytest.raises(ConfigError, match="/opt/server/restore  is already managed by"):
        parsed(append=OTHER + swapped)


@pytest.mark.parametrize("own", ["10.0.3.4/32", "10.0.14.4/24"])
def test_comm_path_address_is_rejected_as_virtual_address(own: str) -> None:
    with pytest.raises(
        ConfigError, match=r"fixed address of a node, set by comm_path\.(front\.db-01|back\.db-02) on"
    ):
        parsed(("10.1.0.10/32", own))


def test_grandfathered_conflict_warns_and_new_conflict_is_rejected() -> None:
    old = GOOD + OTHER + ADDRESS
    before = parse(old, SOURCE, KITS, None)
    (clash,) = before.borne
    assert clash.thing == "address 10.1.0.10"
    assert any(note.startswith("hierarchy.other.resource.again: address 10.1.0.10") for note in before.notes)
    moved = parse("# a line more\n" + old, SOURCE, KITS, before.borne)
    assert moved.borne == before.borne
    worse = old + "[hierarchy.other.resource.third]\n" + SCRIPT
    with pytest.raises(ConfigError) as refused:
        parse(worse, SOURCE, KITS, before.borne)
    assert [problem.key for problem in refused.value.problems] == ["hierarchy.other.resource.third"]


TWO_MIRRORS = """
[cluster]
name = "shop"
key_file = "/etc/kagemusha/cluster.key"
quorum = "none"
[comm_path.cluster]
priority = 1
a = "10.0.1.1"
b = "10.0.1.2"
[hierarchy.app]
nodes = ["a", "b"]
[hierarchy.app.resource.first]
kit = "mirror"
disk = "/dev/sdx"
[hierarchy.app.resource.second]
kit = "mirror"
disk = "/dev/sdy"
"""


def test_second_mirror_on_default_port_is_rejected_with_hint() -> None:
    with pytest.raises(
        ConfigError, match=r"port 10809 is already managed by .* different port \(for a mirror, set `port`\)"
    ):
        parse(TWO_MIRRORS, SOURCE, kits())
    assert parse(f"{TWO_MIRRORS}port = 10819\n", SOURCE, kits()).borne == ()
