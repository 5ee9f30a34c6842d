"""The simulated counterparts of the arbiter's store, the guardian, the journal and a recovery kit."""

import asyncio
from dataclasses import dataclass
from itertools import count
from typing import Any

from agent.arbiters.contract import Version
from agent.arbiters.store import VersionMismatchError
from agent.aws.errors import AwsError
from agent.core.ids import FOREVER, Instant
from recovery_kits.contract import Check, Kit, KitError, Thing
from tests.support.virtual_cluster.kernel import Process, current_process
from tests.support.virtual_cluster.network import ARBITER


class ArbiterService:
    """The documents of all arbiters, by location and name, and the service's timing."""

    def __init__(self) -> None:
        self.documents: dict[tuple[str, str], tuple[bytes, Version]] = {}
        self.is_down = False
        self.latency_s = (0.002, 0.006)  # in each direction
        self.load_s = (0.1, 0.3)  # the time that a new agent needs to load the AWS client
        self.versions = count(1)


class ArbiterStore:
    """One agent's `DocumentStore` client. A request or a response on a cut link is lost."""

    def __init__(self, process: Process, location: str) -> None:
        self._process, self._location, self._cluster = process, location, process.host.cluster
        self._service = self._cluster.arbiter

    async def get(self, name: str) -> tuple[bytes, Version] | None:
        await self._travel(self._process.host.name, ARBITER)
        document = self._service.documents.get((self._location, name))
        await self._travel(ARBITER, self._process.host.name)
        return document

    async def put(self, name: str, content: bytes, expected: Version | None) -> Version:
        await self._travel(self._process.host.name, ARBITER)
        documents, version = self._service.documents, Version(f"{next(self._service.versions):032x}")
        matches = documents.get((self._location, name), (b"", None))[1] == expected
        if matches:
            documents[self._location, name] = content, version
        await self._travel(ARBITER, self._process.host.name)
        if not matches:
            raise VersionMismatchError
        return version

    def location(self, name: str) -> str:
        return f"{self._location}/{name}"

    def remedy(self, error: AwsError) -> str:
        return f"fix {error.code}"

    async def load(self) -> None:
        await asyncio.sleep(self._cluster.random.uniform(*self._service.load_s))

    def close(self) -> None:
        """Do nothing, because the client has no threads or connections."""

    async def _travel(self, source: str, target: str) -> None:
        random, link = self._cluster.random, self._cluster.network.link(source, target)
        await asyncio.sleep(random.uniform(*self._service.latency_s))
        if link.is_cut or self._service.is_down or not self._process.is_alive or random.random() < link.loss:
            await asyncio.Event().wait()  # The caller's timeout ends the wait.


class GuardianClient:
    """One agent's `GuardianSupervisor`. The deadline belongs to the host, so it outlives the agent."""

    def __init__(self, process: Process) -> None:
        self._process, self.alive = process, False

    @property
    def is_disarmed(self) -> bool:
        return self.alive and self._process.host.guardian_deadline is None

    async def start(self) -> str:
        self.alive = True
        return "a virtual guardian"

    async def wait_for_exit(self) -> None:
        await asyncio.Event().wait()

    def set_deadline(self, deadline: Instant | None) -> None:
        if self._process.is_alive and self.alive:
            self._process.host.set_guardian(None if deadline is None or deadline >= FOREVER else deadline)

    async def close(self, *, disarm: bool) -> None:
        if disarm:
            self.set_deadline(None)
        self.alive = False


class NoJournal:
    """A `Journal` that records nothing, because a seed already reproduces its run."""

    def __init__(self, *_: object) -> None:
        self.before_step = self.after_step = self.close = lambda *_: None


@dataclass(frozen=True, kw_only=True)
class VirtualParameters:
    """The parameters of a virtual resource. `id` identifies the application across tags and versions."""

    id: str
    start_ms: int = 100
    stop_ms: int = 100
    is_instance: bool = False  # An instance of a pool may run on several hosts.
    note: str = ""  # Changing this value changes the resource without changing its identity.


class VirtualKit(Kit[VirtualParameters]):
    """A resource that counts as running on its host from the start of `restore` to the end of `remove`."""

    separates_output = True
    kind, summary, Parameters = "virtual", "a resource of the virtual cluster", VirtualParameters

    @classmethod
    def touches(cls, parameters: VirtualParameters) -> tuple[Thing]:
        return (Thing(f"application {parameters.id}", local=parameters.is_instance),)

    async def restore(self) -> None:
        host = await _live_host()
        if self.parameters.id in host.broken:
            raise KitError(self.parameters.id, "restore", f"{self.parameters.id} is broken on {host.name}")
        host.start_resource(self.parameters.id, is_exclusive=not self.parameters.is_instance)
        await asyncio.sleep(self.parameters.start_ms / 1_000)

    async def remove(self) -> None:
        if self.parameters.id in (await _live_host()).running:
            await asyncio.sleep(self.parameters.stop_ms / 1_000)
            await self._stop("")

    async def force_remove(self) -> None:
        await self._stop("force_remove")

    async def _stop(self, forced_by: str) -> None:
        host = await _live_host()
        if self.parameters.id in host.unstoppable & host.running:
            raise KitError(self.parameters.id, "remove", f"{self.parameters.id} cannot be stopped")
        host.stop_resource(self.parameters.id, forced_by=forced_by)

    async def quick_check(self) -> Check:
        host = await _live_host()
        is_well = self.parameters.id in host.running and self.parameters.id not in host.broken
        return Check.ok() if is_well else Check.failed(f"{self.parameters.id} is not running")


async def _live_host() -> Any:
    """Return the host of the calling agent after a millisecond, or never if that agent has been killed."""
    await asyncio.sleep(0.001)
    process = current_process()
    if not process.is_alive:
        raise asyncio.CancelledError
    return process.host
