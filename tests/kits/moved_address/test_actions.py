"""Tests of the behaviour that the `elastic-ip` and `private-ip` kits share when AWS is healthy."""

from typing import Any

import pytest

from agent.core.enums import Health
from recovery_kits.contract import Kit, KitError, Unanswered
from tests.kits.aws_harness import Agent
from tests.kits.moved_address.scene import DESCRIBE, MOVE, Run, Scene

pytestmark = pytest.mark.slow

NO_INTERFACE = "eni-0123456789abcdef0"


def operations(scene: Scene) -> list[str]:
    return [call.operation for call in scene.server.control.journal()]


def test_restore_moves_address_and_is_idempotent(new: Kit[Any], scene: Scene, run: Run) -> None:
    for _ in range(2):
        run(new.restore())
        assert scene.holder() == scene.taker
        assert run(new.quick_check()).health is Health.OK


@pytest.mark.usefixtures("at_once")
def test_restore_makes_one_write_and_one_read(new: Kit[Any], scene: Scene, run: Run) -> None:
    run(new.restore())
    assert operations(scene) == [scene.operations[MOVE], scene.operations[DESCRIBE]]


def test_remove_makes_no_calls_and_leaves_address(old: Kit[Any], scene: Scene, run: Run) -> None:
    for _ in range(2):
        run(old.remove())
    assert operations(scene) == []
    assert scene.holder() == "db-01"


@pytest.mark.usefixtures("at_once")
def test_check_names_holder_and_recover_takes_address_back(
    old: Kit[Any], new: Kit[Any], scene: Scene, run: Run
) -> None:
    run(new.restore())
    check = run(old.quick_check())
    assert check.health is Health.FAILED
    assert scene.interface(scene.taker) in check.why
    for _ in range(2):
        run(old.recover())
        assert scene.holder() == "db-01"


def test_check_makes_one_call_every_30_seconds(old: Kit[Any], scene: Scene, run: Run) -> None:
    for _ in range(2):
        assert run(old.quick_check()).health is Health.OK
    assert operations(scene) == [scene.operations[DESCRIBE]] * 2
    assert old.default_check_interval_ms == 30_000


def test_nonexistent_interface_fails_restore_without_moving_address(
    scene: Scene, agent: Agent, run: Run
) -> None:
    kit = scene.kit(agent, scene.taker, interface=NO_INTERFACE)
    with pytest.raises(KitError, match=r"InvalidNetworkInterfaceID\.NotFound") as caught:
        run(kit.restore())
    assert not isinstance(caught.value, Unanswered)
    assert scene.holder() == "db-01"
    (finding,) = run(kit.validate())
    assert finding.problem == f"{NO_INTERFACE} does not exist in this region"


def test_validate_reports_interface_of_other_node(scene: Scene, agent: Agent, run: Run) -> None:
    """If all nodes named the same ENI, a takeover would succeed without moving the address."""
    first = scene.interface("db-01")
    (finding,) = run(scene.kit(agent, scene.taker, interface=first).validate())
    here, there = scene.instance(scene.taker), scene.instance("db-01")
    assert finding.problem == f"{first} is attached to {there}, but this node is {here}"
    assert "`node.NAME.interface`" in finding.remedy


def test_validate_accepts_healthy_setup_and_changes_nothing(
    old: Kit[Any], new: Kit[Any], scene: Scene, run: Run
) -> None:
    """It is normal for another node to have the address until the validating node takes over."""
    assert run(old.validate()) == run(new.validate()) == []
    assert scene.holder() == "db-01"


def test_declared_permissions_match_calls_made(new: Kit[Any], scene: Scene, run: Run) -> None:
    for action in (new.validate, new.restore, new.quick_check, new.recover, new.reassert, new.remove):
        run(action())
    permitted = {each for one in new.permissions(new.parameters) for each in one.actions}
    assert set(operations(scene)) == permitted
