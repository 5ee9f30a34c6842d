"""Each outage and loss of protection is paged, planned work is not, and nothing served is called down."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from agent.health import service_state
from agent.health.incidents import risks, tracker
from agent.notify import conditions
from agent.server.views import quorum
from tests.simulation.services.paging_oracle import Oracle
from tests.simulation.services.paging_world import SERVER, VOLUME, World
from tests.simulation.services.registry import Patch, mutant, simulation
from tests.support.virtual_cluster import ARBITER, Host, VirtualCluster, cluster_toml, resource_toml

PAGER = '\n[notify.pager]\nkind = "webhook"\nurl = "http://127.0.0.1/"\nnotices = ["incident"]\n'
QUIET_S = 45.0  # longer than the grace period of an unplanned state, and the turns of three nodes
RESOLUTION_S = 720.0  # for the longest backoff of a delivery, and then the settling of a flapping service


class Story:
    """The operations of one run. Each method is a fault, a repair or planned work."""

    def __init__(self, world: World, oracle: Oracle) -> None:
        self.world, self.oracle = world, oracle
        self.cluster, self._random = world.cluster, world.cluster.random
        self._last_owner = "a"

    @property
    def owner(self) -> Host:
        """Return the host that serves the clients, or that did so most recently."""
        self._last_owner = self.world.server or self._last_owner
        return self.cluster[self._last_owner]

    @property
    def standbys(self) -> list[Host]:
        return [self.cluster[name] for name in self.world.nodes if name != self.owner.name]

    def _choose_standby(self) -> Host:
        return self._random.choice(self.standbys)

    def _choose_host(self) -> Host:
        return self.cluster[self._random.choice(self.world.nodes)]

    async def play(self, *steps: Step) -> None:
        """Run each step, and then wait until the pager has got whatever it is owed."""
        for step in steps:
            self.cluster.log(f"STEP {step.__name__}")
            await step(self)
            await asyncio.sleep(self._random.choice((3, 25, 25, 40)))
            if self._random.random() < 0.8 or step is steps[-1]:
                await self.wait_for_pages()

    async def wait_for_pages(self) -> None:
        await self.cluster.until(lambda: not (self.oracle.is_waiting and self.world.senders), 600)

    # Faults

    async def cut_owners_power(self) -> None:
        self.owner.power_off()

    async def cut_standbys_power(self) -> None:
        self._choose_standby().power_off()

    async def cut_all_power(self) -> None:
        for name in self.world.nodes:
            self.cluster[name].power_off()
        await asyncio.sleep(10)
        for name in self._random.sample(self.world.nodes, self._random.randint(1, len(self.world.nodes))):
            self.cluster[name].boot()

    async def kill_agent(self) -> None:
        self._choose_host().kill_agent()

    async def crash_application(self) -> None:
        self.owner.stop_resource(SERVER)

    async def crash_application_repeatedly(self) -> None:
        for _ in range(3):
            await self.crash_application()
            await asyncio.sleep(25)

    async def break_application(self) -> None:
        self.owner.broken.add(SERVER)

    async def break_application_everywhere(self) -> None:
        for host in self.cluster.hosts.values():
            host.broken.add(SERVER)

    async def fail_volume(self) -> None:
        self.world.failed_volumes.add(self.owner.name)

    async def fail_volume_beside_ineligible_standbys(self) -> None:
        standbys = self.standbys
        self.world.in_maintenance.update(host.name for host in standbys)
        for host in standbys:
            await host.kage("maintenance", "on", host.name)
        await self.fail_volume()
        await asyncio.sleep(25)
        await self.wait_for_pages()

    async def deny_owner(self) -> None:
        """Let AWS deny the owner's calls, except those to the pager."""
        self.cluster.network.cut(self.owner.name, ARBITER)
        self.world.denied.add(self.owner.name)

    async def deny_and_mute_owner(self) -> None:
        await self.deny_owner()
        self.world.mute(self.owner.name)

    async def deny_standby(self) -> None:
        self.cluster.network.cut(self._choose_standby().name, ARBITER)

    async def stop_arbiter(self) -> None:
        self.cluster.arbiter.is_down = True

    async def cut_link(self) -> None:
        source, target = self._random.sample(self.world.nodes, 2)
        self.cluster.network.cut(source, target, one_way=self._random.random() < 0.3)

    async def isolate_host(self) -> None:
        host = self._choose_host()
        self.cluster.network.isolate(host.name)
        if self._random.random() < 0.5:
            self.world.mute(host.name)

    async def fail_kit_tasks(self) -> None:
        self.world.failing_kit_tasks.update(host.name for host in self.standbys)

    async def fail_agent_tasks(self) -> None:
        self.world.failing_agent_tasks.update(host.name for host in self.standbys)

    async def repair(self) -> None:
        """End every fault."""
        world = self.world
        self.cluster.network.heal()
        self.cluster.arbiter.is_down = False
        for hosts in (world.failed_volumes, world.failing_kit_tasks, world.failing_agent_tasks, world.muted):
            hosts.clear()
        world.denied.clear()
        for name in world.nodes:
            self.cluster[name].broken.clear()
            self.cluster[name].boot()
        await self.cluster.until(lambda: len(world.senders) == len(world.nodes))
        await asyncio.sleep(15)
        for name in world.nodes:
            await self.cluster[name].kage("maintenance", "off", name)
            await self.cluster[name].kage("recover", SERVER)
        world.in_maintenance.clear()

    # Planned work and harmless events

    async def switch_over(self) -> None:
        assert (await self.owner.kage("switchover", "app")).code == 0

    async def reboot(self) -> None:
        await self._choose_host().reboot(down_s=self._random.choice((5, 60)))

    async def upgrade(self) -> None:
        for name in self.world.nodes:
            await self.cluster[name].restart_agent()
            await self.cluster.settle()

    async def stop_and_start(self) -> None:
        assert (await self._choose_host().kage("stop", "app")).code == 0
        await asyncio.sleep(QUIET_S)
        assert (await self._choose_host().kage("start", "app")).code == 0

    async def stop_application_in_maintenance(self) -> None:
        owner = self.owner
        assert (await owner.kage("maintenance", "on", "app")).code == 0
        owner.stop_resource(SERVER)
        await asyncio.sleep(QUIET_S)
        owner.start_resource(SERVER)
        await asyncio.sleep(10)
        assert (await owner.kage("maintenance", "off", "app")).code == 0

    async def deny_briefly(self) -> None:
        self.cluster.network.cut(self._choose_host().name, ARBITER)
        await asyncio.sleep(15)
        self.cluster.network.heal()

    async def fail_tasks_briefly(self) -> None:
        await self.fail_kit_tasks()
        await self.fail_agent_tasks()
        await asyncio.sleep(20)
        self.world.failing_kit_tasks.clear()
        self.world.failing_agent_tasks.clear()

    async def stay_silent(self, step: Step) -> None:
        """Run planned work or a harmless event in a healthy cluster, and require that nothing is paged."""
        self.cluster.log(f"STEP {step.__name__}")
        self.oracle.is_planned = True
        await step(self)
        await self.cluster.settle()
        self.oracle.is_planned = False
        await asyncio.sleep(QUIET_S)
        assert not self.world.pages, f"{step.__name__} was paged: {self.world.pages}"

    async def finish(self) -> None:
        """End every fault, and require that the service returns and that each incident is resolved."""
        self.cluster.log("STEP finish")
        await self.repair()
        await self.cluster.until(lambda: self.world.server, RESOLUTION_S, what="the service to return")
        await self.wait_for_pages()
        await self.cluster.until(lambda: not self.world.open, RESOLUTION_S, what="the incidents to end")
        await self.oracle.check_report(self.owner.name)


Step = Callable[[Story], Awaitable[None]]
SILENT: tuple[Step, ...] = (
    Story.switch_over,
    Story.reboot,
    Story.upgrade,
    Story.stop_and_start,
    Story.stop_application_in_maintenance,
    Story.deny_briefly,
    Story.fail_tasks_briefly,
)
FAULTS: tuple[Step, ...] = (
    Story.cut_owners_power,
    Story.cut_standbys_power,
    Story.cut_all_power,
    Story.kill_agent,
    Story.crash_application,
    Story.crash_application_repeatedly,
    Story.break_application,
    Story.break_application_everywhere,
    Story.fail_volume,
    Story.fail_volume_beside_ineligible_standbys,
    Story.cut_link,
    Story.isolate_host,
    Story.fail_kit_tasks,
    Story.fail_agent_tasks,
    Story.repair,
)
ARBITER_FAULTS: tuple[Step, ...] = (
    Story.deny_owner,
    Story.deny_and_mute_owner,
    Story.deny_standby,
    Story.stop_arbiter,
)


@asynccontextmanager
async def begin_story(cluster: VirtualCluster, nodes: str) -> AsyncIterator[Story]:
    """Start a cluster whose server depends on a volume, and let the oracle watch it."""
    world = World(cluster, nodes)
    checked = 'check_interval = "3s"\n'
    text = cluster_toml(nodes, start="1s", stop="1s") + f'{checked}depends_on = ["{VOLUME}"]\n'
    with world.installed():
        await cluster.start(text + resource_toml("app", VOLUME, more=checked) + PAGER)
        await asyncio.sleep(5)
        oracle = Oracle(world)
        watching = asyncio.create_task(oracle.run())
        try:
            yield Story(world, oracle)
        finally:
            if watching.done():
                watching.result()
            watching.cancel()


@simulation(seeds=10)
async def paging(cluster: VirtualCluster) -> None:
    """Do some planned work, inject two to four faults that add up, and then repair everything."""
    random = cluster.random
    nodes = random.choice(("ab", "ab", "abc"))
    faults = [*FAULTS, *ARBITER_FAULTS] if nodes == "ab" else FAULTS
    silent, steps = random.choice(SILENT), random.choices(faults, k=random.randint(2, 4))
    for host in cluster.hosts.values():
        host.reboot_after_fence_s = random.choice((20, 20, None))
    async with begin_story(cluster, nodes) as story:
        if random.random() < 0.5:
            await story.stay_silent(silent)
        await story.play(*steps)
        await story.finish()


@mutant(paging, "would stop app", first_seed=77)
def owners_arbiter_is_ignored() -> list[Patch]:
    """Page only the standbys' access to the arbiter."""
    return [(risks, "lacks_arbiter", lambda _status, _node: False)]


@mutant(paging, "would stop app", first_seed=4)
def failing_task_is_only_logged() -> list[Patch]:
    """Open no incident for a task that keeps failing."""
    return [(risks, "find_endangering_task", lambda _view: "")]


@mutant(paging, "was paged", first_seed=110)
def brief_task_failure_is_paged() -> list[Patch]:
    """Open an incident as soon as a task has failed a few times."""
    return [(conditions, "PERSISTENT_MS", 0)]


@mutant(paging, "the remote replica", first_seed=1)
def failed_volume_is_not_paged() -> list[Patch]:
    """Treat a volume that has failed, but still serves, as healthy."""
    return [(risks, "list_impaired", lambda _hierarchy: [])]


@mutant(paging, "new outage", first_seed=81)
def open_incident_hides_lasting_outage() -> list[Patch]:
    """Let an open outage explain each later one of its kind."""
    return [(tracker, "RELAPSE_S", math.inf)]


@mutant(paging, "calls a served hierarchy down", first_seed=1)
def failed_volume_is_down() -> list[Patch]:
    """Count every failed resource as an interruption."""
    return [(service_state, "list_impaired", lambda _hierarchy: [])]


@mutant(paging, "calls a served hierarchy down", first_seed=99)
def unseen_service_is_down() -> list[Patch]:
    """Conclude that no node runs a hierarchy if no reachable node does."""
    return [(quorum, "_may_be_elsewhere", lambda _node, _name, _at: False)]
