"""Tests of the `route53` kit's compare-and-swap: a change based on a stale read fails whenever it arrives."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from recovery_kits.contract import KitError, Unanswered
from recovery_kits.route53 import Route53Kit
from recovery_kits.route53.records import RecordSnapshot
from tests.aws_server import AwsServer, Rule
from tests.kits.aws_harness import CHECKS_PER_CALL, Agent, ExpiringAuthority
from tests.kits.route53.harness import OWNER, Node, Zone, owner
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

LIST, CHANGE = "ListResourceRecordSets", "ChangeResourceRecordSets"


@pytest.fixture
def old_owner(aws_server: AwsServer, agents: Callable[[int], Agent], zone: Zone) -> Node:
    """Return db-01 with a separate agent, a short read timeout, and authority for only one more call."""
    return Node(agents(400), zone, "db-01", authority=ExpiringAuthority(CHECKS_PER_CALL))


def hold_one_change(zone: Zone, node: Node) -> None:
    """Run a restore whose change is delayed in transit, and whose retry fails because the authority has
    expired.
    """
    zone.server.control.set_faults(Rule(operation=zone.rule_for(CHANGE), fault="late", left=1))
    with pytest.raises(Unanswered, match="NoAuthority"):
        node.restore()


def deliver_held_change(zone: Zone, node: Node) -> None:
    """Deliver the delayed change and wait for the node's calls to finish."""
    zone.server.control.release_late()
    node.run_action(node.agent.wait_until_idle())


@pytest.mark.parametrize("action", [Node.restore, Node.recover])
def test_action_without_authority_changes_nothing(
    db_01: Node, zone: Zone, action: Callable[[Node], None]
) -> None:
    node = replace(db_01, authority=ExpiringAuthority(0))
    for _ in range(2):
        with pytest.raises(Unanswered, match="authority over the hierarchy has expired"):
            action(node)
    assert zone.operations() == [LIST] * 2
    assert zone.record() is None


def test_throttled_change_is_not_retried_without_authority(db_01: Node, zone: Zone) -> None:
    rule = Rule(operation=zone.rule_for(CHANGE), fault="error", status=400, code="Throttling", left=1)
    zone.server.control.set_faults(rule)
    with pytest.raises(Unanswered, match="NoAuthority"):
        replace(db_01, authority=ExpiringAuthority(CHECKS_PER_CALL)).restore()
    assert zone.operations().count(CHANGE) == 1


def test_a_check_needs_no_authority(db_01: Node) -> None:
    db_01.restore()
    assert replace(db_01, authority=ExpiringAuthority(0)).check().why == ""


@pytest.mark.parametrize("before", [None, "db-01", "db-02"])
def test_delayed_write_of_former_owner_has_no_effect(
    old_owner: Node, db_01: Node, db_02: Node, zone: Zone, before: str | None
) -> None:
    """This holds for any owner at the time of the read, including the new owner itself."""
    assert not Route53Kit.reasserts
    for node in (db_01, db_02):
        if node.name == before:
            node.restore()
    serial = 2 if before else 1
    try:
        hold_one_change(zone, old_owner)
        db_02.restore()
    finally:
        deliver_held_change(zone, old_owner)
    assert zone.record() == ["10.0.6.4"]
    assert zone.record(OWNER, "TXT") == [owner("db-02", serial)]
    assert db_02.check().why == ""


def test_delayed_write_fails_after_ownership_returns_to_same_node(
    old_owner: Node, db_01: Node, db_02: Node, zone: Zone
) -> None:
    """Ownership moves from db-02 to db-01 and back while the change is delayed (the ABA problem)."""
    db_02.restore()
    try:
        hold_one_change(zone, old_owner)
        for node in (db_01, db_02):
            node.restore()
    finally:
        deliver_held_change(zone, old_owner)
    assert zone.record() == ["10.0.6.4"]
    assert zone.record(OWNER, "TXT") == [owner("db-02", 3)]


def test_restore_retries_after_write_between_its_read_and_write(
    old_owner: Node, db_02: Node, zone: Zone
) -> None:
    """The former owner's change arrives after the new owner's read, so the new owner's first write fails."""
    hold_one_change(zone, old_owner)
    zone.server.clear_calls_and_faults()
    kit = db_02.kit()
    look = kit._fetch_records

    async def look_and_let_it_land() -> RecordSnapshot:
        reading = await look()
        zone.server.control.release_late()
        wait_until(lambda: zone.record(OWNER, "TXT") is not None)
        return reading

    kit._fetch_records = look_and_let_it_land  # type: ignore[method-assign]
    db_02.run_action(kit.restore())
    old_owner.run_action(old_owner.agent.wait_until_idle())
    assert zone.record() == ["10.0.6.4"]
    assert zone.record(OWNER, "TXT") == [owner("db-02", 2)]
    assert zone.operations().count(CHANGE) == 2


def test_stale_reads_only_cause_retries(db_01: Node, db_02: Node, zone: Zone) -> None:
    """The read after a rejected change may also be stale, so the kit must not trust it either."""
    db_01.restore()
    kit = db_02.kit()
    look = kit._fetch_records
    old = db_02.run_action(look())
    db_01.restore()
    readings = [old, old]

    async def look_late() -> RecordSnapshot:
        return readings.pop() if readings else await look()

    kit._fetch_records = look_late  # type: ignore[method-assign]
    db_02.run_action(kit.restore())
    assert zone.record() == ["10.0.6.4"]
    assert zone.record(OWNER, "TXT") == [owner("db-02", 3)]


def test_concurrently_created_foreign_record_is_not_overwritten(db_01: Node, zone: Zone) -> None:
    kit = db_01.kit()
    look = kit._fetch_records

    async def look_and_lose() -> RecordSnapshot:
        reading = await look()
        if zone.record() is None:
            zone.put("10.0.9.9")
        return reading

    kit._fetch_records = look_and_lose  # type: ignore[method-assign]
    with pytest.raises(KitError, match="no cluster owns it") as caught:
        db_01.run_action(kit.restore())
    assert not isinstance(caught.value, Unanswered)
    assert zone.record() == ["10.0.9.9"]


def test_restore_reports_record_changed_while_waiting_for_sync(db_01: Node, zone: Zone) -> None:
    kit = db_01.kit()
    wait = kit._wait_for_sync

    async def wait_and_lose(change: str | None) -> None:
        await wait(change)
        zone.put("10.0.9.9")

    kit._wait_for_sync = wait_and_lose  # type: ignore[method-assign]
    with pytest.raises(
        Unanswered, match=r"points at 10\.0\.9\.9 instead of [\d.]+; the record may have been changed again"
    ):
        db_01.run_action(kit.restore())
    db_01.restore()  # The agent retries locally, because a failover would not help.
    assert zone.record() == ["10.0.3.4"]
