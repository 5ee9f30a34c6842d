"""Seeded simulation of configuration changes, with the real agents and the real `kage` in virtual time.

Each change adds a marker (an unused rule) to the text on which it is based, so a text shows which changes it
contains.
"""

import asyncio
import json
import re
from collections.abc import Collection
from contextlib import suppress
from itertools import count

from agent.reconfig import protocol
from agent.reconfig.apply import CATCH_UP_RETRY_S
from agent.reconfig.drift import DRIFT_AFTER_S, DriftDetector
from agent.reconfig.progress import ChangeResult
from agent.reconfig.protocol import State
from agent.runtime.request_status import Status
from agent.terminal import exits
from tests.simulation.services.registry import Patch, mutant, simulation
from tests.support.virtual_cluster import (
    AgentGoneError,
    CommandResult,
    Host,
    ViolationError,
    VirtualCluster,
    cluster_toml,
    resource_toml,
)

NODES, ROUNDS = "abc", 6
SLOW = resource_toml("app", "slow", stop="25s")
LOST, REJECTED_BUT_ACTIVE, SILENT_DRIFT = "is lost", "was rejected, but is active", "differ without an alarm"


def markers(text: str) -> set[int]:
    return {int(number) for number in re.findall(r"\[rule\.change-(\d+)\]", text)}


def _final_code(result: CommandResult) -> int | None:
    """Return the exit code, or None for a cancelled change, whose marker its successor may contain."""
    is_cancelled = result.stdout and State.CANCELLED.value in json.loads(result.stdout)["nodes"].values()
    return None if is_cancelled else result.code


class Operators:
    """Operators who change the configuration concurrently during faults, and check what they are told."""

    def __init__(self, cluster: VirtualCluster) -> None:
        self.cluster, self.random = cluster, cluster.random
        self.hosts = [cluster[name] for name in NODES]
        self.applied, self.rejected = set[int](), set[int]()
        self._numbers = count(1)
        self._seen = {host.name: set[int]() for host in self.hosts}  # every marker that a host has had

    async def run(self) -> None:
        await self.cluster.start(cluster_toml(NODES, preset="conservative") + SLOW)
        checking = asyncio.create_task(self._check_continuously())
        for host in self.hosts:
            host.reboot_after_fence_s = 5.0
        for _ in range(ROUNDS):
            scenario = self.random.choice([self._change_during_fault, self._change_while_node_is_away])
            await scenario()
            await asyncio.sleep(self.random.uniform(0, 10))
        if self.random.random() < 0.5:  # No later change replaces this edit, so it causes drift.
            self._edit_file(self.random.choice(self.hosts))
        await self._check_convergence()
        checking.cancel()

    async def _change_during_fault(self) -> None:
        operators = self.random.choices(self.hosts, k=self.random.choice([1, 1, 2]))
        await asyncio.gather(self._fault(), *map(self._change, operators))

    async def _change_while_node_is_away(self) -> None:
        """Make a change while one agent is down, and another on that node before it can catch up."""
        away, other = self.random.sample(self.hosts, 2)
        await away.stop_agent()
        await self._change(other)
        away.start_agent()
        await self.cluster.until(lambda: away.is_up, what=f"{away.name} to start")
        await asyncio.sleep(self.random.uniform(1, 4))
        await self._change(away)

    async def _fault(self) -> None:
        random, network, host = self.random, self.cluster.network, self.random.choice(self.hosts)
        kind = random.choice(["none", "loss", "kill", "kill", "power", "cut", "edit"])
        if kind == "loss":
            network.configure(loss=0.3, duplication=0.2, delay_s=(0.001, 0.3))
        else:  # Slow links spread the steps of the protocol, so that a fault can fall between any two.
            network.configure(delay_s=(0.01, 0.1))
        await asyncio.sleep(random.uniform(0, random.choice([0.8, 0.8, 30])))
        if kind == "kill":
            host.kill_agent()
        elif kind == "power":
            host.power_off()
        elif kind == "cut":
            network.isolate(host.name)
        elif kind == "edit":
            self._edit_file(host)
        await asyncio.sleep(random.uniform(1, 20))
        network.heal()
        host.boot()

    def _edit_file(self, host: Host) -> None:
        if host.is_up and host.config_file.read_text() == host.agent.config.text:
            host.edit_config(self._with_marker(host.agent.config.text, next(self._numbers)))

    @staticmethod
    def _with_marker(text: str, number: int) -> str:
        return f'{text}\n[rule.change-{number}]\nanswer = "sorry"\n'

    def _edited(self, text: str, number: int) -> str:
        """Return `text` with a marker, and possibly with a slow stop or a rolling restart."""
        roll = self.random.random()
        if roll < 0.45:
            text = text.replace(SLOW, "") if SLOW in text else text + SLOW
        elif roll < 0.6:
            setting = 'heartbeat_interval = "2s"\n'
            text = (
                text.replace(setting, "") if setting in text else text.replace("preset", f"{setting}preset")
            )
        return self._with_marker(text, number)

    async def _change(self, host: Host) -> None:
        number, acknowledged = next(self._numbers), set(self.applied)
        with suppress(AgentGoneError):
            apply = self.random.choice([self._apply_with_base, self._apply_without_base])
            text, code = await apply(host, number)
            if code == exits.OK:
                self.applied.add(number)
                if missing := acknowledged - markers(text):
                    self.cluster.fail(f"change {min(missing)} {LOST}: change {number} has replaced it")
            elif code == exits.REFUSED:
                self.rejected.add(number)

    async def _apply_with_base(self, host: Host, number: int) -> tuple[str, int | None]:
        """Export the latest version, edit it for a while, and apply it with `--instead-of`."""
        if (base := host.services.config_coordinator.versions.newest) is None:
            return "", None
        text, file = self._edited(base.text, number), host.config_file.with_name(f"new-{number}.toml")
        file.write_text(text)
        await asyncio.sleep(self.random.choice([0, 0, 3]))
        result = await host.kage("config", "apply", str(file), "--instead-of", str(base.number), "--json")
        if result.stdout:
            expected = {"applied": exits.OK, "rejected": exits.REFUSED, "pending": exits.TIMED_OUT}
            assert result.code == expected[json.loads(result.stdout)["outcome"]]
        return text, _final_code(result)

    async def _apply_without_base(self, host: Host, number: int) -> tuple[str, int | None]:
        """Apply an edit of the node's current text, and follow a pending change from any node."""

        async def edit_and_apply() -> tuple[str, ChangeResult]:
            current = host.services.reloader.rolling_restart.pending_config or host.agent.config
            text = self._edited(current.text, number)
            return text, await host.services.config_coordinator.apply(text, dry_run=False)

        if host.services.config_coordinator.versions.newest is None:
            return "", None
        text, result = await host.call(edit_and_apply())
        self.cluster.log(f"{host.name}: change {number} is {result.status.value}: {result.text}")
        if result.status is Status.PENDING:
            host = self.random.choice(self.hosts)
            return text, _final_code(await host.kage("config", "wait", result.change, "--json"))
        return text, exits.OK if result.accepted else exits.REFUSED

    async def _check_continuously(self) -> None:
        while True:
            for host in (host for host in self.hosts if host.is_up):
                active, seen = markers(host.agent.config.text), self._seen[host.name]
                seen |= active
                if lost := (seen & self.applied) - active:
                    self.cluster.fail(f"change {min(lost)} {LOST} on {host.name}")
                if wrong := seen & self.rejected:
                    self.cluster.fail(f"change {min(wrong)} {REJECTED_BUT_ACTIVE} on {host.name}")
            await asyncio.sleep(0.25)

    def _contents(self) -> set[str]:
        return {host.agent.config.content if host.is_up else host.name for host in self.hosts}

    def _has_alarm(self) -> bool:
        """Return whether some node's latest notice about the drift of some peer is an alarm."""
        for host in (host for host in self.hosts if host.is_up):
            notices = [entry.notice for entry in host.notices("config-apart")]
            if sum(1 if notice.severity.value == "alarm" else -1 for notice in notices) > 0:
                return True
        return False

    async def _check_convergence(self) -> None:
        await asyncio.sleep(10)  # A rejected change might still become active.
        await self.cluster.until(
            lambda: len(self._contents()) == 1 or self._has_alarm(),
            protocol.RESERVATION_TIMEOUT_S + CATCH_UP_RETRY_S + DRIFT_AFTER_S + 60,
            what=f"the nodes not to {SILENT_DRIFT}",
        )
        await self.cluster.until(lambda: all(host.is_up for host in self.hosts), what="all agents to run")
        if not any(self.applied <= markers(host.agent.config.text) for host in self.hosts):
            raise ViolationError(f"one of the changes {sorted(self.applied)} {LOST}")


@simulation(seeds=6)
async def configuration_changes(cluster: VirtualCluster) -> None:
    """Change the configuration during faults. Each result must be true, and no version may be lost."""
    operators = Operators(cluster)
    await operators.run()
    assert operators.applied or operators.rejected, "no change had a result"


@mutant(configuration_changes, LOST)
def base_version_not_checked() -> list[Patch]:
    """Make the participants accept a change that is based on an outdated version."""
    return [(protocol, "check_base", lambda *_: None)]


@mutant(configuration_changes, REJECTED_BUT_ACTIVE)
def pending_change_reported_as_rejected() -> list[Patch]:
    """Report a change as rejected while it is still in progress."""

    def outcome(states: Collection[State], **_: bool) -> Status:
        return Status.DONE if set(states) == {State.ACTIVE} else Status.REJECTED

    return [(protocol, "outcome", outcome)]


@mutant(configuration_changes, SILENT_DRIFT, first_seed=3)
def drift_not_reported() -> list[Patch]:
    """Raise no alarm for a peer whose configuration stays different."""
    return [(DriftDetector, "drifted_peers", lambda *_: [])]
