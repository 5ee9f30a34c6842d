"""Tests that a guard never leaves writes held, and that planned reconnections are rare."""

from __future__ import annotations

import asyncio
import socket
from unittest.mock import AsyncMock, Mock, call

import pytest

from agent.core.ids import Instant
from recovery_kits.mirror.recording import hold
from recovery_kits.mirror.replication.handover import ReturnSchedule


@pytest.mark.parametrize("holder", ["releases", "exits", "hangs"])
def test_guard_releases_writes_whatever_the_holder_does(holder: str) -> None:
    md, (ours, theirs) = Mock(), socket.socketpair()
    with ours, theirs:
        ours.sendall(hold.TOGGLE * (2 if holder == "releases" else 1))
        if holder != "hangs":
            ours.shutdown(socket.SHUT_WR)
        hold.guard(theirs, md, 0.01)
        assert md.mock_calls == [call.hold_writes(), call.release_writes()]
        assert ours.recv(2) == hold.TOGGLE * (2 if holder == "releases" else 1)


def find_due_times_s(link: Mock) -> list[int]:
    async def run() -> list[int]:
        schedule = ReturnSchedule()
        return [
            s for s in range(0, 5_000, 10) if await schedule.is_due(link, Instant(s * 1_000), timeout_s=1)
        ]

    return asyncio.run(run())


@pytest.mark.parametrize(
    ("address", "probes", "expected_s"),
    [("other", [True], [20, 100, 720, 4_340]), ("other", [True, True, False], []), ("preferred", [True], [])],
)
def test_leg_returns_only_to_a_stable_path(address: str, probes: list[bool], expected_s: list[int]) -> None:
    link = Mock(address=address, preferred_address="preferred", has_current_server=True)
    link.is_reachable = AsyncMock(side_effect=probes * 500)
    assert find_due_times_s(link) == expected_s


def test_old_server_gets_three_chances_to_be_replaced_and_no_probe() -> None:
    link = Mock(has_current_server=False)
    assert find_due_times_s(link) == [20, 100, 720]
    link.is_reachable.assert_not_called()
