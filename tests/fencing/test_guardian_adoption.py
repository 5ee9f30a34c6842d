"""Tests which guardian and which deadline a starting agent takes over.

The guardians are fakes with real files and locks. No process runs, so nothing can fence the host.
"""

import asyncio
import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from agent.config.model import SelfFence
from agent.core.ids import Instant
from agent.fencing import guardian_supervisor
from agent.fencing.guardian import DISARMED, FIELD_BYTES, RETIRE
from agent.fencing.guardian_ipc import GuardianLink
from agent.fencing.guardian_supervisor import GuardianError, GuardianSupervisor


class FakeGuardian:
    """The locked shared file and the FIFO of a guardian, which has the PID of the test process."""

    def __init__(self, path: Path, settings: bytes, deadline: int, cleanup: ExitStack) -> None:
        self.path = path
        path.write_bytes(bytes(2 * FIELD_BYTES) + settings)
        self._memory = os.open(path, os.O_RDWR)
        cleanup.callback(os.close, self._memory)
        fcntl.flock(self._memory, fcntl.LOCK_EX)
        os.mkfifo(path.with_suffix(".poke"))
        self._fifo = os.open(path.with_suffix(".poke"), os.O_RDONLY | os.O_NONBLOCK)
        cleanup.callback(os.close, self._fifo)
        self.write_deadline(deadline)
        self.write_pid(os.getpid())

    @property
    def deadline(self) -> int:
        return int.from_bytes(os.pread(self._memory, FIELD_BYTES, 0), "little")

    def write_deadline(self, deadline: int) -> None:
        os.pwrite(self._memory, deadline.to_bytes(FIELD_BYTES, "little"), 0)

    def write_pid(self, pid: int) -> None:
        os.pwrite(self._memory, pid.to_bytes(FIELD_BYTES, "little"), FIELD_BYTES)

    def take_wakeup(self) -> bool:
        """Return whether the agent has woken this guardian since the previous call."""
        with suppress(BlockingIOError):
            return bool(os.read(self._fifo, 4_096))
        return False

    def exit(self) -> None:
        """Release the lock. The PID stays in use, as if another process had received it."""
        fcntl.flock(self._memory, fcntl.LOCK_UN)


class Host:
    """A node on which agents start one after the other, and launch fake guardians."""

    def __init__(self, directory: Path, runner: asyncio.Runner, cleanup: ExitStack) -> None:
        self._directory, self._runner, self._cleanup = directory, runner, cleanup
        self.guardians = list[FakeGuardian]()
        self.new_guardians_exit = False

    def add_guardian(self, settings: bytes, deadline: int) -> FakeGuardian:
        path = self._directory / f"{len(self.guardians)}.guardian"
        self.guardians.append(FakeGuardian(path, settings, deadline, self._cleanup))
        return self.guardians[-1]

    async def launch(self, directory: Path, settings: bytes, deadline: int) -> tuple[GuardianLink, str]:
        guardian = self.add_guardian(settings, deadline)
        if self.new_guardians_exit:
            guardian.exit()
        return GuardianLink.open(guardian.path), ""

    def create_supervisor(self) -> GuardianSupervisor:
        setup = SelfFence(command=("/bin/true",))
        supervisor = GuardianSupervisor(self._directory, setup, 100, sysrq=os.devnull, kernel_log=os.devnull)
        self._cleanup.callback(lambda: self._runner.run(supervisor.close(disarm=False)))
        return supervisor

    def start_agent(self) -> GuardianSupervisor:
        supervisor = self.create_supervisor()
        self._runner.run(supervisor.start())
        return supervisor

    def leave_guardian(self, deadline: int) -> FakeGuardian:
        """Run an agent that exits, and return the guardian that it leaves with `deadline`."""
        self._runner.run(self.start_agent().close(disarm=False))
        self.guardians[-1].write_deadline(deadline)
        return self.guardians[-1]

    def deadlines(self) -> list[int]:
        """Return the deadlines of all guardians, oldest guardian first."""
        return [guardian.deadline for guardian in self.guardians]


@pytest.fixture
def host(tmp_path: Path, runner: asyncio.Runner, monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    with ExitStack() as cleanup:
        host = Host(tmp_path, runner, cleanup)
        monkeypatch.setattr(guardian_supervisor, "launch", host.launch)
        yield host


@pytest.mark.parametrize(
    ("previous", "inherited"),
    [
        ([], DISARMED),
        ([DISARMED], DISARMED),
        ([RETIRE], DISARMED),
        ([9_000, 5_000], 5_000),
        ([DISARMED, 5_000, RETIRE], 5_000),
    ],
)
def test_new_guardian_inherits_earliest_deadline_of_armed_guardians(
    host: Host, previous: list[int], inherited: int
) -> None:
    for deadline in previous:
        host.add_guardian(b"settings of another release", deadline)
    supervisor = host.start_agent()
    assert host.deadlines() == [*(RETIRE for _ in previous), inherited]
    assert supervisor.is_disarmed is (inherited == DISARMED)


def test_running_guardian_is_adopted_with_its_deadline(host: Host) -> None:
    host.leave_guardian(5_000)
    assert host.start_agent().alive
    assert host.deadlines() == [5_000]


def test_guardian_that_was_ordered_to_exit_is_replaced(host: Host) -> None:
    host.leave_guardian(RETIRE)
    host.start_agent().set_deadline(Instant(5_000))
    assert host.deadlines() == [RETIRE, 5_000]


def test_guardian_that_never_became_ready_is_replaced(host: Host) -> None:
    host.leave_guardian(5_000).write_pid(0)
    assert host.start_agent().alive
    assert host.deadlines() == [RETIRE, 5_000]


def test_start_fails_and_keeps_previous_guardian_if_new_one_exits(host: Host, runner: asyncio.Runner) -> None:
    previous = host.add_guardian(b"settings of another release", 5_000)
    host.new_guardians_exit = True
    supervisor = host.create_supervisor()
    with pytest.raises(GuardianError, match="exited immediately"):
        runner.run(supervisor.start())
    assert (supervisor.alive, previous.deadline) == (False, 5_000)


def test_supervisor_without_guardian_is_not_disarmed(host: Host, runner: asyncio.Runner) -> None:
    host.new_guardians_exit = True
    supervisor = host.create_supervisor()
    with pytest.raises(GuardianError):
        runner.run(supervisor.start())
    assert not supervisor.is_disarmed


@pytest.mark.parametrize(
    ("before", "after", "is_woken"),
    [(None, 5_000, True), (5_000, 4_000, True), (5_000, 6_000, False), (5_000, None, False)],
)
def test_guardian_is_woken_only_if_it_would_oversleep_new_deadline(
    host: Host, before: Instant | None, after: Instant | None, is_woken: bool
) -> None:
    supervisor = host.start_agent()
    (guardian,) = host.guardians
    supervisor.set_deadline(before)
    guardian.take_wakeup()
    supervisor.set_deadline(after)
    assert (guardian.deadline, guardian.take_wakeup()) == (after or DISARMED, is_woken)
