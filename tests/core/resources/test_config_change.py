"""Tests of configuration changes that replace or remove single resources of a hierarchy in service."""

from dataclasses import replace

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
    host.handle_event(Retiring(Instant(host.now), tags))


def test_only_changed_resource_is_removed_and_restored_after_reload() -> None:
    host = in_service()
    retire(host, ADDRESS)
    host.advance_time(20_000)
    assert host.done == [(Action.REMOVE, ADDRESS)], "it stays out, and nothing else was touched"
    host.handle_event(ConfigLoaded(Instant(host.now), CLUSTER, (ADDRESS,)))
    assert host.done == [(Action.REMOVE, ADDRESS), (Action.RESTORE, ADDRESS)]


def test_address_stays_while_its_load_balancer_is_replaced_unless_it_changes_too() -> None:
    balancer = replace(SPEC.resources[0], tag=APP, kit="haproxy")
    address = replace(balancer, tag=ADDRESS, kit="ip", is_address=True, depends_on=(APP,))
    cluster = with_resources(SPEC.resources[0], balancer, address)
    host = in_service()
    host.handle_event(ConfigLoaded(Instant(host.now), cluster, ()))
    retire(host, APP)
    host.handle_event(ConfigLoaded(Instant(host.now), cluster, (APP,)))
    assert host.done == [(Action.REMOVE, APP), (Action.RESTORE, APP)]
    retire(host, APP, ADDRESS)
    assert host.done[2:] == [(Action.REMOVE, ADDRESS), (Action.REMOVE, APP)]


def test_failure_of_changed_resource_causes_no_failover() -> None:
    host = in_service()
    host.receive_peer_report(standby())
    retire(host, ADDRESS)
    host.failing = dict.fromkeys(((each, ADDRESS) for each in (Action.RESTORE, Action.RECOVER)), Fault.HERE)
    host.handle_event(ConfigLoaded(Instant(host.now), CLUSTER, (ADDRESS,)))
    host.advance_time(60_000)
    assert host.done == [(Action.REMOVE, ADDRESS)]


def test_failure_after_changing_all_resources_causes_failover() -> None:
    host = in_service()
    host.receive_peer_report(standby())
    retire(host, DISK, APP, ADDRESS)
    host.failing = {(Action.RESTORE, DISK): Fault.HERE}
    host.handle_event(ConfigLoaded(Instant(host.now), CLUSTER, (DISK, APP, ADDRESS)))
    assert fields(host.notices, "failing-over")["to"] == "b"
    assert in_english(fields(host.notices, "failing-over")["why"]).startswith("disk")


def test_deleted_resource_is_removed_without_affecting_others() -> None:
    host = in_service()
    retire(host, ADDRESS)
    host.handle_event(ConfigLoaded(Instant(host.now), with_resources(*SPEC.resources[:2])))
    host.advance_time(20_000)
    assert host.done == [(Action.REMOVE, ADDRESS)]
    assert host.runs == {DISK, APP}


def test_changed_resources_are_replaced_in_dependency_order() -> None:
    host = in_service()
    retire(host, DISK, APP, ADDRESS)
    assert host.done[-1] == (Action.REMOVE, DISK)
    host.handle_event(ConfigLoaded(Instant(host.now), CLUSTER, (DISK, APP, ADDRESS)))
    assert host.done[3] == (Action.RESTORE, DISK)
    assert host.runs == {DISK, APP, ADDRESS}


def test_cancelled_change_restores_removed_resources() -> None:
    host = in_service()
    retire(host, ADDRESS)
    assert ADDRESS not in host.runs
    retire(host)
    assert ADDRESS in host.runs


def test_failed_remove_for_config_change_does_not_self_fence() -> None:
    host = in_service()
    host.failing = {(Action.REMOVE, ADDRESS): Fault.HERE}
    retire(host, ADDRESS)
    host.advance_time(5_000)
    assert host.runs == {DISK, APP, ADDRESS}
    assert not host.self_fence_reasons
    assert not host.node.state.hierarchies[DB].stuck


def test_resource_managing_more_objects_is_reasserted_without_downtime() -> None:
    host = in_service()
    host.handle_event(ConfigLoaded(Instant(host.now), CLUSTER, grown=(ADDRESS,)))
    host.advance_time(20_000)
    assert host.done == [(Action.REASSERT, ADDRESS)]
    assert host.runs == {DISK, APP, ADDRESS}
