"""Tests for the pure policy that chooses the next step for a leg, and for its retry backoff."""

import itertools
from typing import Any

import pytest

from agent.core.ids import Instant
from recovery_kits.mirror.replication.leg_policy import (
    AgreedStatus,
    Backoff,
    LegFacts,
    LegStep,
    MemberStatus,
    decide,
)

DEAD_AFTER_MS = 2_000


def facts(**overrides: Any) -> LegFacts:
    """Return the `LegFacts` of a healthy leg, with `overrides` applied."""
    healthy = {
        "member": MemberStatus.IN_SYNC,
        "agreed_status": AgreedStatus.YES,
        "connected": True,
        "link_dead": False,
        "stalled_ms": 0,
        "paused": False,
        "must_reattach": False,
        "slow": False,
        "may_try": True,
    }
    return LegFacts(**{**healthy, **overrides})


ALL_FACTS = [
    LegFacts(
        member=member,
        agreed_status=agreed_status,
        connected=connected,
        link_dead=link_dead,
        stalled_ms=stalled_ms,
        paused=paused,
        must_reattach=must_reattach,
        slow=slow,
        may_try=may_try,
        going_down=going_down,
    )
    for member, agreed_status, stalled_ms in itertools.product(
        MemberStatus, AgreedStatus, (0, 100, 1_999, 2_000, 9_000)
    )
    for connected, link_dead, paused, must_reattach, slow, may_try, going_down in itertools.product(
        (True, False), repeat=7
    )
]


@pytest.mark.parametrize(
    ("seen", "step"),
    [
        (facts(), LegStep.REST),
        (facts(agreed_status=AgreedStatus.NO), LegStep.INCLUDE),
        (facts(agreed_status=AgreedStatus.UNKNOWN), LegStep.INCLUDE),
        (facts(stalled_ms=500), LegStep.REST),  # The leg is slow but connected.
        (facts(stalled_ms=500, link_dead=True), LegStep.RECONNECT),
        (facts(stalled_ms=500, link_dead=True, may_try=False), LegStep.REST),
        (facts(stalled_ms=2_000, link_dead=True), LegStep.EXCLUDE),
        (facts(stalled_ms=2_000), LegStep.EXCLUDE),  # The leg is connected but unresponsive.
        (facts(stalled_ms=2_000, agreed_status=AgreedStatus.UNKNOWN), LegStep.EXCLUDE),
        (facts(stalled_ms=2_000, agreed_status=AgreedStatus.NO), LegStep.DETACH),
        (facts(paused=True), LegStep.EXCLUDE),
        (facts(paused=True, agreed_status=AgreedStatus.NO), LegStep.DETACH),
        (facts(must_reattach=True), LegStep.EXCLUDE),
        (facts(must_reattach=True, agreed_status=AgreedStatus.NO), LegStep.DETACH),
        (facts(slow=True), LegStep.EXCLUDE),
        (facts(slow=True, agreed_status=AgreedStatus.NO), LegStep.DETACH),
        (facts(member=MemberStatus.FAULTY), LegStep.EXCLUDE),
        (facts(member=MemberStatus.FAULTY, agreed_status=AgreedStatus.NO), LegStep.DETACH),
        (facts(member=MemberStatus.COPYING, agreed_status=AgreedStatus.NO), LegStep.REST),
        (facts(member=MemberStatus.COPYING, agreed_status=AgreedStatus.UNKNOWN), LegStep.EXCLUDE),
        (facts(member=MemberStatus.COPYING, agreed_status=AgreedStatus.NO, stalled_ms=999), LegStep.REST),
        (facts(member=MemberStatus.COPYING, agreed_status=AgreedStatus.NO, stalled_ms=1_000), LegStep.DETACH),
        (facts(member=MemberStatus.ABSENT, agreed_status=AgreedStatus.UNKNOWN), LegStep.EXCLUDE),
        (
            facts(member=MemberStatus.ABSENT, agreed_status=AgreedStatus.NO),
            LegStep.DETACH,
        ),  # An NBD device was left over.
        (facts(member=MemberStatus.ABSENT, agreed_status=AgreedStatus.NO, connected=False), LegStep.ATTACH),
        (
            facts(member=MemberStatus.ABSENT, agreed_status=AgreedStatus.NO, connected=False, may_try=False),
            LegStep.REST,
        ),
        (
            facts(member=MemberStatus.ABSENT, agreed_status=AgreedStatus.NO, connected=False, paused=True),
            LegStep.REST,
        ),
    ],
)
def test_decide_returns_expected_step_for_each_leg_state(seen: LegFacts, step: LegStep) -> None:
    assert decide(seen, DEAD_AFTER_MS) is step


@pytest.mark.parametrize("step", [LegStep.DETACH, LegStep.ATTACH])
def test_leg_is_attached_or_detached_only_outside_agreed_in_sync_set(step: LegStep) -> None:
    touched = [seen for seen in ALL_FACTS if decide(seen, DEAD_AFTER_MS) is step]
    assert touched
    assert {seen.agreed_status for seen in touched} == {AgreedStatus.NO}


def test_leg_is_included_only_if_in_sync_and_responsive() -> None:
    included = [seen for seen in ALL_FACTS if decide(seen, DEAD_AFTER_MS) is LegStep.INCLUDE]
    assert {seen.member for seen in included} == {MemberStatus.IN_SYNC}
    assert {seen.stalled_ms for seen in included} == {0}
    assert not any(seen.paused or seen.must_reattach or seen.slow for seen in included)


def test_leg_unresponsive_for_dead_after_is_always_excluded_or_detached() -> None:
    late = [
        seen
        for seen in ALL_FACTS
        if seen.member is not MemberStatus.ABSENT and seen.stalled_ms >= DEAD_AFTER_MS
    ]
    assert {decide(seen, DEAD_AFTER_MS) for seen in late} == {LegStep.EXCLUDE, LegStep.DETACH}


def test_retry_backs_off_and_resets_after_success() -> None:
    retry, now, waits = Backoff(500, 1_000, 5_000), Instant(0), list[int]()
    for _ in range(5):
        assert retry.may_try(now)
        retry.record_failure(now)
        began = now
        while not retry.may_try(now):
            now = Instant(now + 100)
        waits.append(now - began)
    assert waits == [500, 1_000, 5_000, 5_000, 5_000]
    retry.record_failure(now)
    retry.reset()
    assert retry.may_try(now)


def test_retry_hold_lasts_until_deadline_or_reset() -> None:
    retry = Backoff(500)
    retry.defer(Instant(300_000))
    assert not retry.may_try(Instant(299_999))
    assert retry.may_try(Instant(300_000))
    retry.defer(Instant(600_000))
    retry.reset()
    assert retry.may_try(Instant(300_000))
