"""Tests specific to the `eni` kit. Behaviour shared with `ebs` is tested in test_actions.py."""

from pathlib import Path
from typing import Any

import pytest

from recovery_kits.contract import KitError
from recovery_kits.eni.link import EniDevice, find_link
from tests.kits.attachment.fake_interface import DOWN, UP, FakeInterface, make_link
from tests.kits.attachment.harness import Zone
from tests.kits.fakes import command_failure

pytestmark = pytest.mark.slow


def test_restore_sets_the_link_up_once(card: FakeInterface) -> None:
    for _ in range(2):
        card.restore("db-03")
    assert card.is_up("db-03")
    assert card.ip["db-03"].calls == ["eth2 up"]


def test_restore_rejects_wrong_mac_before_detaching(card: FakeInterface, zone: Zone) -> None:
    card.attach("db-01")
    says = f'has the MAC address {card.mac}, not 0a:1b:2c:3d:4e:5f; set mac = "{card.mac}"'
    with pytest.raises(KitError, match=says):
        card.restore("db-03", mac="0a:1b:2c:3d:4e:5f")
    assert zone.changes() == []


def test_check_fails_when_link_is_down(card: FakeInterface) -> None:
    card.attach("db-01")
    assert card.check("db-01").why == "eth2 is down"


def test_validate_rejects_primary_interface(card: FakeInterface, zone: Zone) -> None:
    primary = zone.world.node("db-01").interfaces[0]
    (finding,) = card.validate("db-03", interface=primary.id, mac=primary.mac)
    assert finding.problem.endswith(
        "is the primary interface of " + zone.instances["db-01"] + " and cannot be detached"
    )


@pytest.mark.parametrize("idle", [True, False])
def test_actions_fail_when_link_state_cannot_be_set(card: FakeInterface, idle: bool) -> None:
    for ip in card.ip.values():
        ip.idle, ip.fails = idle, None if idle else command_failure("ip", output="Operation not permitted")
    with pytest.raises(KitError, match="eth2 is down" if idle else "Operation not permitted"):
        card.restore("db-03")
    card.show("db-01", UP)
    with pytest.raises(KitError, match="the link is still up" if idle else "Operation not permitted"):
        card.remove("db-01")


def test_remove_sets_link_down_without_calling_aws(card: FakeInterface, zone: Zone) -> None:
    card.attach("db-01")
    card.show("db-01", UP)
    for _ in range(2):
        card.remove("db-01")
    assert not card.is_up("db-01")
    assert card.ip["db-01"].calls == ["eth2 down"]
    assert zone.operations() == []
    assert card.attached_to() == "db-01"


def test_validate_reports_device_index_in_use(card: FakeInterface, zone: Zone) -> None:
    (finding,) = card.validate("db-01", device_index=1)
    taken = zone.world.node("db-01").interfaces[1].id
    assert finding.problem == f"{taken} already uses device index 1 on {zone.instances['db-01']}"


@pytest.mark.parametrize("changes", [{"RequesterManaged": True}, {"InterfaceType": "nat_gateway"}])
def test_restore_rejects_aws_managed_interface(
    card: FakeInterface, zone: Zone, changes: dict[str, Any]
) -> None:
    with (
        zone.stub_response("describe_network_interfaces", card.describe_response(**changes)),
        pytest.raises(
            KitError,
            match=r"managed by AWS .* cannot be moved; create a separate network interface \(ENI\)",
        ),
    ):
        card.restore("db-03")
    assert zone.changes() == []


def test_find_link_matches_mac_and_ignores_virtual_devices(tmp_path: Path) -> None:
    mac = "0a:1b:2c:3d:4e:5f"
    assert find_link(tmp_path, mac) is None
    make_link(tmp_path, "br0", mac, UP, real=False)
    make_link(tmp_path, "eth0", "0a:1b:2c:3d:4e:00", UP)
    (tmp_path / "sys/class/net/bonding_masters").write_text("")
    assert find_link(tmp_path, mac) is None
    make_link(tmp_path, "eth1", mac, DOWN)
    assert find_link(tmp_path, mac) == EniDevice("eth1", up=False)
