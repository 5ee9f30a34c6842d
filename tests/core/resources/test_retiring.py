"""A new configuration changes single resources of a hierarchy that is in service."""

from __future__ import annotations

from agent.core.enums import Action, Fault
from agent.core.events import ConfigLoaded, Retiring
from agent.core.ids import Instant, Tag
from agent.i18n import in_english
from tests.core.host import ADDRESS, APP, CLUSTER, DB, DISK, SPEC, Host, with_resources
from tests.core.peer_reports import standby
from tests.support.messages import fields


def in_service() -> Host:
    host = Host()
    assert host.runs == {DISK, APP, ADDRESS}
    host.done.clear()
    return host


def retire(host: Host, *tags: Tag) -> None:
    host.happens(Retiring(Instant(host.now), tags))


def test_only_what_changes_is_taken_out_and_comes_back_with_the_new_configuration() -> None:
    host = in_service()
    retire(host, ADDRESS)
    host.pass_time(20_000)
    assert host.done == [(Action.REMOVE, ADDRESS)], "it stays out, and nothing else was touched"
    host.happens(ConfigLoaded(Instant(host.now), CLUSTER, (ADDRESS,)))
    assert host.done == [(Action.REMOVE, ADDRESS), (Action.RESTORE, ADDRESS)]


def test_what_does_not_work_as_changed_moves_nothing() -> None:
    host = in_service()
    host.peer_says(standby())
    retire(host, ADDRESS)
    host.failing = dict.fromkeys(((each, ADDRESS) for each in (Action.RESTORE, Action.RECOVER)), Fault.HERE)
    host.happens(ConfigLoaded(Instant(host.now), CLUSTER, (ADDRESS,)))
    host.pass_time(60_000)
    assert host.done == [(Action.REMOVE, ADDRESS)]


def test_where_all_was_changed_and_does_not_work_the_other_node_may_try() -> None:
    host = in_service()
    host.peer_says(standby())
    retire(host, DISK, APP, ADDRESS)
    host.failing = {(Action.RESTORE, DISK): Fault.HERE}
    host.happens(ConfigLoaded(Instant(host.now), CLUSTER, (DISK, APP, ADDRESS)))
    assert fields(host.notices, "failing-over")["to"] == "b"
    assert in_english(fields(host.notices, "failing-over")["why"]).startswith("disk")


def test_what_a_new_configuration_has_not_got_goes_alone() -> None:
    host = in_service()
    retire(host, ADDRESS)
    host.happens(ConfigLoaded(Instant(host.now), with_resources(*SPEC.resources[:2])))
    host.pass_time(20_000)
    assert host.done == [(Action.REMOVE, ADDRESS)]
    assert host.runs == {DISK, APP}


def test_a_parent_that_changes_with_its_child_goes_first_and_comes_last() -> None:
    host = in_service()
    retire(host, DISK, APP, ADDRESS)
    assert host.done[-1] == (Action.REMOVE, DISK)
    host.happens(ConfigLoaded(Instant(host.now), CLUSTER, (DISK, APP, ADDRESS)))
    assert host.done[3] == (Action.RESTORE, DISK)
    assert host.runs == {DISK, APP, ADDRESS}


def test_a_change_that_is_taken_back_puts_everything_back() -> None:
    host = in_service()
    retire(host, ADDRESS)
    assert ADDRESS not in host.runs
    retire(host)
    assert ADDRESS in host.runs


def test_a_resource_that_cannot_be_removed_stays_and_the_node_lives() -> None:
    host = in_service()
    host.failing = {(Action.REMOVE, ADDRESS): Fault.HERE}
    retire(host, ADDRESS)
    host.pass_time(5_000)
    assert host.runs == {DISK, APP, ADDRESS}
    assert not host.ended
    assert not host.node.state.hierarchies[DB].stuck


def test_what_touches_more_than_before_is_restored_once_more_while_all_runs_on() -> None:
    host = in_service()
    host.happens(ConfigLoaded(Instant(host.now), CLUSTER, grown=(ADDRESS,)))
    host.pass_time(20_000)
    assert host.done == [(Action.REASSERT, ADDRESS)]
    assert host.runs == {DISK, APP, ADDRESS}
