"""Mistakes of people who edit files: a running service bears them, and no node is reset for ever."""

from __future__ import annotations

from dataclasses import replace

import pytest

from agent.core.effects import Kind, Severity
from agent.core.enums import Action, Fault, Quorum
from agent.core.events import ConfigLoaded
from agent.core.ids import HierarchyId, Instant, Tag
from agent.core.messages import (
    BringInService,
    HierarchyReport,
    Recover,
    Register,
    Report,
    TakeOutOfService,
)
from agent.core.model import Resource, Thing
from agent.core.phrases import say
from agent.core.policy.eligibility import why_not_fit
from agent.i18n import in_english
from tests.core.host import ADDRESS, APP, CLUSTER, DB, DISK, ME, PEER, SPEC, Host, with_resources
from tests.core.peer_reports import standby
from tests.support.messages import fields

NEW = Tag("new")
WITH_NEW = with_resources(*SPEC.resources, Resource(tag=NEW, kit="k", depends_on=(APP,)))
EVERY_REMOVE = (Action.REMOVE, Action.FORCE_REMOVE)


def mistyped(host: Host) -> None:
    """A resource is added whose scripts aren't there."""
    for action in (Action.CHECK, Action.RESTORE, *EVERY_REMOVE):
        host.failing[action, NEW] = Fault.MISSING
    host.happens(ConfigLoaded(Instant(host.now), WITH_NEW))


def fails_over_for(host: Host, tag: str) -> bool:
    """Return whether a notice reports a failover to b whose reason starts with this tag."""
    notices = host.with_message("failing-over", to="b")
    return any(in_english(fields(notice, "failing-over")["why"]).startswith(tag) for notice in notices)


def test_a_new_resource_with_a_mistyped_script_leaves_alone_what_runs() -> None:
    host = Host()
    host.peer_says(standby())
    host.done.clear()
    mistyped(host)
    host.pass_time(20_000)
    assert not host.done, "nothing was moved or stopped, though another node is fit"
    assert host.told("the other resources work here")


@pytest.mark.parametrize("action", [Action.RESTORE, Action.CHECK])
def test_a_new_resource_that_does_not_work_moves_nothing(action: Action) -> None:
    host = Host()
    host.peer_says(standby())
    host.done.clear()
    host.failing = {(action, NEW): Fault.HERE, (Action.RECOVER, NEW): Fault.HERE}
    host.happens(ConfigLoaded(Instant(host.now), WITH_NEW))
    host.pass_time(60_000)
    assert not {tag for _, tag in host.done} - {NEW}
    assert host.told("it never worked with this configuration")
    host.cluster = WITH_NEW
    host.begin(same_boot=True)
    host.peer_says(standby())
    host.pass_time(60_000)
    assert not {tag for _, tag in host.done} - {NEW}, "nor does a restart of the agent"
    host.failing.clear()
    host.pass_time(700_000)
    assert NEW in host.runs
    assert not host.disk.added
    host.failing = {(Action.CHECK, NEW): Fault.HERE, (Action.RECOVER, NEW): Fault.HERE}
    host.pass_time(60_000)
    assert fails_over_for(host, "new"), "it worked, and is one like the others"


def test_a_real_failure_beside_it_moves_the_service_at_once() -> None:
    host = Host()
    host.peer_says(standby())
    mistyped(host)
    host.pass_time(2_000)
    host.failing |= dict.fromkeys(((each, APP) for each in (Action.CHECK, Action.RECOVER)), Fault.HERE)
    host.pass_time(10_000)
    assert fails_over_for(host, "app")
    assert not host.runs


def test_taking_it_out_of_service_then_ends_no_node() -> None:
    host = Host()
    mistyped(host)
    host.asks(TakeOutOfService(hierarchy=DB))
    host.pass_time(2_000)
    assert not host.runs
    assert not host.ended


def test_a_new_resource_whose_check_takes_long_holds_up_no_stop() -> None:
    host = Host()
    host.checks_take_ms[NEW] = 1_000
    host.happens(ConfigLoaded(Instant(host.now), WITH_NEW))
    host.asks(TakeOutOfService(hierarchy=DB))
    host.pass_time(3_000)
    assert host.with_message("out-of-service")
    assert not host.runs


def wants_a_word(host: Host, tag: Tag) -> None:
    """Its one script is there, and does nothing but tell how it is to be called."""
    for action in (Action.CHECK, Action.RESTORE, Action.RECOVER, *EVERY_REMOVE):
        host.failing[action, tag] = Fault.HERE


def with_new_service() -> tuple[Host, HierarchyReport]:
    """A file brought it just now, and its script wants a word; what the peer says of it."""
    host = Host()
    host.peer_says(standby())
    wants_a_word(host, NEW)
    new = replace(SPEC, name=HierarchyId("new"), resources=(Resource(tag=NEW, kit="k"),))
    host.cluster = replace(CLUSTER, hierarchies=(SPEC, new))
    return host, replace(standby().hierarchies[0], register=Register(hierarchy=new.name))


def test_a_new_service_that_can_neither_start_nor_stop_resets_no_node() -> None:
    host, there = with_new_service()
    host.happens(ConfigLoaded(Instant(host.now), host.cluster))
    host.peer_says(Report(revision=2, hierarchies=(*standby().hierarchies, there)))
    host.pass_time(60_000)
    assert host.with_message("no-reset-never-worked")
    assert not host.ended
    host.begin(same_boot=True)
    host.pass_time(60_000)
    assert not host.ended
    assert host.runs == {DISK, APP, ADDRESS}


def test_a_clusters_first_file_resets_no_node_for_a_service_that_can_neither_start_nor_stop() -> None:
    host = Host(starts=False)
    host.failing = {(action, APP): Fault.HERE for action in (Action.RESTORE, *EVERY_REMOVE)}
    for same_boot in (False, True):
        host.begin(same_boot=same_boot)
        host.peer_says(standby())
        host.pass_time(60_000)
        assert host.with_message("no-reset-never-worked")
        assert not host.ended


def test_one_that_ran_elsewhere_is_worth_a_reset() -> None:
    host, there = with_new_service()
    for revision, owner in enumerate((PEER, None), 2):
        register = replace(there.register, term=revision, owner=owner)
        there = replace(there, register=register)
        host.peer_says(Report(revision=revision, hierarchies=(*standby().hierarchies, there)))
        host.happens(ConfigLoaded(Instant(host.now), host.cluster))
    host.pass_time(5_000)
    assert host.ended == ["new can't be removed: scripted"]


@pytest.mark.parametrize("fails", [False, True])
def test_a_new_resource_that_can_neither_start_nor_stop_resets_a_node_only_for_a_real_failure(
    fails: bool,
) -> None:
    host = Host()
    host.peer_says(standby())
    wants_a_word(host, NEW)
    host.happens(ConfigLoaded(Instant(host.now), WITH_NEW))
    host.pass_time(5_000)
    if fails:
        host.failing |= dict.fromkeys(((each, APP) for each in (Action.CHECK, Action.RECOVER)), Fault.HERE)
    else:
        host.asks(TakeOutOfService(hierarchy=DB))
    host.pass_time(20_000)
    assert host.ended == (["new can't be removed: scripted"] if fails else [])


def test_what_an_earlier_agent_started_is_not_down_because_its_scripts_are_gone() -> None:
    host = Host()
    host.failing = {(action, APP): Fault.MISSING for action in (Action.RESTORE, *EVERY_REMOVE)}
    host.failing[Action.CHECK, APP] = Fault.HERE
    host.begin(same_boot=True)
    host.asks(TakeOutOfService(hierarchy=DB))
    host.pass_time(5_000)
    assert APP in host.runs
    assert host.node.parts.authority.register(DB).owner == ME, "nobody else may start it"
    assert host.ended == ["app can't be removed: scripted"]


def test_a_script_that_is_put_right_is_found_without_being_asked_for() -> None:
    host = Host()
    mistyped(host)
    host.pass_time(2_000)
    host.failing.clear()
    host.pass_time(40_000)
    assert NEW in host.runs


def test_a_takeover_goes_on_to_a_node_that_has_the_script() -> None:
    host = Host(replace(CLUSTER, startup_grace_ms=10_000))
    host.failing = {(Action.RESTORE, APP): Fault.MISSING, (Action.REMOVE, APP): Fault.MISSING}
    host.peer_says(standby())
    host.pass_time(5_000)
    assert host.with_message("failing-over", to="b")
    assert not host.ended


def test_a_fault_that_is_the_same_everywhere_moves_nothing() -> None:
    host = Host()
    host.peer_says(standby())
    host.done.clear()
    host.failing = {(Action.CHECK, ADDRESS): Fault.EVERYWHERE}
    host.pass_time(30_000)
    assert not host.done
    (told,) = host.told("the same on every node")
    assert told.severity is Severity.ALARM


def test_what_cannot_be_removed_ends_the_node_once_and_then_waits_for_an_operator() -> None:
    host = Host()
    host.failing = dict.fromkeys(((action, APP) for action in EVERY_REMOVE), Fault.HERE)
    host.asks(TakeOutOfService(hierarchy=DB))
    host.pass_time(2_000)
    assert host.ended == ["app can't be removed: scripted"]
    host.begin(same_boot=False)
    assert host.with_message("was-reset", tag="app")
    assert host.runs == {DISK, APP, ADDRESS}, "nobody else runs it, so it may try again"
    host.asks(TakeOutOfService(hierarchy=DB))
    host.pass_time(60_000)
    assert not host.ended
    (alarm,) = [each for each in host.notices if each.kind is Kind.NOWHERE_TO_GO]
    assert fields(alarm, "unremoved-stays")["tag"] == "app"
    host.failing.clear()
    host.asks(Recover(hierarchy=DB, tag=APP))
    host.pass_time(2_000)
    assert not host.runs


def test_what_waits_for_that_operator_is_not_said_to_move() -> None:
    host = Host()
    host.failing = dict.fromkeys(((action, APP) for action in EVERY_REMOVE), Fault.HERE)
    host.asks(TakeOutOfService(hierarchy=DB))
    host.pass_time(2_000)
    host.begin(same_boot=False)
    host.peer_says(standby())
    for _ in range(2):
        host.asks(BringInService(hierarchy=DB, node=PEER))
        host.pass_time(2_000)
    *_, answer = (each for each in host.notices if each.kind is Kind.COMMAND)
    assert "stop it manually there, then: kage recover app" in answer.text


def test_an_agent_that_dies_before_it_ends_its_node_has_not_ended_it() -> None:
    host = Host()
    host.failing = dict.fromkeys(((action, APP) for action in EVERY_REMOVE), Fault.HERE)
    for _ in range(2):
        host.asks(TakeOutOfService(hierarchy=DB))
        host.pass_time(2_000)
        assert host.ended == ["app can't be removed: scripted"]
        host.begin(same_boot=True)
    host.begin(same_boot=False)
    host.begin(same_boot=True)
    host.asks(TakeOutOfService(hierarchy=DB))
    host.pass_time(2_000)
    assert not host.ended


def test_a_node_that_was_reset_for_a_service_takes_it_from_nobody_until_it_is_mended() -> None:
    host = Host()
    host.failing = dict.fromkeys(((action, APP) for action in EVERY_REMOVE), Fault.HERE)
    host.asks(TakeOutOfService(hierarchy=DB))
    host.pass_time(2_000)
    host.said = None
    runs = replace(standby().hierarchies[0], register=Register(hierarchy=DB, term=9, owner=PEER))
    host.peer_says(Report(revision=2, hierarchies=(runs,)))
    host.begin(same_boot=False)
    host.peer_says(Report(revision=2, hierarchies=(runs,)))
    why = why_not_fit(host.node.parts, DB, Instant(host.now))
    assert why == (
        "app couldn't be removed there, and the node was reset for it; after you fix that: kage recover app"
    )
    host.asks(Recover(hierarchy=DB, tag=APP))
    assert why_not_fit(host.node.parts, DB, Instant(host.now)) == ""


@pytest.mark.parametrize("quorum", Quorum)
def test_what_comes_up_with_the_machine_and_cannot_be_removed_resets_nothing(quorum: Quorum) -> None:
    host = Host(replace(CLUSTER, quorum=quorum, startup_grace_ms=10_000))  # it hears its peer first
    host.failing = dict.fromkeys(((action, APP) for action in EVERY_REMOVE), Fault.HERE)
    host.comes_up = {APP}
    for term, same_boot in enumerate((False, False, True, True), 9):
        host.said = None
        host.notices.clear()
        host.begin(same_boot=same_boot)
        runs = replace(standby().hierarchies[0], register=Register(hierarchy=DB, term=term, owner=PEER))
        host.peer_says(Report(revision=2, hierarchies=(runs,)))
        host.pass_time(5_000)
        assert not host.ended
        (alarm,) = host.with_message("unremoved-stays", tag="app")
        assert fields(alarm, "unremoved-stays")["no_reset"] == say("no-reset-not-started")
    host.failing.clear()
    host.asks(Recover(hierarchy=DB, tag=APP))
    host.pass_time(1_000)
    assert not host.runs
    assert why_not_fit(host.node.parts, DB, Instant(host.now)) == ""


def test_what_somebody_starts_by_hand_on_a_standby_and_cannot_be_removed_resets_nothing() -> None:
    """A mirror's copy that is mounted while the agent is stopped, say."""
    host = Host(replace(CLUSTER, startup_grace_ms=10_000))
    runs = replace(standby().hierarchies[0], register=Register(hierarchy=DB, term=9, owner=PEER))
    host.begin(same_boot=False)
    host.peer_says(Report(revision=2, hierarchies=(runs,)))
    host.pass_time(5_000)
    assert not host.runs
    host.failing = dict.fromkeys(((action, APP) for action in EVERY_REMOVE), Fault.HERE)
    host.runs.add(APP)
    host.begin(same_boot=True)
    host.peer_says(Report(revision=3, hierarchies=(runs,)))
    host.pass_time(5_000)
    assert host.with_message("no-reset-not-started")
    assert not host.ended


def test_a_node_without_memory_ends_itself_once_for_what_it_may_have_started() -> None:
    host = Host(machine="m", starts=False)
    host.failing = dict.fromkeys(((action, APP) for action in EVERY_REMOVE), Fault.HERE)
    host.runs.add(APP)
    host.begin(same_boot=True)  # nothing is on its disk
    runs = replace(standby().hierarchies[0], register=Register(hierarchy=DB, term=9, owner=PEER))
    host.peer_says(Report(revision=2, hierarchies=(runs,)))
    host.pass_time(20_000)
    assert host.ended == ["app can't be removed: scripted"]


def test_what_an_earlier_agent_started_ends_the_node_again_once_it_is_another_nodes() -> None:
    host = Host(replace(CLUSTER, startup_grace_ms=10_000))
    host.pass_time(10_000)
    host.failing = dict.fromkeys(((action, APP) for action in EVERY_REMOVE), Fault.HERE)
    host.asks(TakeOutOfService(hierarchy=DB))
    host.begin(same_boot=False)
    host.pass_time(10_000)
    host.runs.remove(ADDRESS)  # so that a new agent doesn't take it up before it has heard its peer
    host.begin(same_boot=True)
    runs = replace(standby().hierarchies[0], register=Register(hierarchy=DB, term=20, owner=PEER))
    host.peer_says(Report(revision=2, hierarchies=(runs,)))
    assert host.ended == ["app can't be removed: scripted"], "both would run it"


@pytest.mark.parametrize("local", [True, False])
def test_a_hierarchy_that_a_peer_has_under_another_name_does_not_start(local: bool) -> None:
    thing = Thing("address 10.1.0.10", local=local)
    cluster = with_resources(replace(SPEC.resources[0], touches=(thing,)))
    there = Host(cluster)
    there.peer_says(standby(name="database"))
    assert there.node.state.published is not None
    (told,) = there.node.state.published.hierarchies
    assert told.touches, "a peer that doesn't know the name hears what it touches"

    host = Host(replace(cluster, startup_grace_ms=10_000))
    host.peer_says(standby(name="database", touches=told.touches))
    host.pass_time(30_000)
    host.asks(BringInService(hierarchy=DB, node=ME))
    assert not host.runs
    assert "in b's configuration it is called database" in why_not_fit(host.node.parts, DB, Instant(host.now))


def test_a_hierarchy_of_another_nodes_that_touches_nothing_of_this_one_does_not_matter() -> None:
    host = Host(replace(CLUSTER, startup_grace_ms=10_000))
    host.peer_says(standby(name="other", touches=("0123456789ab",)))
    host.pass_time(12_000)
    assert host.runs == {DISK, APP, ADDRESS}
