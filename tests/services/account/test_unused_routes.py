"""Tests that the routes of a deleted address are deleted only if they are the cluster's and are unused."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.guided.hosts import removal
from agent.reconfig.addresses.kept import ADDRESS_UNIT_HEADER
from agent.services.account import unused_routes
from agent.services.account.unused_routes import UnusedRoutes
from recovery_kits.systemd import guard
from tests.aws_server import World, throttle
from tests.kits.route.harness import targets
from tests.services.account.harness import TAG, Node, deny


@pytest.fixture(autouse=True)
def _no_grace_period_or_units(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(unused_routes, "GRACE_PERIOD_S", 0)
    monkeypatch.setattr(guard, "UNITS", tmp_path)


def _restart_with(node: Node, *hierarchies: str) -> None:
    node.configure(*hierarchies)
    service = UnusedRoutes(node.context, node.aws)
    node.run(service.load())
    node.run(service.poll())


def test_routes_of_changed_address_are_deleted_after_grace_period(
    node: Node, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    _restart_with(node, node.hierarchy())
    for grace_s, expected in ((300, node.eni), (0, None)):
        monkeypatch.setattr(unused_routes, "GRACE_PERIOD_S", grace_s)
        _restart_with(node, node.hierarchy(11))
        assert targets(node.server, world) == [expected] * 2
    assert [kind for kind, _ in node.events] == ["route-unused"] * 2


def test_untagged_table_and_route_to_other_instance_are_kept(node: Node, world: World) -> None:
    other, (first, second) = world.node("db-02").interfaces[0].id, world.route_tables
    _restart_with(node, node.hierarchy())
    node.ec2.delete_tags(Resources=[first], Tags=[{"Key": TAG}])
    node.ec2.replace_route(
        RouteTableId=second, DestinationCidrBlock=world.destination, NetworkInterfaceId=other
    )
    _restart_with(node)
    assert targets(node.server, world) == [node.eni, other]


@pytest.mark.parametrize(("by", "has_ip"), [("vip", True), ("tag:own=vip", True), (f"tag:{TAG}=vip", False)])
def test_route_that_operator_may_own_is_kept(node: Node, world: World, by: str, has_ip: bool) -> None:
    node.ec2.create_tags(Resources=world.route_tables, Tags=[{"Key": "own", "Value": "vip"}])
    _restart_with(node, node.hierarchy(by=by, has_ip=has_ip))
    _restart_with(node)
    assert targets(node.server, world) == [node.eni] * 2


@pytest.mark.parametrize("evidence", ["unit", "address"])
def test_retained_address_keeps_its_routes_for_good(
    node: Node, world: World, monkeypatch: pytest.MonkeyPatch, evidence: str
) -> None:
    unit = guard.UNITS / "app-address.service"
    _restart_with(node, node.hierarchy())
    with monkeypatch.context() as patch:
        if evidence == "unit":
            unit.write_text(f"{ADDRESS_UNIT_HEADER}\nExecStart=ip address replace 10.1.0.10/32 dev lo")
        else:
            patch.setattr("psutil.net_if_addrs", lambda: {"eth0": [SimpleNamespace(address="10.1.0.10")]})
        _restart_with(node)
    unit.unlink(missing_ok=True)
    _restart_with(node)
    assert targets(node.server, world) == [node.eni] * 2


def test_deletion_waits_for_other_resource_quorum_unprotect_and_aws(node: Node, world: World) -> None:
    _restart_with(node, node.hierarchy())
    _restart_with(node, node.hierarchy(by="vip", has_ip=False))
    node.has_majority = False
    _restart_with(node)
    node.has_majority, handover = True, node.context.state_dir / removal.DIRECTORY / "app.json"
    handover.parent.mkdir()
    handover.touch()
    _restart_with(node)
    handover.rename(handover.with_stem("app11"))  # The handover of a configured hierarchy is abandoned.
    node.server.control.set_faults(throttle("ec2:DeleteRoute"))
    _restart_with(node, node.hierarchy(11))
    assert targets(node.server, world) == [node.eni] * 2
    node.server.control.set_faults()
    _restart_with(node, node.hierarchy(11))
    assert targets(node.server, world) == [None] * 2


def test_denied_deletion_names_command_once_and_is_no_condition(node: Node) -> None:
    _restart_with(node, node.hierarchy())
    node.server.control.set_faults(deny("ec2:DeleteRoute"))
    for _ in range(2):
        _restart_with(node)
    assert ["aws ec2 delete-route --route-table-id" in text for _, text in node.events] == [True] * 2
    assert not node.context.conditions.active()


@pytest.mark.parametrize("content", [b"{", b"\xff", b'[{"address": "x", "tag_key": "a", "tag_value": "b"}]'])
def test_damaged_record_deletes_nothing(node: Node, world: World, content: bytes) -> None:
    (node.context.state_dir / unused_routes.FILE).write_bytes(content)
    _restart_with(node)
    assert targets(node.server, world) == [node.eni] * 2
