"""The steps of `kage demo FILE`: a start, a switchover, a crash, a power cut and a network cut.

A step passes when every hierarchy is in service on one node, its routes lead there, the client reaches its
address, and the user's test succeeds. The first step that fails ends the run.
"""

import os
import signal
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from agent.api.errors import ApiError
from agent.api.reports import AnswerReport
from agent.core.ids import NodeId, Tag
from agent.core.model import Hierarchy
from agent.mock.demo import services
from agent.mock.demo.cluster import POLL_INTERVAL_S, MockCluster
from agent.mock.demo.observer import Observer, StepFailedError
from agent.mock.demo.report import Outage, Step, StepKind
from agent.mock.hosts.machine import last_lines, send_signal
from agent.system.processes import procfs

TEST_TIMEOUT_S = 600.0
_REFUSAL_TIMEOUT_S = 10.0  # An agent may refuse a command for this long, such as until it has checked a peer.
_GRACE_S = 5.0  # The time for a process to exit, or for an agent to react to a check that is due.


class _NotApplicableError(Exception):
    """The file has nothing that a step could test."""


class Steps:
    """One run through all steps. `test` is the user's shell command, if any."""

    def __init__(self, cluster: MockCluster, test: str | None) -> None:
        self._cluster = cluster
        self._test = test
        self._observer = Observer(cluster)
        self._hierarchies = cluster.config.cluster.hierarchies
        self._owners: dict[str, str] = {}
        self._probes: dict[str, services.Probe] = {}
        self._outages: list[Outage] = []

    def run(self) -> Iterator[Step]:
        """Perform the steps, and yield the result of each, until one has failed."""
        for kind, subject, action in self._plan():
            step = self._perform(Step(kind=kind, subject=subject), action)
            yield step
            if step.result == "failed":
                return

    def _plan(self) -> Iterator[tuple[StepKind, str, Callable[[], None]]]:
        """Yield the steps lazily, because the node of a cut is the owner at that time."""
        yield "start", "", self._start
        for hierarchy in self._hierarchies:
            yield "switchover", hierarchy.name, partial(self._switch_over, hierarchy)
        for hierarchy in self._hierarchies:
            for tag in services.list_scripts(hierarchy):
                yield "kill", tag, partial(self._kill, hierarchy, Tag(tag))
            if not services.list_scripts(hierarchy):
                yield "kill", hierarchy.name, partial(_skip, "the hierarchy has no scripts")
        cuts: tuple[StepKind, ...] = ("power-cut", "network-cut")
        for kind in cuts:
            pending = [hierarchy.name for hierarchy in self._hierarchies if len(hierarchy.nodes) > 1]
            while pending:
                owner = self._owners[pending[0]]
                pending = [name for name in pending if self._owners[name] != owner]
                yield kind, owner, partial(self._cut, owner, is_power=kind == "power-cut")

    def _perform(self, step: Step, action: Callable[[], None]) -> Step:
        observer = self._observer
        observer.begin_step()
        self._outages = step.outages
        try:
            action()
            step.owners = dict(self._owners)
            step.routes = observer.read_routes()
            if self._test is not None:
                step.test_passed = False
                self._run_test(self._test, step.kind)
                step.test_passed = True
            self._restore_redundancy(expects_failure=step.kind == "kill")
        except _NotApplicableError as reason:
            step.result = "skipped"
            step.problem = str(reason)
        except StepFailedError as error:
            step.result = "failed"
            step.problem = str(error)
            evidence = [line for line in observer.collect_evidence() if line != step.problem]
            step.details = [*error.details, *evidence]
            step.routes = observer.read_routes()
        step.stand_ins = observer.read_stand_ins()
        step.notifications = observer.read_notifications()
        return step

    def _start(self) -> None:
        self._observer.wait(self._find_unprepared_node)
        waiting = list(self._hierarchies)
        while waiting:
            names = {hierarchy.name for hierarchy in waiting}
            hierarchy = next(item for item in waiting if names.isdisjoint(item.waits_for))
            waiting.remove(hierarchy)
            self._observer.poll()
            if not any(views[hierarchy.name].owner for views in self._observer.views.values()):
                api = self._cluster.nodes[hierarchy.nodes[0]].api
                self._request(f"start {hierarchy.name}", partial(api.bring_in_service, hierarchy.name))
            self._observer.wait(partial(self._observer.find_obstacle, hierarchy))
            self._update_probe(hierarchy, *self._observer.find_runners(hierarchy))
        self._wait_for_service()

    def _update_probe(self, hierarchy: Hierarchy, owner: str) -> None:
        """Start the client of a hierarchy, or give it the port of an application that has listened late."""
        probe = self._probes.get(hierarchy.name)
        address = services.find_address(self._cluster.config, hierarchy, owner)
        if address is None or (probe and probe.port):
            return
        listeners = services.find_listeners(self._cluster.nodes[owner], hierarchy)
        ports = [listener.port for listener in listeners if services.accepts(listener, address)]
        if listeners and not ports and not services.may_have_proxy(hierarchy):
            found = ", ".join(f"{listener.address} port {listener.port}" for listener in listeners)
            raise StepFailedError(
                f"clients cannot reach {hierarchy.name} at {address}: on {owner}, it listens only on {found}",
                f"Make the application listen on {address} or on all addresses.",
            )
        if probe and not ports:
            return
        if probe:
            probe.stop()
        self._probes[hierarchy.name] = services.Probe(self._cluster, address, ports[0] if ports else 0)

    def _switch_over(self, hierarchy: Hierarchy) -> None:
        if len(hierarchy.nodes) == 1:
            _skip("the hierarchy has only one node")
        former = self._owners[hierarchy.name]
        node = self._cluster.nodes[former]
        began = self._request(f"switch {hierarchy.name} over", partial(node.api.switch_over, hierarchy.name))
        self._wait_for_service(began, moving=[hierarchy], avoid=former)
        deadline = time.monotonic() + _GRACE_S
        for tag in services.list_scripts(hierarchy):
            while pids := services.find_processes(node, tag):
                if time.monotonic() > deadline:
                    script = self._cluster.config.resources[Tag(tag)].parameters[NodeId(former)].remove
                    raise StepFailedError(
                        f"the remove script of {tag} ({script}) has left a process running on {former}",
                        *_describe_processes(pids),
                        "The script must exit with 0 only after the application has stopped.",
                    )
                time.sleep(POLL_INTERVAL_S)

    def _kill(self, hierarchy: Hierarchy, tag: Tag) -> None:
        owner = self._owners[hierarchy.name]
        resource = next(resource for resource in hierarchy.resources if resource.tag == tag)
        killed = services.find_processes(self._cluster.nodes[owner], tag)
        if not killed:
            _skip("its restore script has left no process running")
        if resource.notify_only:
            _skip("the file turns off its local recovery and its failover")
        setup = self._cluster.config.resources[tag]
        detection_ms = resource.check_interval_ms * resource.check_failures
        if check := setup.health_checks.get(NodeId(owner)):
            detection_ms += (check.interval_ms + check.timeout_ms) * check.fall
        began = time.monotonic()
        for pid in killed:
            send_signal(pid, signal.SIGKILL)

        def find_obstacle() -> str:
            nodes = self._cluster.nodes.values()
            if {pid for node in nodes for pid in services.find_processes(node, tag)}.difference(killed):
                return ""
            waited_s = time.monotonic() - began
            if waited_s > detection_ms / 1_000 + _GRACE_S and not self._observer.has_noticed(owner, tag):
                script = setup.parameters[NodeId(owner)].quick_check
                cause = f"its quick_check ({script}) still passes" if script else "it has no quick_check"
                raise StepFailedError(
                    f"{tag} counts as in service {waited_s:.0f} s after it was killed on {owner}: {cause}",
                    "A quick_check or a health check must fail when the application does not work.",
                )
            return f"no node has started the application of {tag} again"

        self._observer.wait(find_obstacle)
        self._wait_for_service(began, moving=[hierarchy])

    def _cut(self, victim: str, *, is_power: bool) -> None:
        node = self._cluster.nodes[victim]
        owned = [hierarchy for hierarchy in self._hierarchies if self._owners[hierarchy.name] == victim]
        self._observer.victim = victim
        began = time.monotonic()
        if is_power:
            self._cluster.power_off(node)
        else:
            self._cluster.network.cut(node.host.name)
        self._wait_for_service(began, moving=owned, avoid=victim)

    def _wait_for_service(
        self, began: float | None = None, *, moving: Collection[Hierarchy] = (), avoid: str | None = None
    ) -> None:
        """Wait until the client is served, with `moving` away from `avoid`, and record their outages."""
        observer = self._observer
        expected = [item for item in self._hierarchies if item.nodes != (observer.victim,)]
        in_service_at: dict[str, float] = {}

        def find_obstacle(hierarchy: Hierarchy) -> str:
            if obstacle := observer.find_obstacle(hierarchy, [avoid] if hierarchy in moving else []):
                in_service_at.pop(hierarchy.name, None)
                return obstacle
            (owner,) = observer.find_runners(hierarchy)
            self._owners[hierarchy.name] = owner
            since = in_service_at.setdefault(hierarchy.name, time.monotonic())
            if (probe := self._probes.get(hierarchy.name)) and not probe.has_succeeded(since):
                listeners = services.find_listeners(self._cluster.nodes[owner], hierarchy)
                found = ", ".join(f"{item.address} port {item.port}" for item in listeners) or "no port"
                return (
                    f"the client cannot reach {probe.target}. On {owner}, the application listens on {found}"
                )
            return ""

        observer.wait(lambda: "; ".join(filter(None, map(find_obstacle, expected))))
        for hierarchy in expected:
            if began is not None and hierarchy in moving:
                # An address can respond while its application is down, so only a port measures an outage.
                if (probe := self._probes.get(hierarchy.name)) and probe.port:
                    seconds, address = probe.measure_outage(began), probe.target
                else:
                    seconds, address = in_service_at[hierarchy.name] - began, None
                self._outages.append(
                    Outage(hierarchy=hierarchy.name, seconds=round(seconds, 2), address=address)
                )

    def _restore_redundancy(self, *, expects_failure: bool) -> None:
        """Bring back the node that was cut off, clear the recorded failures, and wait for the standbys."""
        self._cluster.network.heal()
        for node in self._cluster.nodes.values():
            if not node.is_powered:
                self._cluster.power_on(node)
        for name, views in self._observer.views.items():
            for view in views.values():
                if name in view.nodes and (tag := view.nodes[name].failed):
                    if not expects_failure and name != self._observer.victim:
                        raise StepFailedError(
                            f"{tag} has failed on {name}, although the demo did not break it"
                        )
                    self._request(
                        f"clear the failure of {tag}", partial(self._cluster.nodes[name].api.recover, tag)
                    )
        self._observer.wait(self._find_unprepared_node)
        for hierarchy in self._hierarchies:
            self._update_probe(hierarchy, self._owners[hierarchy.name])
        self._wait_for_service()
        self._observer.victim = None

    def _find_unprepared_node(self) -> str:
        """Return why some node could not take over a hierarchy, or "" if all could."""
        views = self._observer.views
        dead_after_ms = self._cluster.config.cluster.heartbeat.dead_after_ms
        for reporter in self._cluster.nodes:
            if reporter not in views:
                return f"the agent of {reporter} does not respond"
            for view in views[reporter].values():
                # A cut during the extended lease would measure the aftermath of the previous step.
                if view.authority and (view.authority.left_ms or 0) > dead_after_ms:
                    return f"{reporter} still depends on the arbiter to run {view.name}"
                for name, node in view.nodes.items():
                    if not node.eligible or node.lacks_quorum or node.phase in {"probing", "unknown"}:
                        reason = node.why_not or node.lacks_quorum or node.phase
                        return f"{name} cannot run {view.name}: {reason}"
        return ""

    def _request(self, description: str, send: Callable[[], AnswerReport]) -> float:
        """Repeat a command until an agent accepts it, and return the monotonic time at which it was sent."""
        deadline = time.monotonic() + _REFUSAL_TIMEOUT_S
        while True:
            sent_at = time.monotonic()
            try:
                response = send()
            except ApiError as error:
                response = AnswerReport(accepted=False, text=error.text)
            if response.accepted:
                return sent_at
            if sent_at > deadline:
                raise StepFailedError(f"the agent refuses to {description}: {response.text}")
            self._observer.poll()
            time.sleep(1)

    def _run_test(self, command: str, kind: StepKind) -> None:
        client = self._cluster.client
        (client.logs / "test.log").unlink(missing_ok=True)
        environment = {"PATH": os.environ.get("PATH", os.defpath), "KAGE_DEMO_STEP": kind}
        argv = ("/usr/bin/env", f"--chdir={Path.cwd()}", "/bin/sh", "-c", command)
        process = client.spawn(*argv, log="test.log", env=environment)
        deadline = time.monotonic() + TEST_TIMEOUT_S
        while process.running and time.monotonic() < deadline:
            self._observer.poll()
            time.sleep(POLL_INTERVAL_S)
        if process.running:
            process.stop()
            problem = f"the test did not finish within {TEST_TIMEOUT_S:.0f} s"
        elif code := process.wait(0):
            problem = f"the test has exited with code {code}"
        else:
            return
        raise StepFailedError(f"{problem}: {command}", *last_lines(process.log.read_bytes()).splitlines())


def _skip(reason: str) -> None:
    raise _NotApplicableError(reason)


def _describe_processes(pids: Collection[int]) -> Iterator[str]:
    for pid in pids:
        with suppress(OSError):
            yield " ".join(procfs.read_command_line(pid))
