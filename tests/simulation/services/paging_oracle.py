"""Compares the pages and the reports with the ground truth, using the delays of notifications.md."""

import asyncio
import json
from dataclasses import dataclass

from agent.health.verdict import hierarchy_health
from tests.simulation.services.paging_world import World
from tests.support.virtual_cluster.system import EPOCH_S

SAMPLE_S = 0.25
DETECTION_S = 10.0  # for `dead_after`, a check's interval or the arbiter's timeout, and a page's own wait
TURNS_S = 10.0
OUTAGE_S = DETECTION_S + 30 + TURNS_S
RELAPSE_S = DETECTION_S + 60 + TURNS_S
WEAKNESS_S = DETECTION_S + 30 + 30 + TURNS_S  # A change without an event is noticed up to 30 s later.
FAILING_TASK_S = 125 + TURNS_S
FAILING_DESTINATION_S = 130.0  # A peer repeats a page when the sender reports its destination as failing.
RECOVERED_S = 20.0  # The agents have seen a recovery that has lasted this long.


@dataclass
class _Duty:
    """A period for which the pager must get an incident."""

    since_s: float
    waited_s: float = 0.0  # the time for which a node has been able to send without interruption
    extra_s: float = 0.0
    is_relapse: bool = False
    is_met: bool = False


class Oracle:
    """Samples the world, and fails the simulation if a page is missing or a claim is false."""

    def __init__(self, world: World) -> None:
        self._world, self._cluster = world, world.cluster
        self.is_planned = False  # The scenario sets this while planned work may interrupt the service.
        self.unserved: list[float] = []  # the times of the samples at which the clients were not served
        self._outage: _Duty | None = None
        self._weakness: _Duty | None = None
        self._senders: list[str] = []
        self._checked_pages = 0
        self._began_s = self._cluster.now_s

    @property
    def is_waiting(self) -> bool:
        """Return whether the pager is still owed an incident."""
        return any(duty is not None and not duty.is_met for duty in (self._outage, self._weakness))

    @property
    def _served_s(self) -> float:
        return self._cluster.now_s - (self.unserved[-1] if self.unserved else self._began_s)

    async def run(self) -> None:
        """Check the properties until cancelled."""
        for sample in range(1 << 62):
            self._check_outage()
            self._check_weakness()
            self._check_pages()
            if sample % 12 == 0:
                self._check_statuses()
            self._senders = self._world.senders
            await asyncio.sleep(SAMPLE_S)

    def _is_overdue(self, duty: _Duty, delay_s: float) -> bool:
        world = self._world
        is_steady = bool(world.senders) and world.senders == self._senders
        duty.waited_s = duty.waited_s + SAMPLE_S if is_steady else 0.0
        if world.muted:
            duty.extra_s = FAILING_DESTINATION_S
        return not duty.is_met and duty.waited_s > delay_s + duty.extra_s

    def _check_outage(self) -> None:
        world, now_s = self._world, self._cluster.now_s
        has_open = any(page.is_outage for page in world.open.values())
        if world.server is None:
            if not self.is_planned and (self._outage is None or self._served_s > RECOVERED_S):
                is_owed = self._outage is not None and not self._outage.is_met
                if not is_owed:
                    self._outage = _Duty(now_s, is_relapse=has_open and self._served_s > RECOVERED_S)
            self.unserved.append(now_s)
        if (duty := self._outage) is None:
            return
        is_paged = any(page.is_outage and page.at_s >= duty.since_s for page in world.pages)
        # Both sides of a partition use one ID, and may also use the same words.
        is_paged |= any(
            "may be down" in page.text and page.at_s >= duty.since_s for page in world.open.values()
        )
        # An open incident covers a brief relapse, but not a lasting one.
        is_covered = has_open and not duty.is_relapse
        duty.is_met |= is_paged or is_covered or (duty.is_relapse and world.server is not None)
        if world.server is None and not has_open and duty.is_met and not self.is_planned:
            self._outage = _Duty(now_s)  # The incident has been resolved, but the clients are not served.
        elif self._is_overdue(duty, RELAPSE_S if duty.is_relapse else OUTAGE_S):
            what = "new outage beside an open incident" if duty.is_relapse else "outage"
            self._cluster.fail(f"the {what} at {duty.since_s:.0f} s was not paged")
        elif duty.is_met and self._served_s > RECOVERED_S:
            self._outage = None

    def _check_weakness(self) -> None:
        world = self._world
        weakness = "" if self.is_planned else world.find_weakness()
        # A node that is cut off from the owner can report only that the service may be down.
        is_open = any(
            not page.is_outage or (world.muted and "may be down" in page.text) for page in world.open.values()
        )
        if not weakness or is_open:
            self._weakness = None
            return
        duty = self._weakness = self._weakness or _Duty(self._cluster.now_s)
        has_failing_task = world.failing_kit_tasks or world.failing_agent_tasks
        if self._is_overdue(duty, FAILING_TASK_S if has_failing_task else WEAKNESS_S):
            self._cluster.fail(
                f"since {duty.since_s:.0f} s, the loss of {weakness} would stop app, which was not paged"
            )

    def _check_pages(self) -> None:
        pages = self._world.pages[self._checked_pages :]
        self._checked_pages += len(pages)
        for page in pages:
            # A page that could not be delivered at once may describe an outage of any age.
            is_true = self.unserved and (self._served_s < OUTAGE_S or self._world.has_been_muted)
            if "app is down" in page.text and not is_true:
                self._cluster.fail(f"a page calls a served hierarchy down: {page.text}")

    def _check_statuses(self) -> None:
        """Check the health state, which `kage status`, the console and the metrics show."""
        if self.unserved and self._served_s < RECOVERED_S:
            return
        for name in self._world.nodes:
            if self._cluster[name].is_up:
                status = self._cluster[name].status()
                view = status.hierarchies[0]
                assert view.verdict is not None
                if "down" in (hierarchy_health(status, view), view.verdict.tone):
                    self._cluster.fail(f"the status on {name} calls a served hierarchy down: {view.verdict}")

    async def _list_reported_outages(self, node: str) -> list[tuple[float, float]]:
        """Return the start and the length of each outage in a node's availability report."""
        result = await self._cluster[node].kage("report", "--month", "2027-01", "--json")
        origin_s = EPOCH_S + self._cluster.clock.now_s - self._cluster.now_s
        spans = json.loads(result.stdout)["hierarchies"][0]["spans"]
        return [
            (span["since_time"] - origin_s, span["length_s"]) for span in spans if span["kind"] == "failure"
        ]

    async def measure_reported_outages_s(self, node: str) -> float:
        """Return the total length of the outages in a node's availability report."""
        return sum(length_s for _, length_s in await self._list_reported_outages(node))

    async def check_report(self, node: str) -> None:
        """Check that the clients were not served during the outages in a node's availability report."""
        for since_s, length_s in await self._list_reported_outages(node):
            unserved_s = SAMPLE_S * sum(since_s <= at_s <= since_s + length_s for at_s in self.unserved)
            assert length_s - unserved_s < RECOVERED_S, (
                f"the report calls a served hierarchy down for {length_s:.0f} s from {since_s:.0f} s"
            )
