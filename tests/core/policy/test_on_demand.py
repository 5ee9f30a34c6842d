"""Tests of on-demand hierarchies, which start only on request. A worker's agent runs pool instances this
way.
"""

from dataclasses import replace

import pytest

from agent.core.enums import Action, Phase, Quorum
from agent.core.ids import Tag
from agent.core.messages import BringInService, TakeOutOfService
from tests.core.host import ADDRESS, APP, CLUSTER, DB, DISK, ME, SPEC, Host

INSTANCE = replace(SPEC, nodes=(ME,), on_demand=True, applications=(APP,))
ALONE = replace(CLUSTER, nodes=(ME,), quorum=Quorum.NONE, hierarchies=(INSTANCE,))


def worker(*runs: Tag) -> Host:
    """Return a worker whose first agent has just started and found these resources already running."""
    host = Host(ALONE, starts=False)
    host.starts_at_boot = set(runs)
    host.start_agent(same_boot=False)
    host.advance_time(5_000)
    return host


def phase(host: Host) -> Phase:
    return host.node.context.machines[DB].phase


def test_instance_starts_only_on_request() -> None:
    host = worker()
    assert (phase(host), host.runs) == (Phase.STOPPED, set())
    host.send_command(BringInService(hierarchy=DB, node=ME))
    assert phase(host) is Phase.RUNNING


@pytest.mark.parametrize("runs", [(DISK, APP, ADDRESS), (DISK, APP), (APP,)])
def test_running_application_is_adopted_as_instance(runs: tuple[Tag, ...]) -> None:
    host = worker(*runs)
    assert phase(host) is Phase.RUNNING
    assert not [each for each in host.done if each[0] is Action.REMOVE]


@pytest.mark.parametrize("runs", [(DISK,), (ADDRESS,), (DISK, ADDRESS)])
def test_mount_or_address_without_application_starts_no_instance(runs: tuple[Tag, ...]) -> None:
    host = worker(*runs)
    assert (phase(host), host.runs) == (Phase.STOPPED, set())
    assert not [each for each in host.done if each[0] is Action.RESTORE]


def test_out_of_service_instance_started_at_boot_is_stopped_again() -> None:
    host = worker(DISK, APP, ADDRESS)
    host.send_command(TakeOutOfService(hierarchy=DB))
    host.start_agent(same_boot=False)
    host.advance_time(5_000)
    assert (phase(host), host.runs) == (Phase.STOPPED, set())
