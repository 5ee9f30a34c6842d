"""Tests of which configuration changes a running agent applies, which need a restart, and which it
rejects.
"""

from ipaddress import ip_address
from pathlib import Path

import pytest

from agent.config.diff import Plan, plan
from agent.config.load import parse
from agent.config.model import Config
from agent.core.ids import NodeId, Tag
from agent.core.locations import InService
from agent.guided.conventions import NewCluster, render_config
from recovery_kits.registry import kits
from tests.config.parsing import parsed

NODE = NodeId("db-01")
RESTART = (
    "restart the agent with `systemctl restart kagemusha` to activate the change. Applications keep running."
)
RESTART_ALL_REMEDY = (
    "nodes with different values could each have a majority (split-brain). Undo the change, or take every "
    "hierarchy out of service and then restart all agents. Except for cluster.quorum and cluster.name, you "
    "can instead try a rolling restart with `kage config apply FILE`."
)
STOP_REMEDY = (
    "Undo the configuration change, or stop {0} with `kage stop {0} --hierarchy`, "
    "then run `kage config apply FILE` (or `kage config reload` on every node)"
)
EMPTY_PLAN = Plan((), (), (), (), (), (), ())
ARBITER = '\n[arbiter]\nkind = "dynamodb"\ntable = "kagemusha"\n'
STOP = 'on_authority_lost = "stop"\nstop_within = "10min"'
FENCING = """
[fencing.level.power]
priority = 1
kind = "ec2"
node.db-01.instance = "i-0123456789abcdef0"
node.db-02.instance = "i-0123456789abcdef1"
"""
MAIL = """
[hierarchy.web.resource.mail]
kit = "script"
restore = "/start"
remove = "/stop"
"""
OTHER = """
[hierarchy.web.resource.other]
kit = "script"
restore = "/other"
remove = "/stop"
"""
WEB = f"""
[hierarchy.web]
nodes = ["db-01", "db-02"]
# web
{MAIL}"""


def plan_change(old: Config, new: Config, *tags: str) -> Plan:
    """Plan the change from `old` to `new` while the resources `tags` are in service on db-01."""
    running = {
        each.name: InService(NODE, here)
        for each in old.cluster.hierarchies
        if (here := [resource.tag for resource in each.resources if resource.tag in tags])
    }
    return plan(old, new, running)


def test_identical_configuration_gives_empty_plan() -> None:
    assert plan_change(parsed(), parsed(), "vip", "server") == EMPTY_PLAN


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('kit = "address"', 'kit = "address"\ncheck_interval = "1s"\nfailover = false'),
        ('kit = "address"', 'kit = "address"\nlimits = { remove = "1s" }'),
        ('depends_on = ["server"]\n', ""),
        ('nodes = ["db-01", "db-02"]', 'nodes = ["db-02", "db-01"]\nswitchback = "automatic"'),
        ('name = "shop"', 'name = "shop"\nstartup_grace = "1s"\nisolation_check = ["10.0.0.1:53"]'),
        (
            'nodes = ["db-01", "db-02"]',
            'nodes = ["db-01", "db-02"]\nconfirm_failover = { within = "5min", default = "no" }',
        ),
    ],
)
def test_policies_change_while_resources_are_in_service(old: str, new: str) -> None:
    assert plan_change(parsed(), parsed((old, new)), "vip", "server") == EMPTY_PLAN


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ('"10.0.6.4"', '"10.0.7.4"', "the comm path configuration changed"),
        ("priority = 2", "priority = 3", "the comm path configuration changed"),
        ('name = "shop"', 'name = "shop"\nport = 7401', "the comm path configuration changed"),
        ("/etc/kagemusha/cluster.key", "/etc/kagemusha/new.key", "cluster.key_file changed"),
        (
            'name = "shop"',
            'name = "shop"\nheartbeat_interval = "100ms"',
            "cluster.heartbeat_interval changed",
        ),
        (
            'name = "shop"',
            'name = "shop"\non_authority_lost = "poweroff"',
            "cluster.on_authority_lost changed",
        ),
        ("[comm_path.front]", "[watchdog]\n[comm_path.front]", "[watchdog] changed"),
        (
            "[comm_path.front]",
            '[self_fence]\ncommand = ["/sbin/reboot"]\n[comm_path.front]',
            "[self_fence] changed",
        ),
        ("[comm_path.front]", f"{FENCING}[comm_path.front]", "[fencing] changed"),
        ("[comm_path.front]", '[aws]\nconnect_timeout = "900ms"\n[comm_path.front]', "[aws] changed"),
    ],
)
def test_settings_read_at_startup_require_agent_restart(old: str, new: str, reason: str) -> None:
    found = plan_change(parsed(), parsed((old, new)))
    assert f"{reason}; {RESTART}" in found.restarts
    assert found.stops == ()


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("db-02", "db-03", "the set of nodes changed"),
        ('name = "shop"', 'name = "shop"\nreplaced = ["db-02"]', "cluster.replaced changed"),
        ('name = "shop"', 'name = "shop"\ndead_after = "3s"', "cluster.dead_after changed"),
        ('name = "shop"', 'name = "shop"\ntakeover_margin = "1s"', "cluster.takeover_margin changed"),
        ('name = "shop"', f'name = "shop"\n{STOP}', "cluster.stop_timeout changed"),
        ('table = "kagemusha"', 'table = "votes"', "[arbiter] changed"),
        ("[comm_path.front]", '[aws]\nregion = "eu-west-1"\n[comm_path.front]', "[arbiter] changed"),
        # The arbiter's records are keyed by the cluster name.
        ('name = "shop"', 'name = "store"', "cluster.name changed"),
        (ARBITER, 'quorum = "none"\n', "cluster.quorum changed"),
    ],
)
def test_settings_that_leases_depend_on_require_restart_of_all_agents(
    old: str, new: str, reason: str
) -> None:
    before, after = parsed(), parsed((old, new))
    assert f"{reason}; {RESTART_ALL_REMEDY}" in plan_change(before, after).stops
    assert f"{reason}; {RESTART_ALL_REMEDY}" in plan_change(after, before).stops


def test_dead_after_change_without_quorum_needs_only_agent_restart() -> None:
    alone = (ARBITER, 'quorum = "none"\n')
    faster = parsed(alone, ('name = "shop"', 'name = "shop"\ndead_after = "1s"'))
    assert plan_change(parsed(alone), faster).restarts == (f"cluster.dead_after changed; {RESTART}",)


def test_cluster_rename_without_arbiter_needs_only_agent_restart() -> None:
    alone = (ARBITER, 'quorum = "none"\n')
    renamed = parsed(alone, ('name = "shop"', 'name = "store"'))
    assert plan_change(parsed(alone), renamed).restarts == (f"cluster.name changed; {RESTART}",)


def refusal(what: str, why: str, hierarchy: str, then: str) -> tuple[str, str]:
    """Return the expected rejection and remedy. `then` is the hierarchy's new name, or "" if it is
    deleted.
    """
    start = f", then run `kage start {then} --hierarchy`" if then else ""
    return (
        f"cannot change {what} while it is in service on db-01: {why}",
        f"{STOP_REMEDY.format(hierarchy)}{start}.",
    )


def test_deleting_hierarchy_in_service_is_rejected() -> None:
    before = parsed(append=WEB)
    why = "the new configuration deletes the hierarchy"
    assert plan_change(before, parsed(), "mail").refusals == refusal("web", why, "web", "")
    assert plan_change(before, parsed(), "vip", "server") == EMPTY_PLAN


def test_renaming_hierarchy_in_service_is_rejected() -> None:
    renamed = parsed(append=WEB.replace("hierarchy.web", "hierarchy.post").replace("mail", "letters"))
    why = "the new configuration renames the hierarchy to post"
    assert plan_change(parsed(append=WEB), renamed, "mail").refusals == refusal("web", why, "web", "post")
    assert plan_change(parsed(append=WEB), renamed, "vip") == EMPTY_PLAN


def test_renaming_resource_in_service_is_rejected() -> None:
    renamed = parsed(append=WEB.replace("resource.mail", "resource.letters"))
    why = "the new configuration renames the resource to letters"
    assert plan_change(parsed(append=WEB), renamed, "mail").refusals == refusal("mail", why, "web", "web")
    assert plan_change(parsed(append=WEB), renamed) == EMPTY_PLAN


def test_moving_resource_in_service_to_other_hierarchy_is_rejected() -> None:
    before = parsed(append=WEB + OTHER)
    moved = parsed(append=WEB.replace(MAIL, "") + OTHER + MAIL.replace("hierarchy.web", "hierarchy.app"))
    why = "the new configuration moves the resource from hierarchy web to app"
    assert plan_change(before, moved, "mail").refusals == refusal("mail", why, "web", "web")
    assert plan_change(before, moved, "vip", "server") == EMPTY_PLAN


@pytest.mark.parametrize("stays", ["", ('address = "10.1.0.11/32"', 'address = "10.1.0.12/32"')])
def test_moving_managed_object_in_service_to_other_hierarchy_is_rejected(
    stays: str | tuple[str, str],
) -> None:
    address = '[hierarchy.{0}.resource.{0}-ip]\nkit = "address"\naddress = "10.1.0.11/32"\n'
    web, app = address.format("web"), address.format("app")
    before = parsed(append=WEB + web)
    after = parsed(append=WEB + (web.replace(*stays) if stays else "") + app)
    why = "the new configuration moves address 10.1.0.11 from hierarchy web to app"
    assert plan_change(before, after, "mail", "web-ip").refusals == refusal("web-ip", why, "web", "web")
    assert plan_change(before, after, "mail", "vip", "server").refusals == (), "it isn't in service"


def test_removing_owner_from_hierarchy_nodes_is_rejected() -> None:
    """The remedy is a switchover, not a stop, if another node may run the hierarchy in both
    configurations.
    """
    both, nodes = parsed(append=WEB), 'nodes = ["db-01", "db-02"]'
    first, second = (parsed(append=WEB.replace(nodes, f'nodes = ["{each}"]')) for each in ("db-01", "db-02"))
    why = "the new configuration does not allow db-01 to run the hierarchy"
    assert plan_change(both, second, "mail").refusals == (
        f"cannot change web while it is in service on db-01: {why}",
        (
            "Undo the configuration change, or first move web with `kage switchover web "
            "--node db-02` and then make the change again."
        ),
    )
    assert plan_change(first, second, "mail").refusals == refusal("web", why, "web", "web")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('restore = "/start"', 'restore = "/begin"'),
        ('kit = "script"\nrestore = "/start"\nremove = "/stop"', 'kit = "address"\naddress = "10.1.0.11/32"'),
    ],
)
def test_resource_is_replaced_when_its_managed_objects_change(old: str, new: str) -> None:
    found = plan_change(parsed(append=WEB), parsed(append=WEB.replace(old, new)), "mail")
    assert (found.replaced, found.retiring, found.changed) == ((Tag("mail"),),) * 3
    assert found.refusals == ()


def test_resource_keeps_running_when_managed_objects_are_unchanged() -> None:
    other = parsed(append=WEB.replace('remove = "/stop"', 'remove = "/halt"'))
    found = plan_change(parsed(append=WEB), other, "mail")
    assert found.retuned == (Tag("mail"),)
    assert found.retiring == ()


def test_parameter_change_for_standby_only_gives_empty_plan() -> None:
    other = parsed(append=WEB.replace('remove = "/stop"', 'remove = "/stop"\nnode.db-02.restore = "/begin"'))
    assert plan_change(parsed(append=WEB), other, "mail") == EMPTY_PLAN


def test_replacing_dependency_of_unchanged_running_resource_is_rejected() -> None:
    other = parsed(('restore = "/opt/server/restore"', 'restore = "/opt/server/begin"'))
    why = (
        "restarting the resource with the new parameters would also stop the resources that depend on it: vip"
    )
    assert plan_change(parsed(), other, "vip", "server").refusals == refusal("server", why, "app", "app")
    assert plan_change(parsed(), other, "server").refusals == ()
    both = parsed(
        ('restore = "/opt/server/restore"', 'restore = "/opt/server/begin"'), ("10.1.0.10", "10.1.0.11")
    )
    found = plan_change(parsed(), both, "vip", "server")
    assert (found.refusals, found.replaced) == ((), (Tag("server"), Tag("vip")))


def test_deleting_dependency_is_rejected_with_two_step_remedy() -> None:
    more = MAIL.replace("hierarchy.web", "hierarchy.app")
    below = parsed(('depends_on = ["server"]', 'depends_on = ["server", "mail"]'), append=more)
    refusals = plan_change(below, parsed(), "vip", "server", "mail").refusals
    assert "would also stop the resources that depend on it: vip" in refusals[0]
    assert "To delete mail without stopping its dependents, first apply a change that only" in refusals[1]
    assert plan_change(below, parsed(append=more), "vip", "server", "mail") == EMPTY_PLAN
    assert plan_change(parsed(append=more), parsed(), "vip", "server", "mail").removed == (Tag("mail"),)


def test_preset_change_is_reported_as_single_reason() -> None:
    found = plan_change(parsed(), parsed(('name = "shop"', 'name = "shop"\npreset = "conservative"')))
    assert found.restarts == ()
    assert found.stops == (f"cluster.preset changed; {RESTART_ALL_REMEDY}",)


def test_deleted_resource_is_removed_without_stopping_others() -> None:
    more = MAIL.replace("hierarchy.web", "hierarchy.app")
    assert plan_change(parsed(append=more), parsed(), "vip", "server", "mail").removed == (Tag("mail"),)
    assert plan_change(parsed(append=more), parsed(), "vip", "server") == EMPTY_PLAN, "it never started"


def test_resources_and_nodes_may_be_added() -> None:
    one_node = parsed(append=WEB.replace('nodes = ["db-01", "db-02"]\n# web', 'nodes = ["db-01"]'))
    assert plan_change(parsed(), parsed(append=WEB), "vip", "server") == EMPTY_PLAN
    assert plan_change(one_node, parsed(append=WEB), "mail") == EMPTY_PLAN


@pytest.mark.parametrize(("device", "priority"), [("auto", 1), ("auto", 3), ("ens5", 1)])
def test_new_preferred_comm_path_is_rejected_if_it_moves_an_address(device: str, priority: int) -> None:
    nodes = {"db-01": ip_address("10.0.3.4"), "db-02": ip_address("10.0.6.4")}
    text = render_config(NewCluster(name="shop", nodes=nodes)).replace("priority = 1", "priority = 2")
    text += '[hierarchy.web]\nnodes = ["db-01", "db-02"]\n'
    text += f'[hierarchy.web.resource.vip]\nkit = "ip"\naddress = "10.1.0.10/32"\ndevice = "{device}"\n'
    path = f'[comm_path.back]\npriority = {priority}\ndb-01 = "10.0.12.4"\ndb-02 = "10.0.13.4"\n'
    old, new = (parse(version, Path("cluster.toml"), kits()) for version in (text, text + path))
    assert bool(plan_change(old, new, "vip").refusals) == ((device, priority) == ("auto", 1))
    assert not plan_change(old, new).refusals
