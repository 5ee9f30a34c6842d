"""Tests that an AWS scheduled event moves hierarchies only if an operator or the configuration approves."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.aws.scheduled_events import Announcement
from agent.core.effects import Kind, Severity
from agent.core.messages import Maintain, Maintenance
from agent.core.policy.planned import maintenance
from agent.runtime.approvals import Approvals
from agent.services.account.scheduled_events import LAST_CHANCE_S, LEAD_TIME_S, ScheduledEventMonitor
from tests.core.reference import GROUPWARE, A, B, running
from tests.simulated.world import World
from tests.support.messages import english, shows
from tests.support.service_host import ServiceHost

AT = 4_000_000_000.0  # A Unix time far in the future.
RETIREMENT = Announcement(id="event-1", code="instance-retirement", begins=AT, ends=AT)


class NodeHarness:
    """The scheduled-event service of db-01, the node that runs the hierarchy in a simulated cluster."""

    def __init__(self, state_dir: Path, wants: str = "ask") -> None:
        self.world: World = running()
        self.desk = ServiceHost(self.world, A, {}, state_dir, wants)
        self.announced: tuple[Announcement, ...] = (RETIREMENT,)
        self.host_event_due = asyncio.Event()
        self.start_service()

    def start_service(self) -> None:
        self.watch = ScheduledEventMonitor(
            self.desk.context,
            lambda: self.announced,
            moves=self.desk.moves,
            host_event_due=self.host_event_due,
        )
        self.tasks = Approvals(self.desk.context, self.watch.pending_tasks)

    def poll(self, at: float) -> None:
        asyncio.run(self.watch.poll(at))
        self.world.run(3_000)

    def pending_approvals(self) -> list[int]:
        return [each.task.number for each in self.watch.pending_tasks()]


def test_approved_event_moves_hierarchy_at_lead_time_and_not_earlier(tmp_path: Path) -> None:
    machine = NodeHarness(tmp_path)
    machine.poll(AT - 86_400)
    machine.poll(AT - 86_000)
    ((kind, severity, text),) = machine.desk.notices
    assert (kind, severity) == (Kind.ANNOUNCED, Severity.ALARM)
    (number,) = machine.pending_approvals()
    assert shows(text, "announced-ask", number=number)
    assert asyncio.run(machine.tasks.answer(number, accept=True)).accepted
    assert machine.pending_approvals() == []
    machine.poll(AT - LEAD_TIME_S - 60)
    assert machine.world.in_service(GROUPWARE) == [A]
    machine.poll(AT - LEAD_TIME_S)
    assert machine.world.in_service(GROUPWARE) == [B]


def test_denied_event_moves_nothing_and_stays_denied_after_restart(tmp_path: Path) -> None:
    machine = NodeHarness(tmp_path)
    machine.poll(AT - 86_400)
    (number,) = machine.pending_approvals()
    asyncio.run(machine.tasks.answer(number, accept=False, user="m.sato"))
    asked = english("asked-by", what=f"deny {number}", user="m.sato")
    assert machine.desk.notices[-1][2] == english("about", what=asked, why=english("keeps-services", node=A))
    machine.start_service()
    asyncio.run(machine.watch.load_decisions())
    machine.poll(AT)
    assert machine.pending_approvals() == []
    assert [kind for kind, _, _ in machine.desk.notices] == [Kind.ANNOUNCED, Kind.COMMAND]
    assert machine.world.in_service(GROUPWARE) == [A]


def test_move_policy_evacuates_node_until_event_is_over(
    tmp_path: Path,
) -> None:
    machine = NodeHarness(tmp_path, wants="move")
    machine.poll(AT)
    assert machine.pending_approvals() == []
    assert machine.world.in_service(GROUPWARE) == [B]
    machine.announced = ()
    machine.poll(AT + 60)
    machine.world.power_off(B)
    assert machine.world.run_until(lambda: machine.world.in_service(GROUPWARE) == [A], within_ms=10_000)


def test_end_of_event_does_not_end_operator_maintenance(tmp_path: Path) -> None:
    machine = NodeHarness(tmp_path, wants="move")
    until_ms = machine.world.now + 3_600_000
    word = Maintenance(node=A, until_ms=until_ms, why="a disk, before the reboot announced by AWS")
    machine.world.command(A, Maintain(word=word))
    machine.announced = ()
    machine.poll(AT)
    left = maintenance.node_record(machine.world.node(A).state, A)
    assert left is not None
    assert left.why == word.why


def test_known_event_moves_hierarchy_although_metadata_service_has_failed(tmp_path: Path) -> None:
    machine = NodeHarness(tmp_path, wants="move")
    machine.poll(AT - 86_400)
    machine.watch._read = Mock(side_effect=TimeoutError)
    machine.poll(AT - LEAD_TIME_S)
    assert machine.world.in_service(GROUPWARE) == [B]
    machine.start_service()
    machine.watch._read = Mock(side_effect=TimeoutError)
    machine.poll(AT)
    assert maintenance.node_record(machine.world.node(A).state, A) is not None


@pytest.mark.parametrize(("problem", "left_s"), [("", 600), ("no access", 120)])
def test_move_waits_until_target_is_ready_or_event_is_imminent(
    problem: str, left_s: int, tmp_path: Path
) -> None:
    machine = NodeHarness(tmp_path, wants="move")
    machine.desk.target_problem = "no access"
    machine.poll(AT - LEAD_TIME_S)
    machine.poll(AT - LEAD_TIME_S + 30)
    assert machine.world.in_service(GROUPWARE) == [A]
    assert sum("no access" in text for _, _, text in machine.desk.notices) == 1
    machine.desk.target_problem = problem
    machine.poll(AT - left_s)
    assert machine.world.in_service(GROUPWARE) == [B]


def test_imminent_event_ends_wait_for_target_until_aws_drops_it(tmp_path: Path) -> None:
    machine = NodeHarness(tmp_path, "move")
    is_due = machine.host_event_due.is_set
    machine.poll(AT - LAST_CHANCE_S - 1)
    assert not is_due()
    machine.poll(AT - LAST_CHANCE_S)
    assert is_due()
    machine.announced = ()
    machine.poll(AT)
    assert not is_due()
