"""Tests for the pure policy that chooses the next step for a leg, and for its retry backoff."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from agent.core.ids import Instant
from recovery_kits.mirror.replication.leg_policy import Facts, LegStep, Member, Retry, Usable, decide

DEAD_AFTER_MS = 2_000


def facts(**different: Any) -> Facts:
    """Return the `Facts` of a healthy leg, with `overrides` applied."""
    healthy = {
        "member": Member.IN_SYNC,
        "counted": Usable.YES,
        "connected": True,
        "link_dead": False,
        "troubled_ms": 0,
        "paused": False,
        "afresh": False,
        "slow": False,
        "may_try": True,
    }
    return Facts(**{**healthy, **different})


ALL = [
    Facts(
        member=member,
        counted=counted,
        connected=connected,
        link_dead=link_dead,
        troubled_ms=troubled_ms,
        paused=paused,
        afresh=afresh,
        slow=slow,
        may_try=may_try,
    )
    for member, counted, troubled_ms in itertools.product(Member, Usable, (0, 100, 1_999, 2_000, 9_000))
    for connected, link_dead, paused, afresh, slow, may_try in itertools.product((True, False), repeat=6)
]


@pytest.mark.parametrize(
    ("seen", "step"),
    [
        (facts(), LegStep.REST),
        (facts(counted=Usable.NO), LegStep.INCLUDE),
        (facts(counted=Usable.UNKNOWN), LegStep.INCLUDE),
        (facts(troubled_ms=500), LegStep.REST),  # The leg is slow but connected.
        (facts(troubled_ms=500, link_dead=True), LegStep.RECONNECT),
        (facts(troubled_ms=500, link_dead=True, may_try=False), LegStep.REST),
        (facts(troubled_ms=2_000, link_dead=True), LegStep.EXCLUDE),
        (facts(troubled_ms=2_000), LegStep.EXCLUDE),  # The leg is connected but unresponsive.
        (facts(troubled_ms=2_000, counted=Usable.UNKNOWN), LegStep.EXCLUDE),
        (facts(troubled_ms=2_000, counted=Usable.NO), LegStep.DETACH),
        (facts(paused=True), LegStep.EXCLUDE),
        (facts(paused=True, counted=Usable.NO), LegStep.DETACH),
        (facts(afresh=True), LegStep.EXCLUDE),
        (facts(afresh=True, counted=Usable.NO), LegStep.DETACH),
        (facts(slow=True), LegStep.EXCLUDE),
        (facts(slow=True, counted=Usable.NO), LegStep.DETACH),
        (facts(member=Member.FAULTY), LegStep.EXCLUDE),
        (facts(member=Member.FAULTY, counted=Usable.NO), LegStep.DETACH),
        (facts(member=Member.COPYING, counted=Usable.NO), LegStep.REST),
        (facts(member=Member.COPYING, counted=Usable.UNKNOWN), LegStep.EXCLUDE),
        (facts(member=Member.COPYING, counted=Usable.NO, troubled_ms=999), LegStep.REST),
        (facts(member=Member.COPYING, counted=Usable.NO, troubled_ms=1_000), LegStep.DETACH),
        (facts(member=Member.ABSENT, counted=Usable.UNKNOWN), LegStep.EXCLUDE),
        (facts(member=Member.ABSENT, counted=Usable.NO), LegStep.DETACH),  # An NBD device was left over.
        (facts(member=Member.ABSENT, counted=Usable.NO, connected=False), LegStep.ATTACH),
        (facts(member=Member.ABSENT, counted=Usable.NO, connected=False, may_try=False), LegStep.REST),
        (facts(member=Member.ABSENT, counted=Usable.NO, connected=False, paused=True), LegStep.REST),
    ],
)
def test_decide_returns_expected_step_for_each_leg_state(seen: Facts, step: LegStep) -> None:
    assert decide(seen, DEAD_AFTER_MS) is step


@pytest.mark.parametrize("step", [LegStep.DETACH, LegStep.ATTACH])
def test_leg_is_attached_or_detached_only_outside_agreed_in_sync_set(step: LegStep) -> None:
    touched = [seen for seen in ALL if decide(seen, DEAD_AFTER_MS) is step]
    assert touched
    assert {seen.counted for seen in touched} == {Usable.NO}


def test_leg_is_included_only_if_in_sync_and_responsive() -> None:
    included = [seen for seen in ALL if decide(seen, DEAD_AFTER_MS) is LegStep.INCLUDE]
    assert {seen.member for seen in included} == {Member.IN_SYNC}
    assert {seen.troubled_ms for seen in included} == {0}
    assert not any(seen.paused or seen.afresh or seen.slow for seen in included)


def test_leg_unresponsive_for_dead_after_is_always_excluded_or_detached() -> None:
    late = [seen for seen in ALL if seen.member is not Member.ABSENT and seen.troubled_ms >= DEAD_AFTER_MS]
    assert {decide(seen, DEAD_AFTER_MS) for seen in late} == {LegStep.EXCLUDE, LegStep.DETACH}


def test_retry_backs_off_and_resets_after_success() -> None:
    retry, now, waits = Retry(500, 1_000, 5_000), Instant(0), list[int]()
    for _ in range(5):
        assert retry.may_try(now)
        retry.failed(now)
        began = now
        while not retry.may_try(now):
            now = Instant(now + 100)
        waits.append(now - began)
    assert waits == [500, 1_000, 5_000, 5_000, 5_000]
    retry.failed(now)
    retry.over()
    assert retry.may_try(now)


def test_retry_hold_lasts_until_deadline_or_reset() -> None:
    retry = Retry(500)
    retry.hold(Instant(300_000))
    assert not retry.may_try(Instant(299_999))
    assert retry.may_try(Instant(300_000))
    retry.hold(Instant(600_000))
    retry.over()
    assert retry.may_try(Instant(300_000))
