"""Runs a schedule against a new cluster, and checks the history after each step."""

import ctypes
import math
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from tests.machines.machine import Machine
from tests.machines.reference import NODES
from tests.soak import schedule, timeline
from tests.soak.administrator import Administrator, wait_for
from tests.soak.checkers import FLAPPING_S, Limits, Violation, check, check_notifications
from tests.soak.deployment import deploy
from tests.soak.history import Command, Event, History, Note, Recovery, Round, Status
from tests.soak.hosts import TIMEOUT_S, Hosts
from tests.soak.observers import Client, Webhook
from tests.soak.operations import DEFECTS, FAULTS, OPERATIONS
from tests.soak.power import Power
from tests.soak.schedule import Action, Step

DEFAULT_DEAD_AFTER_S = 10


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The options of a run."""

    output: Path  # The directory for the timeline and the hosts' journals.
    limits: Limits
    duration_s: float = math.inf  # No step begins after this time.
    dead_after_s: int | None = None
    keeps_going: bool = False


@contextmanager
def _enter_network(machine: Machine) -> Iterator[None]:
    """Move this thread, and the threads that it starts, to a machine's network namespace."""
    setns, theirs = ctypes.CDLL(None).setns, Path(f"/proc/{machine.everything()[0]}/ns/net")
    with Path("/proc/thread-self/ns/net").open("rb") as outside, theirs.open("rb") as inside:
        if setns(inside.fileno(), 0):
            raise PermissionError(f"cannot enter the network of {machine.name}")
        try:
            yield
        finally:
            setns(outside.fileno(), 0)


class Runner:
    """One run on booted hosts."""

    def __init__(self, hosts: Hosts, settings: Settings) -> None:
        self.history = history = History()
        self.steps, self.violations = list[Step](), list[Violation]()
        self._hosts, self._settings, self._limits = hosts, settings, settings.limits
        self._admin = Administrator(
            hosts=hosts,
            history=history,
            client=Client(history, self._limits.request_s),
            power=Power(hosts, history),
            limits=self._limits,
            dead_after_s=settings.dead_after_s or DEFAULT_DEAD_AFTER_S,
        )
        self._interval_s = 1.0 if hosts.has_mirror else 0.25  # Frequent requests would saturate a guest.
        self._loops = list[Future[None]]()

    def run(self, steps: Iterable[Step]) -> None:
        """Set up the cluster, and run steps until they or the time run out, or a check fails."""
        settings, admin = self._settings, self._admin
        settings.output.mkdir(parents=True, exist_ok=True)
        with _enter_network(self._hosts.vpc), Webhook(self.history) as webhook, ExitStack() as stack:
            stack.callback(self._save_journals)
            stack.enter_context(self._repeat(webhook.handle_request, 0))
            deploy(
                self._hosts,
                webhook.certificate,
                dead_after_s=settings.dead_after_s,
            )
            stack.enter_context(self._repeat(admin.client.write, self._interval_s))
            for node in NODES:
                stack.enter_context(self._repeat(partial(admin.client.identify, node), 2 * self._interval_s))
                stack.enter_context(self._repeat(partial(admin.power.boot_if_off, node), 1))
                stack.enter_context(self._repeat(partial(self._watch_outage, node), 30 * self._interval_s))
            deadline = self.history.now() + settings.duration_s
            if not self._play("set-up", ()):
                return
            for step in steps:
                self.steps.append(step)
                if not self._play(schedule.render([step]), step):
                    return
                if self.history.now() > deadline:
                    break
            if self.history.open_incidents():
                self._play("end", (), quiet_s=FLAPPING_S)

    @contextmanager
    def _repeat(self, action: Callable[[], object], interval_s: float) -> Iterator[None]:
        stopped = threading.Event()

        def loop() -> None:
            while not stopped.wait(interval_s):
                action()

        with ThreadPoolExecutor() as pool:
            self._loops.append(pool.submit(loop))
            try:
                yield
            finally:
                stopped.set()

    def _watch_outage(self, node: str) -> None:
        if self.history.now() - self._admin.client.served_at > self._limits.margin_s:
            self._admin.read_status(node)

    def _play(self, name: str, step: Step, quiet_s: float = 0.0) -> bool:
        """Run and check one step, and return whether the run continues."""
        history, start = self.history, self.history.now()
        history.add(Note(*history.instant(), time.strftime("the journals' time is %H:%M:%S", time.gmtime())))
        self._act(step)
        is_recovered = self._recover()
        period = Round(start, math.inf, name, not any(action.name in FAULTS for action in step))

        def is_notified() -> bool:
            so_far = History([*history.select(Event), replace(period, end=history.now())])
            is_open = any(quiet_s or not notice.is_flapping for notice in history.open_incidents())
            return not is_open and set(check_notifications(so_far, self._limits)) <= set(self.violations)

        if is_recovered:
            wait_for(is_notified, self._limits.notice_s + quiet_s, 2)
        self._report(history.add(replace(period, end=history.now())))
        return is_recovered and (self._settings.keeps_going or not self.violations)

    def _act(self, step: Step) -> None:
        concurrent = [action for action in step if action.name not in DEFECTS]
        admin = replace(self._admin, is_racing=len(concurrent) > 1, is_undisturbed=len(step) == 1)

        def perform(action: Action) -> None:
            time.sleep(action.delay_s)
            self.history.add(Note(*self.history.instant(), f"{action} begins"))
            OPERATIONS[action.name](admin, admin.owner if action.role == "owner" else admin.standby)

        with admin.repairs, ThreadPoolExecutor() as pool:
            for action in step:
                if action.name in DEFECTS:
                    perform(action)
            list(pool.map(perform, concurrent))
            # An outage must last for long enough to show whether the status admits it.
            admin.await_service()
        wait_for(lambda: all(map(self._hosts.is_up, NODES)), TIMEOUT_S)
        for node, command in admin.pending:
            admin.run(node, command)
        self.history.add(Note(*self.history.instant(), "all faults have ended"))

    def _recover(self) -> bool:
        """Wait for the service and its standby, helped only by the commands that the status names."""
        admin, start = self._admin, self.history.now()

        def is_recovered() -> bool:
            return all(admin.read_status(node).is_recovered for node in NODES) and admin.client.is_served

        wait = partial(wait_for, is_recovered, self._limits.recovery_s / 2, 12 * self._interval_s)
        if not (has_recovered := wait()):
            advice = {command: node for host in NODES for node, command in admin.read_status(host).advice}
            for command, node in advice.items():
                if "--owner-is-off" not in command:  # The confirmation would be false.
                    output = admin.run(node, f"{command}  # as the status advises").output
                    # A failed trial outlasts the repair of its cause.
                    for remedy in re.findall(r"clear it with `(kage .*?)`", output):
                        admin.run(node, f"{remedy}  # as that command advises")
            has_recovered = wait()
        is_read = wait_for(admin.client.read, self._limits.margin_s)
        self.history.add(Recovery(start, self.history.now()))
        admin.owner = self.history.select(Status, start)[-1].owner
        return has_recovered and is_read

    def _report(self, period: Round) -> None:
        for loop in self._loops:
            if loop.done():
                loop.result()  # The history of a crashed observer proves nothing.
        history = self.history
        new = [violation for violation in check(history, self._limits) if violation not in self.violations]
        self.violations += new
        downtime_s = sum(outage.end - outage.start for outage in history.outages(period.start))
        failed = sum(command.code != 0 for command in history.select(Command, period.start))
        print(
            f"{period.start:8.1f}  {period.step}: down for {downtime_s:.1f} s, failed commands: {failed}",
            flush=True,
        )
        (self._settings.output / "timeline.txt").write_text(timeline.render(history, self.violations))
        if new:
            print(timeline.render(history, new, period.start), flush=True)
            self._save_journals()

    def _save_journals(self) -> None:
        for node in NODES:
            _, journal = self._hosts.run(node, "journalctl --utc --no-hostname --output short-precise")
            (self._settings.output / f"{node}.log").write_text(journal)
