"""A harness that drives the core of a single node, for tests of how the node handles its own resources."""

from dataclasses import replace

from agent.core.effects import (
    CancelAction,
    DurableState,
    Effect,
    FenceMyself,
    Notice,
    Notify,
    Persist,
    StartAction,
)
from agent.core.enums import Action, Fault, Outcome
from agent.core.events import (
    ActionFinished,
    AddressChecked,
    CommandGiven,
    Event,
    HeartbeatHeard,
    Persisted,
    ReportHeard,
    Tick,
)
from agent.core.ids import ActionId, HierarchyId, Instant, NodeId, PathId, RequestId, Tag
from agent.core.messages import Command, Report
from agent.core.model import Cluster, CommPath, Hierarchy, Resource
from agent.core.node import Node
from agent.i18n import texts
from tests.support.messages import find

ME, PEER, ETH0 = NodeId("a"), NodeId("b"), PathId("eth0")
DB = HierarchyId("db")
DISK, APP, ADDRESS = Tag("disk"), Tag("app"), Tag("address")
SPEC = Hierarchy(
    name=DB,
    nodes=(ME, PEER),
    resources=(
        Resource(tag=DISK, kit="k"),
        Resource(tag=APP, kit="k", depends_on=(DISK,)),
        Resource(tag=ADDRESS, kit="k", depends_on=(DISK,)),
    ),
)
CLUSTER = Cluster(
    name="one",
    nodes=(ME, PEER),
    paths=(CommPath(name=ETH0, priority=1),),
    hierarchies=(SPEC,),
    startup_grace_ms=1_000,
)


def with_resources(*resources: Resource) -> Cluster:
    """Return the test cluster with these resources in its only hierarchy."""
    return replace(CLUSTER, hierarchies=(replace(SPEC, resources=resources),))


class Host:
    """The core of node `a`, with fake kits and a disk that respond immediately.

    Its peer `b` is silent until `receive_peer_report` is called, and sends heartbeats from then on. `failing`
    makes actions fail, `done` lists the successful actions other than checks, `runs` holds the running
    resources, and `self_fence_reasons` has an entry for each self-fence order of the current agent.
    """

    def __init__(
        self,
        cluster: Cluster = CLUSTER,
        *,
        machine: str = "",
        disk: DurableState | None = None,
        starts: bool = True,
    ) -> None:
        self.cluster, self.machine, self.now = cluster, machine, 0
        self.done, self.runs = list[tuple[Action, Tag]](), set[Tag]()
        self.failing = dict[tuple[Action, Tag], Fault]()
        self.starts_at_boot = set[Tag]()  # The resources that the operating system starts at boot.
        self.check_durations_ms = dict[Tag, int]()
        self._running_checks = dict[
            ActionId, tuple[int, Tag]
        ]()  # The end time and resource of each slow check.
        self.notices, self.self_fence_reasons = list[Notice](), list[str]()
        self.disk = disk or DurableState()
        # The number of the current boot, and of the boot in which the agent last wrote to disk.
        self.boot = self.last_write_boot = 0
        self.peer_report: Report | None = None
        if starts:
            self.start_agent(same_boot=False)

    def start_agent(self, *, same_boot: bool, addressed: bool = True) -> None:
        """Start a new agent from the state on disk, and run it for 2 s.

        Unless `same_boot` is set, the host reboots first, after which only `starts_at_boot` is running.
        """
        self.now += 1_000
        if not same_boot:
            self.boot += 1
            self.runs = set(self.starts_at_boot)
        at, written_now = Instant(self.now), self.last_write_boot == self.boot
        self.node = Node.starting(
            ME, self.cluster, self.disk, at, same_boot=written_now, machine=self.machine
        )
        self.self_fence_reasons.clear()
        self.handle_event(AddressChecked(at, addressed))
        self.advance_time(2_000)

    def advance_time(self, ms: int) -> None:
        for _ in range(ms // 200):
            self.now += 200
            if self.peer_report is not None:
                at = Instant(self.now)
                self.handle_event(HeartbeatHeard(at, PEER, ETH0, 1, at, self.peer_report.revision))
            for action, (until, tag) in list(self._running_checks.items()):
                if until <= self.now and self._running_checks.pop(action, None):
                    self.handle_event(self._run_action(action, Action.CHECK, tag))
            self.handle_event(Tick(Instant(self.now)))

    def receive_peer_report(self, report: Report) -> None:
        at, self.peer_report = Instant(self.now), report
        self.handle_event(HeartbeatHeard(at, PEER, ETH0, 1, at, report.revision))
        self.handle_event(ReportHeard(at, PEER, 1, report))

    def send_command(self, command: Command) -> None:
        self.handle_event(CommandGiven(Instant(self.now), RequestId(f"{self.now}"), command))

    def handle_event(self, event: Event) -> None:
        self._execute_effects(self.node.step(event))

    def with_message(self, id_: str, **values: object) -> list[Notice]:
        """Return the notices that contain this message with these values."""
        found = ((notice, find(notice, id_)) for notice in self.notices)
        return [
            notice
            for notice, found_values in found
            if found_values is not None and values.items() <= found_values.items()
        ]

    def notices_containing(self, text: str) -> list[Notice]:
        return [notice for notice in self.notices if text in notice.text]

    def _execute_effects(self, effects: list[Effect]) -> None:
        at = Instant(self.now)
        for effect in effects:
            match effect:
                case Persist(serial, durable):
                    self.disk, self.last_write_boot = durable, self.boot
                    self.handle_event(Persisted(at, serial))
                case FenceMyself(reason):
                    self.self_fence_reasons.append(reason)
                case Notify(notice):
                    self.notices.append(
                        replace(notice, text=texts().render_event(notice.phrase, notice.text))
                    )
                case CancelAction(id=action) if action in self._running_checks:
                    del self._running_checks[action]
                    self.handle_event(ActionFinished(at, action, Outcome.CANCELLED))
                case StartAction(id=action, tag=tag, action=Action.CHECK) if tag in self.check_durations_ms:
                    self._running_checks[action] = self.now + self.check_durations_ms[tag], tag
                case StartAction(id=action, tag=tag, action=kind):
                    self.handle_event(self._run_action(action, kind, tag))

    def _run_action(self, action: ActionId, kind: Action, tag: Tag) -> ActionFinished:
        at = Instant(self.now)
        if (fault := self.failing.get((kind, tag))) is not None:
            return ActionFinished(at, action, Outcome.FAILED, "scripted", fault)
        if kind is Action.CHECK:
            return ActionFinished(at, action, Outcome.OK if tag in self.runs else Outcome.FAILED)
        self.done.append((kind, tag))
        (self.runs.discard if kind in (Action.REMOVE, Action.FORCE_REMOVE) else self.runs.add)(tag)
        return ActionFinished(at, action, Outcome.OK)
