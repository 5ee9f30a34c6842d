"""Directed scenarios in which a node misses a change to a hierarchy's resources. See `directed`."""

from dataclasses import replace

from agent.core.ids import Tag
from agent.core.model import Cluster, Resource, Thing
from tests.simulated.violation import ViolationError
from tests.simulation.directed import CANDIDATE, GRANT_MS, OWNER, WITH_EXTENDED_LEASE, Scenario, Schedule

OLD, NEW = Tag("old"), Tag("new")


def _with_volume(tag: Tag) -> Cluster:
    spec = WITH_EXTENDED_LEASE.hierarchies[0]
    volume = Resource(tag=tag, kit="generic", touches=(Thing(tag),))
    hierarchy = replace(spec, resources=(*spec.resources, volume))
    return replace(WITH_EXTENDED_LEASE, hierarchies=(hierarchy,), alone_ms=4 * GRANT_MS)


def _change_and_boot_standby_alone(*, reaches_arbiter: bool) -> Scenario:
    """Replace a volume while the standby is off, then power the owner off and boot the standby."""
    scene = Scenario(cluster=_with_volume(OLD))
    scene.power_off(CANDIDATE)
    scene.run(2 * GRANT_MS)
    if not reaches_arbiter:
        scene.arbiter.unreachable.add(OWNER)
    scene.stop_by_hand(OWNER, OLD)
    scene.machines[OWNER].occupied.discard(OLD)
    scene.reload(_with_volume(NEW), OWNER)
    scene.run(GRANT_MS // 2)
    has_started = NEW in scene.machines[OWNER].working
    scene.power_off(OWNER)
    scene.boot(CANDIDATE)
    scene.run(12 * GRANT_MS)
    if has_started and OLD in scene.machines[CANDIDATE].working:
        raise ViolationError("a resource was started after its replacement had run")
    return scene


def standby_misses_change() -> Scenario:
    """Make the change while the arbiter is reachable."""
    return _change_and_boot_standby_alone(reaches_arbiter=True)


def standby_and_arbiter_miss_change() -> Scenario:
    """Make the change while the owner runs on an extended lease and cannot reach the arbiter."""
    return _change_and_boot_standby_alone(reaches_arbiter=False)


SCHEDULES: dict[str, Schedule] = {
    "missed_version_is_ignored": standby_misses_change,
    "new_version_starts_before_commit": standby_and_arbiter_miss_change,
}
