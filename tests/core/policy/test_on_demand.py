"""Instances of pools, to a worker's agent: hierarchies that are started only when they are asked for."""

from __future__ import annotations

from dataclasses import replace

import pytest

from agent.core.enums import Action, Phase, Quorum
from agent.core.ids import Tag
from agent.core.messages import BringInService, TakeOutOfService
from tests.core.host import ADDRESS, APP, CLUSTER, DB, DISK, ME, SPEC, Host

INSTANCE = replace(SPEC, nodes=(ME,), on_demand=True, applications=(APP,))
ALONE = replace(CLUSTER, nodes=(ME,), quorum=Quorum.NONE, hierarchies=(INSTANCE,))


def worker(*runs: Tag) -> Host:
    """It has just got its first agent; these ran there before."""
    host = Host(ALONE, starts=False)
    host.comes_up = set(runs)
    host.begin(same_boot=False)
    host.pass_time(5_000)
    return host


def phase(host: Host) -> Phase:
    return host.node.parts.machines[DB].phase


def test_an_instance_waits_until_it_is_asked_for() -> None:
    host = worker()
    assert (phase(host), host.runs) == (Phase.STOPPED, set())
    host.asks(BringInService(hierarchy=DB, node=ME))
    assert phase(host) is Phase.RUNNING


@pytest.mark.parametrize("runs", [(DISK, APP, ADDRESS), (DISK, APP), (APP,)])
def test_an_application_that_ran_before_it_was_in_a_pool_goes_on(runs: tuple[Tag, ...]) -> None:
    host = worker(*runs)
    assert phase(host) is Phase.RUNNING
    assert not [each for each in host.done if each[0] is Action.REMOVE]


@pytest.mark.parametrize("runs", [(DISK,), (ADDRESS,), (DISK, ADDRESS)])
def test_a_mount_or_an_address_alone_starts_no_instance(runs: tuple[Tag, ...]) -> None:
    host = worker(*runs)
    assert (phase(host), host.runs) == (Phase.STOPPED, set())
    assert not [each for each in host.done if each[0] is Action.RESTORE]


def test_what_was_stopped_by_a_word_and_comes_up_with_the_machine_is_stopped_again() -> None:
    host = worker(DISK, APP, ADDRESS)
    host.asks(TakeOutOfService(hierarchy=DB))
    host.begin(same_boot=False)
    host.pass_time(5_000)
    assert (phase(host), host.runs) == (Phase.STOPPED, set())
