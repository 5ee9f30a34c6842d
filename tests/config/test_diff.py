"""Which changes a running agent takes over, and which it refuses."""

from __future__ import annotations

import pytest

from agent.config.diff import InService, Plan, plan
from agent.config.model import Config
from agent.core.ids import NodeId, Tag
from tests.config.parsing import parsed

NODE = NodeId("db-01")
RESTART = "restart the agent: systemctl restart kagemusha; applications keep running"
ALL_ALIKE = (
    "nodes that differ in it could both have a majority: undo the change, apply it to all nodes "
    "(kage config apply FILE), or take every hierarchy out of service, then restart all agents"
)
WAY_OUT = (
    "undo the change, or stop {0} for it: kage out-of-service {0}, "
    "then kage config apply FILE (or kage config reload on every node)"
)
NOTHING = Plan((), (), (), (), (), (), ())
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


def compared(old: Config, new: Config, *tags: str) -> Plan:
    """What it takes while these run on db-01."""
    running = {
        each.name: InService(NODE, here)
        for each in old.cluster.hierarchies
        if (here := [resource.tag for resource in each.resources if resource.tag in tags])
    }
    return plan(old, new, running)


def test_the_same_file_may_replace_itself() -> None:
    assert compared(parsed(), parsed(), "vip", "server") == NOTHING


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
    assert compared(parsed(), parsed((old, new)), "vip", "server") == NOTHING


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ('"10.0.6.4"', '"10.0.7.4"', "the comm paths changed"),
        ("priority = 2", "priority = 3", "the comm paths changed"),
        ('name = "shop"', 'name = "shop"\nport = 7401', "the comm paths changed"),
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
def test_what_an_agent_takes_up_once_needs_a_restart(old: str, new: str, reason: str) -> None:
    found = compared(parsed(), parsed((old, new)))
    assert f"{reason}; {RESTART}" in found.restarts
    assert found.stops == ()


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("db-02", "db-03", "the nodes changed"),
        ('name = "shop"', 'name = "shop"\nreplaced = ["db-02"]', "cluster.replaced changed"),
        ('name = "shop"', 'name = "shop"\ndead_after = "3s"', "cluster.dead_after changed"),
        ('name = "shop"', 'name = "shop"\ntakeover_margin = "1s"', "cluster.takeover_margin changed"),
        ('name = "shop"', f'name = "shop"\n{STOP}', "cluster.stop_within changed"),
        ('table = "kagemusha"', 'table = "votes"', "[arbiter] changed"),
        ("[comm_path.front]", '[aws]\nregion = "eu-west-1"\n[comm_path.front]', "[arbiter] changed"),
        ('name = "shop"', 'name = "store"', "cluster.name changed"),  # the arbiter's records go by it
        (ARBITER, 'quorum = "none"\n', "cluster.quorum changed"),
    ],
)
def test_what_grants_rest_on_needs_a_restart_of_all(old: str, new: str, reason: str) -> None:
    before, after = parsed(), parsed((old, new))
    assert f"{reason}; {ALL_ALIKE}" in compared(before, after).stops
    assert f"{reason}; {ALL_ALIKE}" in compared(after, before).stops


def test_without_votes_nobody_needs_to_agree() -> None:
    alone = (ARBITER, 'quorum = "none"\n')
    faster = parsed(alone, ('name = "shop"', 'name = "shop"\ndead_after = "1s"'))
    assert compared(parsed(alone), faster).restarts == (f"cluster.dead_after changed; {RESTART}",)


def test_without_an_arbiter_agents_take_up_another_name_one_by_one() -> None:
    alone = (ARBITER, 'quorum = "none"\n')
    renamed = parsed(alone, ('name = "shop"', 'name = "store"'))
    assert compared(parsed(alone), renamed).restarts == (f"cluster.name changed; {RESTART}",)


def refusal(what: str, why: str, hierarchy: str, then: str) -> tuple[str, str]:
    """`then`: what the hierarchy is called afterwards; "": it is gone."""
    start = f", then kage in-service {then}" if then else ""
    return f"{what} is in service on db-01, and {why}", f"{WAY_OUT.format(hierarchy)}{start}"


def test_a_hierarchy_in_service_is_not_dropped() -> None:
    before = parsed(append=WEB)
    why = "the new configuration doesn't have it"
    assert compared(before, parsed(), "mail").refusals == refusal("web", why, "web", "")
    assert compared(before, parsed(), "vip", "server") == NOTHING


def test_a_hierarchy_in_service_under_another_name_is_the_same_one() -> None:
    renamed = parsed(append=WEB.replace("hierarchy.web", "hierarchy.post").replace("mail", "letters"))
    why = "the new configuration calls it post: a hierarchy keeps its name while it runs"
    assert compared(parsed(append=WEB), renamed, "mail").refusals == refusal("web", why, "web", "post")
    assert compared(parsed(append=WEB), renamed, "vip") == NOTHING


def test_a_resource_in_service_under_another_tag_is_the_same_one() -> None:
    renamed = parsed(append=WEB.replace("resource.mail", "resource.letters"))
    why = "the new configuration calls it letters: a resource keeps its tag while it runs"
    assert compared(parsed(append=WEB), renamed, "mail").refusals == refusal("mail", why, "web", "web")
    assert compared(parsed(append=WEB), renamed) == NOTHING


def test_a_resource_in_service_is_not_moved_to_another_hierarchy() -> None:
    before = parsed(append=WEB + OTHER)
    moved = parsed(append=WEB.replace(MAIL, "") + OTHER + MAIL.replace("hierarchy.web", "hierarchy.app"))
    why = "moves from hierarchy web to app"
    assert compared(before, moved, "mail").refusals == refusal("mail", why, "web", "web")
    assert compared(before, moved, "vip", "server") == NOTHING


@pytest.mark.parametrize("stays", ["", ('address = "10.1.0.11/32"', 'address = "10.1.0.12/32"')])
def test_what_a_resource_in_service_touches_does_not_go_to_another_hierarchy(
    stays: str | tuple[str, str],
) -> None:
    address = '[hierarchy.{0}.resource.{0}-ip]\nkit = "address"\naddress = "10.1.0.11/32"\n'
    web, app = address.format("web"), address.format("app")
    before = parsed(append=WEB + web)
    after = parsed(append=WEB + (web.replace(*stays) if stays else "") + app)
    why = "address 10.1.0.11 goes from hierarchy web to app"
    assert compared(before, after, "mail", "web-ip").refusals == refusal("web-ip", why, "web", "web")
    assert compared(before, after, "mail", "vip", "server").refusals == (), "it isn't in service"


def test_its_node_may_run_it_as_long_as_it_does() -> None:
    """Where another node may run it before and after, nobody has to stop it."""
    both, nodes = parsed(append=WEB), 'nodes = ["db-01", "db-02"]'
    first, second = (parsed(append=WEB.replace(nodes, f'nodes = ["{each}"]')) for each in ("db-01", "db-02"))
    why = "db-01 may not run it any more"
    assert compared(both, second, "mail").refusals == (
        f"web is in service on db-01, and {why}",
        "undo the change, or move web first: kage in-service web --node db-02; then make the change again",
    )
    assert compared(first, second, "mail").refusals == refusal("web", why, "web", "web")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('restore = "/start"', 'restore = "/begin"'),
        ('kit = "script"\nrestore = "/start"\nremove = "/stop"', 'kit = "address"\naddress = "10.1.0.11/32"'),
    ],
)
def test_what_touches_something_else_is_taken_out_and_started_anew(old: str, new: str) -> None:
    found = compared(parsed(append=WEB), parsed(append=WEB.replace(old, new)), "mail")
    assert (found.replaced, found.retiring, found.changed) == ((Tag("mail"),),) * 3
    assert found.refusals == ()


def test_what_touches_the_same_in_another_way_goes_on() -> None:
    other = parsed(append=WEB.replace('remove = "/stop"', 'remove = "/halt"'))
    found = compared(parsed(append=WEB), other, "mail")
    assert found.retuned == (Tag("mail"),)
    assert found.retiring == ()


def test_what_changes_on_other_nodes_alone_touches_nothing() -> None:
    other = parsed(append=WEB.replace('remove = "/stop"', 'remove = "/stop"\nnode.db-02.restore = "/begin"'))
    assert compared(parsed(append=WEB), other, "mail") == NOTHING


def test_nothing_stops_for_what_it_rests_on() -> None:
    other = parsed(('restore = "/opt/server/restore"', 'restore = "/opt/server/begin"'))
    why = "it changes, and vip would have to stop for that"
    assert compared(parsed(), other, "vip", "server").refusals == refusal("server", why, "app", "app")
    assert compared(parsed(), other, "server").refusals == ()
    both = parsed(
        ('restore = "/opt/server/restore"', 'restore = "/opt/server/begin"'), ("10.1.0.10", "10.1.0.11")
    )
    found = compared(parsed(), both, "vip", "server")
    assert (found.refusals, found.replaced) == ((), (Tag("server"), Tag("vip")))


def test_the_way_to_delete_what_others_rest_on_is_told() -> None:
    more = MAIL.replace("hierarchy.web", "hierarchy.app")
    below = parsed(('depends_on = ["server"]', 'depends_on = ["server", "mail"]'), append=more)
    refusals = compared(below, parsed(), "vip", "server", "mail").refusals
    assert "vip would have to stop for that" in refusals[0]
    assert "to avoid the stop: keep mail in the file, but remove it from every depends_on" in refusals[1]
    assert compared(below, parsed(append=more), "vip", "server", "mail") == NOTHING
    assert compared(parsed(append=more), parsed(), "vip", "server", "mail").removed == (Tag("mail"),)


def test_another_preset_is_called_that() -> None:
    found = compared(parsed(), parsed(('name = "shop"', 'name = "shop"\npreset = "conservative"')))
    assert found.restarts == ()
    assert found.stops == (f"cluster.preset changed; {ALL_ALIKE}",)


def test_a_resource_that_is_gone_goes_alone() -> None:
    more = MAIL.replace("hierarchy.web", "hierarchy.app")
    assert compared(parsed(append=more), parsed(), "vip", "server", "mail").removed == (Tag("mail"),)
    assert compared(parsed(append=more), parsed(), "vip", "server") == NOTHING, "it never started"


def test_resources_and_nodes_may_be_added() -> None:
    one_node = parsed(append=WEB.replace('nodes = ["db-01", "db-02"]\n# web', 'nodes = ["db-01"]'))
    assert compared(parsed(), parsed(append=WEB), "vip", "server") == NOTHING
    assert compared(one_node, parsed(append=WEB), "mail") == NOTHING
