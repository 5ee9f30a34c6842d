"""Runs one action on the `systemd` resources of a configuration, with their health checks and short timeouts.

The arguments are the action and the file. The output is a JSON object with each resource's outcome, duration
and detail. The program runs in the container, whose PIDs systemd reports.
"""

import asyncio
import json
import sys
import time
from pathlib import Path
from types import SimpleNamespace

from agent.config.load import load
from agent.core.effects import StartAction
from agent.core.enums import Action
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import HierarchyState, PendingRelease, ResourceRecord
from agent.executor.actions import ActionRunner
from agent.executor.checks.health_checks import HealthMonitor
from agent.executor.checks.probe import build_probes
from agent.executor.overtime import Overtime
from agent.process.runner import Runner
from agent.system.clock import boottime_ms
from recovery_kits import registry
from recovery_kits.contract import Tools
from recovery_kits.systemd.kit import SystemdKit
from tests.systemd.slow_applications import shorten_default_timeouts


async def run_action(config, spec, action):
    """Run the action on the only resource of a hierarchy. A stop is planned work."""
    (resource,) = spec.resources
    tag = resource.tag
    state = HierarchyState({tag: ResourceRecord()}, leaving=PendingRelease(planned=True))
    machine = HierarchyMachine(spec, state, new_action=None, deadlines=None, awaits_fencing=None)
    overtime = Overtime()
    overtime.after_step(SimpleNamespace(machines={spec.name: machine}))
    tools = Tools(tag=tag, node="db-01", run=Runner(Path("/run") / tag), aws=None)
    kits = {tag: SystemdKit(config.resources[tag].parameters["db-01"], tools)}
    monitors = {name: HealthMonitor(probe) for name, probe in build_probes(config, kits).items()}
    limits = resource.limits
    timeout_ms = limits.remove_ms if action is Action.REMOVE else limits.recover_ms
    results = []
    started_s = time.monotonic()
    async with asyncio.TaskGroup() as group:
        runner = ActionRunner(group, boottime_ms, results.append, overtime=overtime, monitor_of=monitors.get)
        runner.use(kits)
        runner.start(StartAction(1, spec.name, tag, action, timeout_ms, limits.restore_most_ms))
    return tag, (results[0].outcome.value, time.monotonic() - started_s, results[0].detail)


async def main(action, file):
    shorten_default_timeouts()
    config = load(Path(file), registry.kits())
    actions = (run_action(config, spec, Action(action)) for spec in config.cluster.hierarchies)
    sys.stdout.write(json.dumps(dict(await asyncio.gather(*actions))))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
