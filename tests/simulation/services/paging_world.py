"""The ground truth for the simulation of pages: what clients get, and what one more failure would do.

Nothing here reads a status or an event. It uses only the hosts' power, resources and links.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple
from unittest.mock import patch

from agent.notify import notifier
from agent.notify.contract import NotSentError
from agent.notify.message import NoticeMessage
from agent.readiness.checker import Readiness
from recovery_kits.contract import Check, KitError
from tests.support.virtual_cluster import ARBITER, VirtualCluster
from tests.support.virtual_cluster.devices import VirtualKit
from tests.support.virtual_cluster.kernel import current_process

SERVER, VOLUME = "app-db", "app-volume"
_CHECK, _RESTORE, _RECOVER = VirtualKit.quick_check, VirtualKit.restore, VirtualKit.recover
_REMOVE, _RUN_READINESS = VirtualKit.remove, Readiness.run


class Page(NamedTuple):
    """A message that opens an incident, other than a mere repetition."""

    at_s: float  # the time of its delivery
    id: str
    text: str

    @property
    def is_outage(self) -> bool:
        return "/outage/" in self.id


class World:
    """The hosts of the hierarchy `app` and their pager. A scenario injects faults through the attributes."""

    def __init__(self, cluster: VirtualCluster, nodes: str) -> None:
        self.cluster, self.nodes = cluster, nodes
        self.voters = [*nodes, ARBITER] if len(nodes) == 2 else [*nodes]
        self.failed_volumes = set[str]()  # The writes of these hosts continue on a remote replica.
        self.denied = set[str]()  # These hosts can neither check nor start the volume, which needs AWS.
        self.failing_kit_tasks = set[str]()
        self.failing_agent_tasks = set[str]()
        self.in_maintenance = set[str]()
        self.muted = set[str]()  # These hosts cannot reach the pager.
        self.has_been_muted = False
        self.pages: list[Page] = []
        self.open: dict[str, Page] = {}  # by ID
        self.changing = set[tuple[str, str]]()  # the hosts and resources of running starts and stops

    @property
    def server(self) -> str | None:
        """Return the host that serves the clients, or None if they are not served."""
        for name in self.nodes:
            host = self.cluster[name]
            working = {tag for tag in host.running - host.broken if (name, tag) not in self.changing}
            if working >= {SERVER, VOLUME}:
                return name
        return None

    @property
    def senders(self) -> list[str]:
        """Return the hosts that have an agent, and reach the pager."""
        return [name for name in self.nodes if self.cluster[name].is_up and name not in self.muted]

    def find_weakness(self) -> str:
        """Return a single further failure that would stop a served hierarchy for good, or ""."""
        if (server := self.server) is None:
            return ""
        if server in self.failed_volumes - self.denied:
            return "the remote replica"
        if self.in_maintenance:  # An operator has given up the protection on purpose.
            return ""
        alive = {name for name in self.voters if name == ARBITER or self.cluster[name].is_up}
        for lost in self.voters:
            rest = alive - {lost}
            able = (rest - {ARBITER} - self.failing_kit_tasks - self.failing_agent_tasks) | (rest & {server})
            if not any(self._has_majority(name, rest) for name in able):
                return lost
        return ""

    def _has_majority(self, name: str, voters: Collection[str]) -> bool:
        def reaches(voter: str) -> bool:
            if voter == ARBITER and self.cluster.arbiter.is_down:
                return False
            link = self.cluster.network.link
            return voter == name or not (link(name, voter).is_cut or link(voter, name).is_cut)

        return 2 * sum(map(reaches, voters)) > len(self.voters)

    def mute(self, name: str) -> None:
        """Cut a host off from the pager."""
        self.muted.add(name)
        self.has_been_muted = True

    async def warm_up(self) -> None:
        """Do nothing, because the pager needs no connection."""

    async def send(self, message: NoticeMessage) -> None:
        if message.node in self.muted:
            raise NotSentError("no route to the pager")
        id_ = str(message.incident_id)
        self.cluster.log(f"PAGER {id_} {message.incident_state} from {message.node}: {message.text}")
        if message.incident_state == "open":
            self.open[id_] = page = Page(self.cluster.now_s, id_, message.text)
            if all((known.id, known.text) != (id_, page.text) for known in self.pages):
                self.pages.append(page)
        else:
            self.open.pop(id_, None)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Connect the agents to this pager, and give their kits and tasks the faults of this world."""
        devices = _Devices(self)
        self.cluster.failing_tasks.add("readiness")
        with ExitStack() as stack:
            for owner, name, replacement in (
                (notifier, "open_destination", lambda *_, **__: self),
                (VirtualKit, "quick_check", lambda kit: devices.check(kit)),  # noqa: PLW0108
                (VirtualKit, "restore", lambda kit: devices.restore(kit)),  # noqa: PLW0108
                (VirtualKit, "recover", lambda kit: devices.recover(kit)),  # noqa: PLW0108
                (VirtualKit, "remove", lambda kit: devices.change(kit, _REMOVE)),
                (VirtualKit, "stand_by", lambda _: _fail_on(self.failing_kit_tasks)),
                (Readiness, "run", lambda readiness: _run_readiness(readiness, self.failing_agent_tasks)),
            ):
                stack.enter_context(patch.object(owner, name, replacement))
            yield


class _Devices:
    """The actions of the virtual kit, with the faults of a world."""

    def __init__(self, world: World) -> None:
        self._world = world

    async def check(self, kit: VirtualKit) -> Check:
        result = await _CHECK(kit)
        if _is_volume_on(kit, self._world.denied):
            return Check.unknown("AWS denies the call")
        if result == Check.ok() and _is_volume_on(kit, self._world.failed_volumes):
            return Check.failed("the local disk has failed", serves=True)
        return result

    async def restore(self, kit: VirtualKit) -> None:
        host = current_process().host
        if kit.parameters.id in host.running - host.broken:
            return
        if _is_volume_on(kit, self._world.denied):
            raise KitError(VOLUME, "restore", "AWS denies the call")
        if _is_volume_on(kit, self._world.failed_volumes):
            raise KitError(VOLUME, "restore", "the local disk has failed")
        await self.change(kit, _RESTORE)

    async def recover(self, kit: VirtualKit) -> None:
        if _is_volume_on(kit, self._world.failed_volumes):
            raise KitError(VOLUME, "recover", "the local disk has failed")
        await _RECOVER(kit)

    async def change(self, kit: VirtualKit, action: Callable[[VirtualKit], Awaitable[None]]) -> None:
        """Run a start or a stop, during which the resource serves no client."""
        self._world.changing.add(place := (current_process().host.name, kit.parameters.id))
        try:
            await action(kit)
        finally:
            self._world.changing.discard(place)


def _is_volume_on(kit: VirtualKit, hosts: Collection[str]) -> bool:
    return kit.parameters.id == VOLUME and current_process().host.name in hosts


async def _fail_on(hosts: Collection[str]) -> None:
    """Raise an error as soon as the calling agent's host is among `hosts`."""
    while current_process().host.name not in hosts:  # noqa: ASYNC110
        await asyncio.sleep(2)
    raise OSError("the task's fault was injected")


async def _run_readiness(readiness: Readiness, failing_hosts: Collection[str]) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(_RUN_READINESS(readiness))
        group.create_task(_fail_on(failing_hosts))
