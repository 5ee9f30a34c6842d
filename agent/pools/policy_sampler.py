"""Measures the health metrics that take time: memory use, and the output of the policies' commands.

Invariants:
- A metric is measured only where a policy needs it, and only while the service runs on this node.
- A sample is not attributed to a later run of the service.
- A command that fails, hangs or prints no number gives an unknown value.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from agent.core.effects import Kind
from agent.core.ids import HierarchyId, Instant
from agent.core.model import Hierarchy
from agent.core.text.output import with_output
from agent.core.text.phrases import Text, message
from agent.executor.processes.usage import UsageMeter
from agent.plan.pools.health import Policy
from agent.pools.hooks import RunProgram
from agent.runtime.context import ServiceContext
from agent.runtime.view import LocalHierarchy
from recovery_kits.contract import CommandFailed
from recovery_kits.sdk.output import read_output
from recovery_kits.sdk.results import split_error

SAMPLE_INTERVAL_S = 10.0
COMMAND_TIMEOUT_S = 10
FAILURES_BEFORE_WARNING = 3  # An application that is starting or stopping may not answer the command.
_NUMBER = re.compile(r"([-+]?(?:\d{1,30}(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d{1,2})?) ?%?")


class Sample(NamedTuple):
    """The measurements of one hierarchy or pool instance."""

    memory: float | None = None
    command_values: Mapping[str, float] = {}  # The known values, by policy.


class PolicySampler:
    """Keeps the latest sample of each hierarchy or pool instance that is in service on this node."""

    def __init__(self, context: ServiceContext, usage_meter: UsageMeter, run_program: RunProgram) -> None:
        self._context, self._usage_meter, self._run_program = context, usage_meter, run_program
        self._samples = dict[tuple[HierarchyId, Instant], Sample]()  # The key includes the time of the start.
        self._failures = Counter[str]()  # The consecutive failures of each command, by condition subject.

    def latest(self, hierarchy: LocalHierarchy) -> Sample:
        """Return the latest sample of the current run of a hierarchy, which is empty if there is none."""
        return self._samples.get((hierarchy.spec.name, hierarchy.since), Sample())

    async def run(self) -> None:
        """Take samples every `SAMPLE_INTERVAL_S`, until cancelled."""
        try:
            while True:
                await self.sample()
                await asyncio.sleep(SAMPLE_INTERVAL_S)
        finally:
            self._samples = {}

    async def sample(self) -> None:
        """Replace all samples, and end the warnings about commands that no longer run."""
        policies = [setup.policy for setup in self._context.config.health]
        tasks, subjects = dict[tuple[HierarchyId, Instant], asyncio.Task[Sample]](), set[str]()
        async with asyncio.TaskGroup() as group:
            for name, hierarchy in self._context.cluster.local_hierarchies().items() if policies else ():
                if hierarchy.in_service and (own := [policy for policy in policies if name in policy.of]):
                    tasks[name, hierarchy.since] = group.create_task(self._measure(hierarchy.spec, own))
                    subjects.update(f"{policy.name}/{name}" for policy in own if policy.command)
        self._samples = {key: task.result() for key, task in tasks.items()}
        for subject in self._failures.keys() - subjects:
            self._clear_failures(subject)

    async def _measure(self, spec: Hierarchy, policies: list[Policy]) -> Sample:
        thresholds = [policy.memory_above for policy in policies if policy.memory_above is not None]
        memory = self._usage_meter.memory_percent(spec) if thresholds else None
        if memory is not None and memory > min(thresholds):
            memory = await self._usage_meter.exact_memory_percent(spec)
        values = {
            policy.name: await self._read_value(policy, spec.name) for policy in policies if policy.command
        }
        return Sample(memory, {name: value for name, value in values.items() if value is not None})

    async def _read_value(self, policy: Policy, name: HierarchyId) -> float | None:
        """Run a policy's command and return its number. Otherwise, count a failure and return None."""
        subject, node = f"{policy.name}/{name}", self._context.me
        reason: Text
        try:
            async with asyncio.timeout(COMMAND_TIMEOUT_S):
                output = await read_output(
                    self._run_program, *policy.command, env={"KAGE_SERVICE": name, "KAGE_NODE": node}
                )
        except TimeoutError:
            reason = message("policy-command-timeout", seconds=COMMAND_TIMEOUT_S)
        except (CommandFailed, OSError) as error:
            reason = with_output(*split_error(error))
        else:
            if number := _NUMBER.fullmatch(output.removeprefix("\ufeff").strip()):
                self._clear_failures(subject)
                return float(number[1])
            reason = message("policy-command-output", program=policy.command[0])
        self._failures[subject] += 1
        if self._failures[subject] >= FAILURES_BEFORE_WARNING:
            text = message("policy-command-failed", policy=policy.name, name=name, node=node, why=reason)
            self._context.conditions.set(Kind.POLICY_COMMAND_FAILED, subject, text, hierarchy=name)
        return None

    def _clear_failures(self, subject: str) -> None:
        del self._failures[subject]
        self._context.conditions.clear(Kind.POLICY_COMMAND_FAILED, subject)
