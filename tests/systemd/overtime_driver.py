"""Runs one action of the `systemd` kit for each unit, with short timeouts, and prints the results as JSON.

The arguments are the timeout in seconds and the units. It runs in the container, whose PIDs systemd reports.
"""

import asyncio
import json
import sys
from pathlib import Path
from types import SimpleNamespace

from agent.core.effects import StartAction
from agent.core.enums import Action
from agent.core.model import Hierarchy, Resource
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import HierarchyState, PendingRelease, ResourceRecord
from agent.executor.actions import ActionRunner
from agent.executor.overtime import Overtime
from agent.process.runner import Runner
from agent.system.clock import boottime_ms
from recovery_kits.contract import Tools
from recovery_kits.systemd.kit import SystemdKit, SystemdParameters


async def run_action(tag, timeout_s):
    """Start a unit, or stop it as planned work if its name ends in "stop". Return the result's summary."""
    resource = Resource(tag=tag, kit="systemd", may_prolong_start=True, may_prolong_stop=True)
    spec = Hierarchy(name="app", resources=(resource,), nodes=("a",))
    state = HierarchyState({tag: ResourceRecord()}, leaving=PendingRelease(planned=True))
    machine = HierarchyMachine(spec, state, new_action=None, deadlines=None, awaits_fencing=None)
    overtime = Overtime()
    overtime.after_step(SimpleNamespace(machines={"app": machine}))
    tools = Tools(tag=tag, node="a", run=Runner(Path("/run") / tag), aws=None)
    kit = SystemdKit(SystemdParameters(unit=f"{tag}.service", guard=False), tools)
    action = Action.REMOVE if tag.endswith("stop") else Action.RESTORE
    if action is Action.REMOVE:
        await kit.restore()
    results = []
    async with asyncio.TaskGroup() as group:
        runner = ActionRunner(group, boottime_ms, results.append, overtime=overtime)
        runner.use({tag: kit})
        runner.start(StartAction(1, "app", tag, action, timeout_s * 1_000, timeout_s * 4_000))
    await kit.force_remove()
    return results[0].detail.partition(" and ")[0] or results[0].outcome.value


async def main(timeout_s, *tags):
    results = await asyncio.gather(*(run_action(tag, int(timeout_s)) for tag in tags))
    sys.stdout.write(json.dumps(dict(zip(tags, results, strict=True))))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
