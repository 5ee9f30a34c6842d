"""The context of one step, through which operations act on the cluster and record what it promises."""

import json
import math
import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field

from tests.machines.machine import WaitTimeoutError, wait_until
from tests.machines.reference import NODES
from tests.soak.checkers import Limits
from tests.soak.history import Announcement, Command, Effect, History, Promise, Status, Write
from tests.soak.hosts import TIMEOUT_S, Hosts
from tests.soak.observers import Client, read_status
from tests.soak.power import Power


def wait_for(condition: Callable[[], object], timeout_s: float, interval_s: float = 0.5) -> bool:
    """Return whether a condition becomes true in time. The checkers judge a timeout."""
    with suppress(WaitTimeoutError):
        wait_until(condition, timeout_s, "", interval_s)
        return True
    return False


@dataclass(kw_only=True)
class Administrator:
    """An administrator with a root shell on both hosts."""

    hosts: Hosts
    history: History
    client: Client
    power: Power
    limits: Limits
    dead_after_s: float
    owner: str = NODES[0]  # The owner when the step began.
    is_racing: bool = False  # A fault strikes during the work, and may undo the effect of any command.
    is_undisturbed: bool = False  # The step has one operation, so nothing excuses the failure of `kage`.
    rollback_s: float = 0.0  # The downtime that the manual adds to a move to the damaged standby.
    repairs: ExitStack = field(default_factory=ExitStack, init=False)  # These end the step's faults.
    # The commands to run after the repairs, each after its node.
    pending: list[tuple[str, str]] = field(default_factory=list, init=False)

    @property
    def standby(self) -> str:
        """Return the node that was the standby when the step began."""
        return next(node for node in NODES if node != self.owner)

    def run(self, node: str, text: str, *, may_fail: bool = False) -> Command:
        """Run and record a shell command."""
        start, (code, output) = self.history.now(), self.hosts.run(node, text)
        text = text.replace(self.hosts.guided_kage, "kage")
        must_succeed = self.is_undisturbed and text.startswith("kage ") and not may_fail
        return self.history.add(Command(start, self.history.now(), node, text, code, output, must_succeed))

    def complete(self, node: str, text: str) -> Command:
        """Run a command, and repeat it after the repairs if it fails."""
        if (command := self.run(node, text)).code:
            self.pending.append((node, text))
        return command

    def interrupt(self, node: str, text: str, signal: str) -> None:
        """Run a command, and send it a signal as soon as the client notices its downtime."""
        with ThreadPoolExecutor() as pool:
            command = pool.submit(self.run, node, f"echo $$ >/run/command.pid; exec {text}")
            wait_for(lambda: command.done() or not self.client.is_served, TIMEOUT_S, 0.05)
            if not command.done():
                self.run(node, f"kill -{signal} $(</run/command.pid)")
            command.result()

    def read_status(self, node: str) -> Status:
        """Run and record `kage status`."""
        return read_status(self.hosts, self.history, node)

    def announce(self, downtime_s: float, source: str = "the manual") -> None:
        """Record downtime that the administrator has to expect."""
        self.history.add(Announcement(*self.history.instant(), downtime_s, source))

    def announce_lost_replica(self) -> None:
        """Record that a mirror pauses writes until it has dropped an unreachable replica."""
        if self.hosts.has_mirror:
            self.announce(self.dead_after_s)

    def plan(self, node: str, event: str) -> bool:
        """Record the downtime that `kage plan` predicts, and return whether the plan has no objection."""
        command = self.run(node, f"kage plan {event} --json")
        with suppress(ValueError, KeyError):  # A command that has failed announces nothing.
            for service in json.loads(command.output)["hierarchies"]:
                self.announce(service["out_ms"] / 1_000 if service["after"] else math.inf, "the plan")
        if self.rollback_s:
            self.announce(self.rollback_s)
        return command.code == 0

    def move(self, node: str, text: str, target: str) -> bool:
        """Run a planned move, and return whether it has succeeded. Otherwise expect the owner to serve."""
        command = self.run(node, text)
        self.expect_server(command, target)
        if command.code and not self.is_racing:
            # A probe that has never reached the target causes no return, so the command names the way back.
            is_new = all(write.node != target for write in self.history.select(Write))
            if is_new and (advice := re.search("move the service again with: (kage .*)", command.output)):
                self.run(node, f"{advice[1]}  # as that command advises")
            end = command.end + self.rollback_s + self.limits.restart_s
            self.await_promise(Promise(command.end, end, "rollback", command.text, self.owner))
        return command.code == 0

    def expect_server(self, command: Command, node: str) -> None:
        """Record that a command, if it has succeeded, claims that `node` serves now, or none if it is ""."""
        if command.code == 0 and not self.is_racing:
            end = command.end + self.limits.request_s
            self.await_promise(Promise(command.end, end, "command", command.text, node))

    def await_promise(self, promise: Promise) -> None:
        """Record a promise, and wait until the client's writes decide it."""

        def is_decided() -> bool:
            writes = self.history.select(Write, promise.start)
            return any(write.start > promise.end or write.node == promise.node != "" for write in writes)

        wait_for(is_decided, TIMEOUT_S)
        self.history.add(promise)

    def expect(self, command: Command, description: str, observe: Callable[[], bool]) -> None:
        """Record whether a command, if it has succeeded, has had an effect."""
        if command.code == 0 and not self.is_racing:
            self.history.add(Effect(command.end, command.end, description, observe()))

    def await_reaction(self) -> None:
        """Let a fault last beyond a lease, and then until the client is served or a takeover is overdue."""
        time.sleep(1.5 * self.dead_after_s)
        self.await_service()

    def await_service(self) -> None:
        """Wait until the client is served, or its outage has lasted for as long as a takeover may."""
        left_s = self.client.served_at + self.limits.takeover_s - self.history.now()
        wait_for(lambda: self.client.is_served or len(self.power.disconnected) == len(NODES), left_s)
