"""`kage cluster destroy` with a scripted agent: when a host may leave, and what it leaves behind."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from agent.api.errors import Unreachable
from agent.api.requests.hosts import HostReport
from agent.guided.hosts import removal, system
from agent.protect.unprotect import archive, command, destruction, records
from agent.protect.unprotect.records import Handover
from agent.provision import units
from agent.terminal import exits
from recovery_kits.systemd import guard
from tests.protect.unprotect.test_unprotect import RECEIPT, UNIT, hierarchy
from tests.protect.unprotect.test_unprotect_command import SERVICE, STOPPED, scene

__all__ = ["scene"]


def destroy(scene, *, this_node=False, **choices):
    scene.config_file.write_text(scene.text)
    return scene.run(command.destroy, this_node=this_node, **choices)


def has_left(scene):
    archived = list(scene.state_dir.glob(f"destroyed-2*/{scene.config_file.name}"))
    assert scene.config_file.exists() != bool(archived)
    return bool(archived)


def let_peers_leave(scene):
    scene.after |= {"delegate b": {"absent": "b"}, "delegate c": {"absent": "bc"}}


@pytest.mark.parametrize(
    ("state", "may_leave"),
    [
        pytest.param({"absent": "bc"}, False, id="active node without peers"),
        pytest.param({"owner": "b"}, False, id="standby"),
        pytest.param({"owner": "b", "absent": "c"}, False, id="standby whose vote the owner needs"),
        pytest.param(STOPPED, False, id="stopped in a complete cluster"),
        pytest.param({"owner": "b", "absent": "b"}, True, id="left behind with a peer"),
        pytest.param({"owner": "b", "absent": "bc"}, True, id="left behind alone"),
        pytest.param({"owner": "b", "overrides": {"removed_by": "b"}}, True, id="removed"),
    ],
)
def test_single_host_leaves_only_if_no_service_needs_it(scene, state, may_leave):
    scene.protect(unit=UNIT)
    scene.units[SERVICE] = {"ActiveState": "inactive", "UnitFileState": "enabled"}
    vars(scene).update(state)
    destroy(scene, this_node=True)
    assert (has_left(scene), "still protects app" in scene.err) == (may_leave, not may_leave)
    assert (f"systemctl disable {SERVICE}" in scene.log) == may_leave


def test_leaving_host_disables_only_units_that_can_have_a_guard(scene):
    database = {"kit": "postgresql", "data": "/srv/db/data"}
    scene.protect(unit=UNIT, share={**UNIT, "unit": "srv.mount"}, database=database)
    vars(scene).update(owner="b", absent="bc")
    assert destroy(scene, this_node=True, dry_run=True) == exits.OK
    assert (SERVICE in scene.out, "srv.mount" in scene.out) == (True, False)


@pytest.mark.parametrize(
    ("remains", "this_node", "may_leave"),
    [
        ("service", False, False),
        ("service", True, False),
        ("handover", True, False),
        ("empty cluster", False, False),
        ("empty cluster", True, True),
        ("interrupted removal", False, True),
    ],
)
def test_host_leaves_without_its_agent_only_if_it_has_nothing_to_return(scene, remains, this_node, may_leave):
    scene.config = Mock(side_effect=Unreachable("the agent is not running"))
    if remains == "service":
        scene.protect(unit=UNIT)
    elif remains == "handover":
        records.save_handover(scene.state_dir, Handover(receipt=RECEIPT))
    elif remains == "interrupted removal":
        (scene.state_dir / "destroyed-partly").mkdir()
    if may_leave:
        assert destroy(scene, this_node=this_node) == exits.OK
    else:
        with pytest.raises(Unreachable):
            destroy(scene, this_node=this_node)
    assert has_left(scene) == may_leave


def test_host_with_a_service_in_a_utf_16_configuration_needs_its_agent_to_leave(scene):
    scene.config = Mock(side_effect=Unreachable("the agent is not running"))
    scene.protect(unit=UNIT)
    scene.config_file.write_text(scene.text, encoding="utf-16")
    with pytest.raises(Unreachable):
        scene.run(command.destroy, this_node=True)
    assert not has_left(scene)


def test_repetition_on_a_host_that_has_left_succeeds_without_an_agent(scene):
    scene.config = Mock(side_effect=Unreachable("the agent is not running"))
    assert scene.run(command.destroy, this_node=False) == exits.OK
    assert "Nothing needs to be changed" in scene.out


def test_services_return_before_the_peers_and_this_host_leave(scene):
    scene.protect_with_data()
    let_peers_leave(scene)
    assert destroy(scene) == exits.OK, scene.err
    assert scene.log[-3:] == [f"systemctl enable {SERVICE}", "delegate b", "delegate c"]
    assert (scene.local_rows, has_left(scene)) == ("current", True)


def test_cluster_with_a_pool_is_not_destroyed(scene):
    scene.overrides = {"pools": ["web"]}
    assert destroy(scene) == exits.REFUSED
    assert "the pool web" in scene.err
    assert (scene.log, has_left(scene)) == ([], False)


def test_no_further_host_leaves_once_a_service_has_been_added(scene):
    scene.after["delegate b"] = {"absent": "b", "text": scene.text + hierarchy("app", unit=UNIT)}
    assert destroy(scene) == exits.REFUSED
    assert "app was added to the cluster in the meantime" in scene.err
    assert (scene.log, has_left(scene)) == (["delegate b"], False)


def test_host_stays_while_the_agent_of_a_peer_keeps_running(scene):
    assert destroy(scene) == exits.TIMED_OUT
    assert "its agent is still running" in scene.err
    assert (scene.log, has_left(scene)) == (["delegate b"], False)


def test_host_stays_if_a_peer_would_refuse_to_leave(scene):
    scene.delegated = HostReport(exit_code=1, output="kage: app.service is running on this standby")
    assert destroy(scene) == exits.REFUSED
    assert (scene.log, has_left(scene)) == ([], False)


@pytest.mark.parametrize("absent", ["", "c"])
def test_arbiter_is_released_only_if_no_absent_node_could_still_use_it(scene, monkeypatch, absent):
    monkeypatch.setattr(destruction, "_release_arbiter", release := Mock())
    scene.text += '[arbiter]\nkind = "dynamodb"\ntable = "kagemusha"\nregion = "ap-northeast-1"\n'
    scene.absent = absent
    let_peers_leave(scene)
    assert destroy(scene) == exits.OK
    assert release.called == (not absent)


@pytest.mark.parametrize("table", ["", '[aws]\nregion = "ap-northeast-1"\n'])
def test_plan_names_the_teardown_for_a_cluster_on_aws(scene, table):
    scene.text += table
    assert destroy(scene, dry_run=True) == exits.OK
    assert ("kage aws teardown shop" in scene.out) == bool(table)


@pytest.mark.parametrize("history", ["unfinished", "retired", "name reused"])
def test_former_standby_disables_the_units_of_a_returned_service_once(scene, history):
    receipt = replace(RECEIPT, node="b", standbys=("a",), units=("former.service",))
    scene.text = records.without_hierarchy(scene.base + hierarchy("app", unit=UNIT), receipt)
    scene.units["former.service"] = {"ActiveState": "inactive"}
    if history == "retired":
        removal.retire(removal.Retire(hierarchy="app", units=[], receipt=receipt.id), scene.state_dir)
    elif history == "name reused":
        scene.text += hierarchy("app", unit=UNIT)
    assert destroy(scene, dry_run=True) == exits.OK
    assert ("former.service" in scene.out) == (history == "unfinished")


def test_agent_is_durably_disabled_before_its_configuration_moves(scene, monkeypatch):
    def run(program, *arguments):
        if program == "sync" and arguments[-1] == str(guard.UNITS) and scene.config_file.exists():
            durable[:] = scene.log
        return scene.run_program(program, *arguments)

    durable = []
    monkeypatch.setattr(system, "run", run)
    monkeypatch.setattr(units, "fits_units", lambda *_: True)
    monkeypatch.setattr(units, "systemctl", lambda *arguments: scene.log.append(" ".join(arguments)))
    monkeypatch.setattr(archive, "UNITS", guard.UNITS)
    scene.config = Mock(side_effect=Unreachable("the agent is not running"))
    assert destroy(scene, this_node=True) == exits.OK, scene.err
    assert has_left(scene)
    assert "disable --now -- kagemusha.service" in durable
