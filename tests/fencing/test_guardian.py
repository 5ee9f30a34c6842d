"""Tests of when the guardian self-fences. Its loop runs on a virtual clock, so that a test can simulate a
host stall.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn
from unittest.mock import Mock, patch

import pytest

from agent.fencing import guardian
from agent.fencing.guardian import (
    DISARMED,
    HORIZON_MS,
    LATE_MS,
    RETIRE,
    GuardianMemory,
    GuardianSettings,
    Sleeper,
    watch,
)

GRACE_MS = 300
UNUSED_PID = 2**22 + 1  # Above the kernel's PID_MAX_LIMIT.


class FencedError(Exception):
    """Raised in place of self-fencing the node."""


class FakeHost(Sleeper, GuardianMemory):
    """A fake of the guardian's shared memory, sleeper and clock. Each entry of `script` simulates one
    sleep.
    """

    def __init__(self, instant: int, *script: Callable[[FakeHost, int], None]) -> None:
        self.now, self.deadline, self.agent_there, self._script = 1_000, instant, True, list(script)
        self.settings = GuardianSettings(b"\0".join((b"1", b"%d" % GRACE_MS, b"10000", b"", b"", b"reboot")))

    def read_deadline(self, now: int) -> int:
        assert now == self.now
        return self.deadline

    def until(self, due_ms: int | None) -> bool:
        if self._script:
            self._script.pop(0)(self, due_ms or 0)
        else:
            assert due_ms is not None, "it sleeps for ever"
            self.now = max(self.now, due_ms)
        return self.agent_there


@pytest.fixture
def fenced_at(monkeypatch: pytest.MonkeyPatch) -> Callable[[FakeHost], int]:
    """Return a function that runs the guardian's loop until it self-fences, and returns the virtual time of
    that moment.
    """

    def act(told: GuardianSettings, reason: str) -> NoReturn:
        raise FencedError(reason)

    def run(machine: FakeHost) -> int:
        monkeypatch.setattr(guardian, "now_ms", lambda: machine.now)
        with pytest.raises(FencedError):
            watch(machine, machine)
        return machine.now

    monkeypatch.setattr(guardian, "fence", act)
    return run


def stall(by_ms: int) -> Callable[[FakeHost, int], None]:
    """Return a script step that wakes the guardian `by_ms` milliseconds late, as after a host stall."""

    def happen(machine: FakeHost, due: int) -> None:
        machine.now = due + by_ms

    return happen


def renew(deadline: int, after_ms: int = 0, *, wake: bool = False) -> Callable[[FakeHost, int], None]:
    """Return a script step in which the agent writes a new deadline.

    With `wake`, the agent wakes the guardian after `after_ms`. Otherwise, the guardian sleeps until it is
    due.
    """

    def happen(machine: FakeHost, due: int) -> None:
        machine.deadline = deadline
        machine.now = machine.now + after_ms if wake else due

    return happen


def test_guardian_fences_at_deadline_when_it_wakes_on_time(fenced_at: Callable[[FakeHost], int]) -> None:
    assert fenced_at(FakeHost(3_000)) == 3_000
    assert fenced_at(FakeHost(3_000, stall(LATE_MS))) == 3_000 + LATE_MS


def test_renewal_postpones_fencing_to_new_deadline(fenced_at: Callable[[FakeHost], int]) -> None:
    assert fenced_at(FakeHost(3_000, renew(4_000), renew(5_000))) == 5_000


def test_earlier_deadline_takes_effect_immediately(fenced_at: Callable[[FakeHost], int]) -> None:
    assert fenced_at(FakeHost(3_000, renew(2_000, after_ms=10, wake=True))) == 2_000
    assert fenced_at(FakeHost(3_000, renew(900, after_ms=10, wake=True))) == 1_010


def test_agent_gets_grace_period_to_renew_after_host_stall(fenced_at: Callable[[FakeHost], int]) -> None:
    woke = 3_000 + 60_000
    assert fenced_at(FakeHost(3_000, stall(60_000))) == woke + GRACE_MS
    assert fenced_at(FakeHost(3_000, stall(60_000), renew(woke + 2_000))) == woke + 2_000


def test_wakeup_neither_shortens_nor_extends_grace_period(fenced_at: Callable[[FakeHost], int]) -> None:
    poke = renew(2_999, after_ms=50, wake=True)
    assert fenced_at(FakeHost(3_000, stall(60_000), poke, poke)) == 63_000 + GRACE_MS


def test_stall_during_grace_period_starts_new_grace_period(fenced_at: Callable[[FakeHost], int]) -> None:
    first = 3_000 + 60_000 + GRACE_MS
    machine = FakeHost(3_000, stall(60_000), stall(9_000))
    assert fenced_at(machine) == first + 9_000 + GRACE_MS


def test_stall_while_disarmed_grants_no_grace_period(fenced_at: Callable[[FakeHost], int]) -> None:
    armed_in_the_past = renew(50_000, after_ms=60_000, wake=True)
    assert fenced_at(FakeHost(DISARMED, armed_in_the_past)) == 61_000


def test_guardian_exits_when_retired_or_disarmed_without_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    def gone(machine: FakeHost, due: int) -> None:
        machine.agent_there = False

    for machine in (
        FakeHost(3_000, renew(RETIRE)),
        FakeHost(DISARMED, gone),
        FakeHost(3_000, renew(0), gone),
    ):
        monkeypatch.setattr(guardian, "now_ms", lambda machine=machine: machine.now)
        watch(machine, machine)


def test_armed_guardian_still_fences_after_agent_exits(fenced_at: Callable[[FakeHost], int]) -> None:
    machine = FakeHost(3_000)
    machine.agent_there = False
    assert fenced_at(machine) == 3_000


def test_corrupt_shared_memory_keeps_last_valid_deadline(tmp_path: Path) -> None:
    path = tmp_path / "memory"
    told = b"\0".join((b"1", b"100", b"10000", b"", b"", b"command,reboot", b"/bin/x", b"a b", b""))
    path.write_bytes((5_000).to_bytes(8, "little") + bytes(8) + told)
    with path.open("r+b", buffering=0) as file:
        memory = GuardianMemory(file.fileno())
        assert memory.settings.order == ["command", "reboot"]
        assert memory.settings.command == [b"/bin/x", b"a b", b""]
        assert memory.read_deadline(1_000) == 5_000
        for garbage in (2**63, 1_001 + HORIZON_MS):
            write_deadline(file.fileno(), garbage)
            assert memory.read_deadline(1_000) == 5_000
        file.truncate(3)
        assert memory.read_deadline(1_000) == 5_000
        write_deadline(file.fileno(), 6_000)
        assert memory.read_deadline(1_000) == 6_000
        write_deadline(file.fileno(), RETIRE)
        assert memory.read_deadline(1_000) == RETIRE


@pytest.mark.parametrize("size", [0, 1])
def test_truncated_shared_memory_neither_disarms_nor_advances_deadline(tmp_path: Path, size: int) -> None:
    path = tmp_path / "memory"
    path.write_bytes((5_000).to_bytes(8, "little") + bytes(8) + encode_settings(tmp_path))
    with path.open("r+b", buffering=0) as file:
        memory = GuardianMemory(file.fileno())
        assert memory.read_deadline(1_000) == 5_000
        file.truncate(size)
        assert memory.read_deadline(1_000) == 5_000


def test_guardian_reboots_although_it_cannot_wait_for_log_writer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sysrq").touch()
    monkeypatch.setattr(guardian, "fork", lambda _body: UNUSED_PID)
    monkeypatch.setattr(guardian, "time", Mock(sleep=Mock(side_effect=FencedError)))
    with pytest.raises(FencedError):
        guardian.fence(GuardianSettings(encode_settings(tmp_path)), "the deadline has passed")
    assert (tmp_path / "sysrq").read_bytes() == guardian.REBOOT


def test_kernel_logger_drops_messages_only_while_write_is_blocked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fork(body: Callable[[], None]) -> int:
        body()
        return UNUSED_PID

    kernel_log = tmp_path / "kmsg"
    kernel_log.touch()
    monkeypatch.setattr(guardian, "fork", fork)
    monkeypatch.setattr(guardian, "wait_for_exit", lambda *_: False)
    log = guardian.KernelLogger(bytes(kernel_log))
    running, exited = (0, 0), (UNUSED_PID, 0)
    for text, writer_status in (("first", running), ("second", running), ("third", exited)):
        with patch.object(os, "waitpid", return_value=writer_status):
            log(text)
    assert kernel_log.read_text().splitlines() == ["<2>kagemusha: first", "<2>kagemusha: third"]


@pytest.mark.parametrize(("mlockall_result", "refused"), [(0, []), (-1, ["locked memory"])])
def test_guardian_reports_memory_that_it_could_not_lock(
    monkeypatch: pytest.MonkeyPatch, mlockall_result: int, refused: list[str]
) -> None:
    monkeypatch.setattr(guardian, "_libc", Mock(mlockall=Mock(return_value=mlockall_result)))
    monkeypatch.setattr(guardian, "write", Mock())
    monkeypatch.setattr(os, "sched_setscheduler", Mock())
    assert [protection.partition(" (")[0] for protection in guardian.protect()] == refused


def encode_settings(directory: Path) -> bytes:
    """Return the settings of a guardian whose sysrq trigger and kernel log are files in `directory`."""
    files = bytes(directory / "sysrq"), bytes(directory / "kmsg")
    return b"\0".join((b"1", b"100", b"10000", *files, b"reboot"))


def write_deadline(file: int, deadline: int) -> None:
    os.pwrite(file, deadline.to_bytes(8, "little"), 0)
