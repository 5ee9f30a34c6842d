"""Tests of the `elastic-ip` and `private-ip` kits under AWS faults.

A check that gets a response is OK or FAILED. An unanswered check is UNKNOWN, which raises an alarm but causes
no failover.
"""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from agent.core.enums import Health
from agent.core.resources.machine import REASSERT_AFTER_MS
from recovery_kits.contract import Kit, KitError, NotShownYet, Unanswered
from tests.aws_server import ApiBehavior, Rule, throttle
from tests.aws_server.faults import Fault
from tests.kits.aws_harness import Agent, ExpiringAuthority
from tests.kits.fault_rules import internal_error, rule_id, unauthorized
from tests.kits.moved_address.scene import DESCRIBE, MOVE, Run, Scene
from tests.support.waiting import wait_until


def inject_faults(scene: Scene, *rules: Rule) -> None:
    """Replace the active fault rules with `rules`, resolving the scene's operation placeholders."""
    meant = [replace(rule, operation=scene.operations.get(rule.operation, rule.operation)) for rule in rules]
    scene.server.control.set_faults(*meant)


@pytest.mark.parametrize(
    "rule",
    [
        throttle(MOVE, left=2),
        throttle(DESCRIBE, left=2),
        internal_error(MOVE, left=1),
        Rule(operation=MOVE, fault="drop-before", left=2),
        Rule(operation=MOVE, fault="drop-after"),  # The change is applied, but the response is lost.
        Rule(operation=MOVE, fault="hang", left=1),
        Rule(operation=DESCRIBE, fault="drop-before", left=1),
    ],
    ids=rule_id,
)
def test_restore_succeeds_despite_transient_fault(new: Kit[Any], scene: Scene, run: Run, rule: Rule) -> None:
    inject_faults(scene, rule)
    run(new.restore())
    inject_faults(scene)
    assert scene.holder() == scene.taker


@pytest.mark.parametrize(
    "rule",
    [
        throttle(MOVE),
        internal_error(MOVE),
        Rule(operation=MOVE, fault="drop-before"),
        Rule(operation=MOVE, fault="hang"),
        Rule(fault="hang"),
    ],
    ids=rule_id,
)
def test_restore_raises_unanswered_on_persistent_fault(
    new: Kit[Any], scene: Scene, run: Run, hasty: Agent, rule: Rule
) -> None:
    inject_faults(scene, rule)
    with pytest.raises(Unanswered, match=f"{scene.tag}: restore: "):
        hasty.run(scene.kit(hasty, scene.taker).restore())
    inject_faults(scene)
    run(new.restore())


@pytest.mark.parametrize(
    "rule",
    [
        throttle(DESCRIBE),
        internal_error(DESCRIBE),
        Rule(operation=DESCRIBE, fault="hang"),
        unauthorized(DESCRIBE),
    ],
    ids=rule_id,
)
def test_accepted_move_raises_not_shown_yet_when_read_back_fails(
    new: Kit[Any], scene: Scene, run: Run, rule: Rule
) -> None:
    inject_faults(scene, rule)
    with pytest.raises(NotShownYet, match=f"{scene.tag}: restore: AWS accepted the change"):
        run(new.restore())
    inject_faults(scene)
    assert scene.holder() == scene.taker


def test_slowly_propagating_move_is_unknown_instead_of_failed(new: Kit[Any], scene: Scene, run: Run) -> None:
    scene.server.control.take_stale_snapshot()
    scene.server.control.set_behavior(ApiBehavior(old_for_s=3_600))
    with pytest.raises(NotShownYet):
        run(new.restore())
    check = run(new.quick_check())
    assert (check.health, check.say_again) == (Health.UNKNOWN, True)
    scene.server.control.catch_up()
    assert run(new.quick_check()).health is Health.OK
    inject_faults(
        scene, Rule(operation=DESCRIBE, fault="stale", left=1)
    )  # One more stale read, from a lagging server.
    assert run(new.quick_check()).health is Health.UNKNOWN
    assert run(new.quick_check()).health is Health.OK


def test_restore_fails_and_names_missing_permission(new: Kit[Any], scene: Scene, run: Run) -> None:
    inject_faults(scene, unauthorized(MOVE))
    for _ in range(2):
        with pytest.raises(KitError, match=f"grant {scene.operations[MOVE]} to the node's role") as caught:
            run(new.restore())
        assert not isinstance(caught.value, Unanswered)


def test_denied_restore_fails_even_when_read_back_is_throttled(new: Kit[Any], scene: Scene, run: Run) -> None:
    inject_faults(scene, unauthorized(MOVE), throttle(DESCRIBE))
    with pytest.raises(KitError, match=r"grant .* to the node's role") as caught:
        run(new.restore())
    assert not isinstance(caught.value, Unanswered)


def test_denied_restore_succeeds_when_node_already_has_address(old: Kit[Any], scene: Scene, run: Run) -> None:
    inject_faults(scene, unauthorized(MOVE))
    run(old.restore())
    assert scene.holder() == "db-01"


def test_throttled_call_is_attempted_three_times(new: Kit[Any], scene: Scene, run: Run) -> None:
    inject_faults(scene, throttle(MOVE))
    with pytest.raises(Unanswered):
        run(new.restore())
    assert len(scene.server.control.journal(scene.operations[MOVE])) == 3


@pytest.mark.parametrize(
    "rule",
    [
        throttle(DESCRIBE),
        internal_error(DESCRIBE),
        unauthorized(DESCRIBE),
        Rule(operation=DESCRIBE, fault="hang"),
        Rule(operation=DESCRIBE, fault="drop-before"),
        Rule(operation=DESCRIBE, fault="drop-after"),
    ],
    ids=rule_id,
)
def test_unanswered_check_is_unknown_and_not_retried(
    old: Kit[Any], scene: Scene, run: Run, rule: Rule
) -> None:
    inject_faults(scene, rule)
    for calls in (1, 2):
        check = run(old.quick_check())
        assert check.health is Health.UNKNOWN
        assert check.why.startswith(scene.operations[DESCRIBE].removeprefix("ec2:") + ": ")
        assert len(scene.server.control.journal()) == calls


def test_remove_is_unaffected_by_aws_faults(old: Kit[Any], scene: Scene, run: Run) -> None:
    faults: tuple[Fault, ...] = ("error", "hang", "drop-before", "drop-after")
    for fault in faults:
        inject_faults(scene, Rule(fault=fault))
        for _ in range(2):
            run(old.remove())
    assert scene.server.control.journal() == []


def test_next_restore_completes_cancelled_restore(new: Kit[Any], scene: Scene, run: Run) -> None:
    async def cut_short() -> None:
        await asyncio.wait_for(new.restore(), 0.1)

    inject_faults(scene, Rule(operation=MOVE, fault="hang", left=1))
    with pytest.raises(TimeoutError):
        run(cut_short())
    run(new.restore())
    assert scene.holder() == scene.taker


def test_actions_without_authority_send_nothing(scene: Scene, agent: Agent, run: Run) -> None:
    kit = scene.kit(agent, scene.taker, ExpiringAuthority(0))
    for action in (kit.restore, kit.recover, kit.reassert):
        with pytest.raises(Unanswered, match="authority over the hierarchy has expired"):
            run(action())
    assert scene.server.control.journal() == []
    assert run(kit.quick_check()).health is Health.FAILED  # Reading needs no authority.


def test_reassert_overrides_delayed_write_of_former_owner(
    new: Kit[Any], scene: Scene, agent: Agent, run: Run
) -> None:
    """A delayed first attempt of db-01 arrives after its retry has succeeded and another node has taken
    over.
    """
    inject_faults(scene, Rule(operation=MOVE, fault="late", left=1))
    run(scene.late_kit(agent).restore())
    run(new.restore())
    scene.server.control.release_late()
    wait_until(lambda: scene.holder() == "db-01")
    scene.server.control.catch_up()
    check = run(new.quick_check())
    assert (check.health, check.say_again) == (Health.UNKNOWN, True)  # The read may be stale.
    assert new.reasserts
    for _ in REASSERT_AFTER_MS:
        run(new.reassert())
        assert scene.holder() == scene.taker
    assert run(new.quick_check()).health is Health.OK


def test_reassert_writes_before_reading(old: Kit[Any], scene: Scene, run: Run) -> None:
    """The write is sent even though a read would show the address on this node."""
    scene.server.control.set_behavior(ApiBehavior())
    run(old.reassert())
    calls = [call.operation for call in scene.server.control.journal()]
    assert calls == [scene.operations[MOVE], scene.operations[DESCRIBE]]


def test_validate_reports_denied_or_throttled_reads(new: Kit[Any], scene: Scene, run: Run) -> None:
    actions = [action for each in new.permissions(new.parameters) for action in each.actions]
    for looking in [each for each in actions if each.startswith("ec2:Describe")]:
        inject_faults(scene, unauthorized(looking))
        (finding,) = run(new.validate())
        assert finding.remedy == f"grant {looking} to the node's role"
    inject_faults(scene, throttle())
    (finding,) = run(new.validate())
    assert finding.remedy == "retry when AWS responds"
