"""Waits for a state of the demo's cluster, and collects the evidence of a step that fails."""

import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

import msgspec

from agent.api.errors import ApiError
from agent.api.reports import EventView
from agent.api.reports.status import HierarchyView
from agent.core.model import Hierarchy
from agent.decoding import decode_json
from agent.health.verdict import verdict_sentence
from agent.mock.demo import services, stand_ins
from agent.mock.demo.cluster import POLL_INTERVAL_S, MockCluster
from agent.mock.demo.logs import read_log_tails
from agent.mock.demo.report import RouteTarget

IDLE_TIMEOUT_S = 20.0  # The time without a running action that a wait allows, on top of failure detection.
_MAX_WAIT_S = 3_600.0
_MAX_EVENTS = 500
_MAX_ALARMS = 8
_ACTIONS = frozenset({"restore", "remove", "force-remove", "recover"})
# Only the monitor of the account makes this call, and the output of `kage iam-policy` does not allow it.
_OPTIONAL_CALL = "ec2:DescribeSecurityGroups"


class StepFailedError(Exception):
    """The cluster has not done what a step expects. `details` are further lines of the report."""

    def __init__(self, problem: str, *details: str) -> None:
        super().__init__(problem)
        self.details = details


class _Notification(msgspec.Struct):
    node: str
    text: str


class Observer:
    """The latest status of every agent, and their events since the beginning of the step."""

    def __init__(self, cluster: MockCluster) -> None:
        self._cluster = cluster
        self.views: dict[str, dict[str, HierarchyView]] = {}  # By reporting node, and by hierarchy.
        self.victim: str | None = None  # The node that is cut off, whose failures are expected.
        self._events: list[EventView] = []
        self._last_event = dict.fromkeys(cluster.nodes, 0)
        self._self_fences = dict.fromkeys(cluster.nodes, 0)
        self._offsets: dict[Path, int] = {}

    def begin_step(self) -> None:
        """Forget the events of the previous step."""
        self._events.clear()

    def poll(self) -> None:
        """Update the views. Raise StepFailedError if an action has failed or a node has self-fenced."""
        self._cluster.tend()
        self.views = {}
        events = list[EventView]()
        for name, node in self._cluster.nodes.items():
            if node.is_powered:
                with suppress(ApiError):
                    self.views[name] = {view.name: view for view in node.api.status().hierarchies}
                    if new := node.api.events(_MAX_EVENTS, self._last_event[name]):
                        self._last_event[name] = new[-1].id
                        events += new
        self._events += events
        for event in events:
            if (
                event.action in _ACTIONS
                and event.outcome in {"failed", "timed-out"}
                and event.node != self.victim
            ):
                raise StepFailedError(f"{event.node}: {event.text}")
        for name, node in self._cluster.nodes.items():
            has_fenced = node.self_fences > self._self_fences[name]
            if has_fenced and name in self.views:  # Its events, which may give the cause, have been read.
                self._self_fences[name] = node.self_fences
                if name != self.victim:
                    raise StepFailedError(f"{name} has self-fenced, which reboots a real node")

    def wait(self, find_obstacle: Callable[[], str]) -> None:
        """Poll until `find_obstacle` returns "". Raise StepFailedError with its text if the cluster idles."""
        cluster = self._cluster.config.cluster
        idle_s = IDLE_TIMEOUT_S + 3 * cluster.heartbeat.dead_after_ms / 1_000
        if self.victim is not None and cluster.arbiter:
            idle_s += cluster.alone_ms / 1_000  # The victim may hold the arbiter's extended lease.
        began = active_at = time.monotonic()
        while True:
            self.poll()
            if not (obstacle := find_obstacle()):
                return
            now = time.monotonic()
            if self._is_active():
                active_at = now
            if now > min(active_at + idle_s, began + _MAX_WAIT_S):
                raise StepFailedError(f"after {now - began:.0f} s, {obstacle}")
            time.sleep(POLL_INTERVAL_S)

    def _is_active(self) -> bool:
        """Return whether an agent is starting, or runs an action that its own timeout limits."""
        is_booting = any(
            node.is_powered and name not in self.views for name, node in self._cluster.nodes.items()
        )
        return is_booting or any(
            resource.nodes[name].action in _ACTIONS
            for name, views in self.views.items()
            for view in views.values()
            for resource in view.resources
            if name in resource.nodes and name != self.victim
        )

    def has_noticed(self, node: str, tag: str) -> bool:
        """Return whether a node has reported a fault of a resource during this step."""
        return any(
            (event.node, event.tag) == (node, tag) and event.severity != "info" for event in self._events
        )

    def find_runners(self, hierarchy: Hierarchy) -> list[str]:
        """Return the nodes that report that they run a hierarchy themselves."""
        views = {name: self.views[name][hierarchy.name] for name in hierarchy.nodes if name in self.views}
        return [name for name, view in views.items() if view.nodes[name].phase == "running"]

    def find_obstacle(self, hierarchy: Hierarchy, avoid: Collection[str | None] = ()) -> str:
        """Return why a hierarchy is not in service on exactly one node outside `avoid`, or "" if it is."""
        runners = self.find_runners(hierarchy)
        if len(runners) > 1 and self.victim in runners:
            raise StepFailedError(
                f"{hierarchy.name} runs on {' and '.join(runners)} at once (split brain)",
                'Give the cluster quorum = "majority" and a third vote, such as an [arbiter].',
            )
        if len(runners) != 1 or runners[0] in avoid:
            return f"{hierarchy.name} is not in service{' on another node' if any(avoid) else ''}"
        (owner,) = runners
        for resource in self.views[owner][hierarchy.name].resources:
            state = resource.nodes[owner]
            if state.state not in {"ISP", "ISU"} or state.action in _ACTIONS:
                return f"{resource.tag} is not in service on {owner}"
        destinations = services.find_routed_networks(self._cluster.config, hierarchy, owner)
        for route in self.read_routes():
            if route.destination in destinations and route.node != owner:
                return f"the route to {route.destination} in {route.table} does not lead to {owner}"
        return ""

    def read_routes(self) -> list[RouteTarget]:
        """Return the routes of the mock account."""
        return [
            RouteTarget(
                table=item.table, destination=item.destination, node=item.node if item.is_active else None
            )
            for item in self._cluster.cloud.routes()
        ]

    def collect_evidence(self) -> list[str]:
        """Return the denied calls, the step's latest alarms, the agents' verdicts and the nodes' logs."""
        denied = [
            f"The IAM policy has denied {denial}."
            for denial in self._cluster.cloud.denied_calls()
            if denial.action != _OPTIONAL_CALL
        ]
        events = sorted((event for event in self._events if event.severity != "info"), key=lambda e: e.time)
        alarms = [f"{event.node}: {event.text}" for event in events[-_MAX_ALARMS:]]
        views = next((views for name, views in self.views.items() if name != self.victim), {})
        verdicts = [
            verdict_sentence(view) for view in views.values() if view.verdict and view.verdict.tone != "ok"
        ]
        logs = [
            f"{name}: {line}"
            for name, node in self._cluster.nodes.items()
            if node.host.on
            for line in read_log_tails(node.host.path("/"))
        ]
        return list(dict.fromkeys([*denied, *alarms, *verdicts, *logs]))

    def read_stand_ins(self) -> list[str]:
        """Return the starts and stops of the stand-ins since the last call."""
        return self._read_new_lines(stand_ins.RECORDS)

    def read_notifications(self) -> list[str]:
        """Return the notifications since the last call."""
        found = []
        for line in self._read_new_lines(stand_ins.NOTIFICATIONS):
            destination, _, body = line.partition(" ")
            message = decode_json(body.encode(), type=_Notification)
            found.append(f"{message.node} to {destination}: {message.text}")
        return found

    def _read_new_lines(self, path: Path) -> list[str]:
        lines = self._cluster.shared_path(path).read_text(errors="replace").split("\n")[:-1]
        offset = self._offsets.get(path, 0)
        self._offsets[path] = len(lines)
        return lines[offset:]
