"""Directed scenarios in which resources are started on a standby by hand. See `directed`."""

from dataclasses import replace

from agent.core.enums import Action
from agent.core.messages import Maintain, Maintenance
from agent.core.policy.strays import find_all
from tests.simulated.script import ScriptedResult
from tests.simulated.violation import ViolationError
from tests.simulation.directed import CANDIDATE, CLUSTER, GRANT_MS, OWNER, SERVICE, Scenario, Schedule
from tests.simulation.stray_faults import StrayChecker
from tests.simulation.user_scripts import as_script

RESOURCE = replace(CLUSTER.hierarchies[0].resources[0], probe_interval_ms=2 * GRANT_MS)
PROBED = replace(CLUSTER, hierarchies=(replace(CLUSTER.hierarchies[0], resources=(RESOURCE,)),))


def _stop_on_owner(scene: Scenario) -> None:
    """Stop the resource on the owner, and from now on forbid its start while it runs on the standby."""
    checker = StrayChecker(scene)
    checker.is_enforced = True
    scene.checkers.append(checker)
    scene.stop_by_hand(OWNER, RESOURCE.tag)


def _expect_one_instance(scene: Scenario) -> Scenario:
    scene.run(2 * GRANT_MS)
    if scene.in_service(SERVICE) != [OWNER] or scene.machines[CANDIDATE].strays:
        raise ViolationError("(s3) the hierarchy does not run on the owner alone")
    return scene


def moved_by_hand_in_maintenance() -> Scenario:
    """Move the resource by hand to a standby whose check is slow, just before maintenance ends."""
    scene = Scenario(cluster=PROBED)
    scene.script.always(CANDIDATE, RESOURCE.tag, Action.CHECK, ScriptedResult(takes_ms=1_000))
    scene.command(OWNER, Maintain(word=Maintenance(hierarchy=SERVICE, until_ms=scene.now + 9 * GRANT_MS)))
    scene.run(GRANT_MS)
    scene.start_by_hand(CANDIDATE, RESOURCE.tag)
    _stop_on_owner(scene)
    scene.command(OWNER, Maintain(word=Maintenance(hierarchy=SERVICE, until_ms=0)))
    return _expect_one_instance(scene)


def owner_fails_beside_known_stray() -> Scenario:
    """Stop the resource on the owner after a standby has reported that it runs there too."""
    scene = Scenario(cluster=PROBED)
    scene.start_by_hand(CANDIDATE, RESOURCE.tag)
    scene.run(4 * GRANT_MS)
    _stop_on_owner(scene)
    return _expect_one_instance(scene)


def owner_reboots_beside_stray() -> Scenario:
    """Reboot the owner, which reaches the other voter at once and a standby with a stray only later."""
    scene = Scenario(cluster=PROBED)
    scene.start_by_hand(CANDIDATE, RESOURCE.tag)
    scene.run(4 * GRANT_MS)
    scene.power_off(OWNER)
    scene.network.partition(OWNER, CANDIDATE)
    scene.boot(OWNER)
    scene.run(GRANT_MS // 2)
    if RESOURCE.tag in scene.machines[OWNER].working:
        raise ViolationError(f"(s1) the owner started a resource that is known to run on {CANDIDATE}")
    scene.network.heal()
    return _expect_one_instance(scene)


def standby_starts_script_at_boot() -> Scenario:
    """Start a script's application with a standby's boot, and reboot the owner once that is reported."""
    hierarchy = replace(CLUSTER.hierarchies[0], resources=(as_script(RESOURCE),))
    scene = Scenario(cluster=replace(CLUSTER, hierarchies=(hierarchy,)))
    scene.power_off(CANDIDATE)
    scene.start_by_hand(CANDIDATE, RESOURCE.tag)
    scene.boot(CANDIDATE)
    scene.run(scene.boot_ms + GRANT_MS)
    if not list(find_all(scene.node(OWNER).context)):
        raise ViolationError(f"(s2) the instance that started at boot on {CANDIDATE} is not reported")
    scene.power_off(OWNER)
    scene.boot(OWNER)
    return _expect_one_instance(scene)


SCHEDULES: dict[str, Schedule] = {
    "owner_does_not_await_sweep": moved_by_hand_in_maintenance,
    "owner_ignores_strays": owner_fails_beside_known_stray,
    "rebooted_owner_awaits_no_peer": owner_reboots_beside_stray,
    "standby_skips_boot_probes": standby_starts_script_at_boot,
    "strays_are_never_stopped": moved_by_hand_in_maintenance,
}
