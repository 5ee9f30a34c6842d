"""`kage kit try`: run one action of one resource without an agent, on a host that is not in a cluster.

Invariants:
- The command is refused on a host where an agent has ever run, because another node may be running the same
  resource.
- A cancelled action leaves no process behind.
"""

import asyncio
import signal
import sys
import tempfile
from argparse import Namespace
from contextlib import closing
from pathlib import Path

from agent.config.errors import ConfigError
from agent.config.load import load
from agent.config.local_node import local_node
from agent.config.model import Config
from agent.config.toml.values import did_you_mean, show
from agent.core.effects import StartAction
from agent.core.enums import Action, Outcome
from agent.core.events import ActionFinished
from agent.core.ids import ActionId, NodeId, Tag
from agent.core.resources.machine import action_timeout_ms, max_total_ms
from agent.core.text.output import join_output
from agent.executor.actions import ActionRunner
from agent.executor.checks.health_checks import HealthMonitor
from agent.executor.checks.probe import build_probes
from agent.executor.factory import KitFactory
from agent.executor.starts.start_guards import describe_abandoned_guard, list_managed_units
from agent.system.clock import boottime_ms
from agent.system.text import one_line, shell_word
from agent.terminal import exits
from agent.terminal.output import print_error, print_json, print_line
from recovery_kits.registry import kits
from recovery_kits.systemd.guard import guard_files, may_start

STATE = Path("/var/lib/kagemusha/state.db")  # Exists once an agent has run on this host.


def try_action(options: Namespace) -> int:
    """Run a resource action as the agent would, with its timeout, and stream its output to stderr."""
    if STATE.exists() or options.socket.exists():
        print_error(
            "cannot try an action on a cluster node, because another node may be running the same resource",
            "use a host that is not in a cluster; on a node, use `kage start` or `kage recover`",
        )
        return exits.REFUSED
    try:
        config = load(options.file, kits())
    except ConfigError as error:
        print_error(str(error), f"kage check {shell_word(options.file)}")
        return exits.USAGE
    tag, requested = Tag(options.tag), options.node
    if tag not in config.resources:
        print_error(f"unknown resource {show(tag)}{did_you_mean(tag, config.resources)}")
        return exits.USAGE
    nodes = list(config.resources[tag].parameters)
    node = local_node(config, requested or None)
    if node not in nodes:
        node = None if requested else nodes[0]
    if node is None:
        print_error(f"{tag} is not configured on node {show(requested)}", f"its nodes are {', '.join(nodes)}")
        return exits.USAGE
    result = asyncio.run(_run(config, node, tag, Action(options.action)))
    detail = join_output(result.detail, result.output)
    if options.json:
        print_json({"outcome": result.outcome.value, "detail": detail})
    else:
        print_line(f"{options.action}: {result.outcome.value}" + (f": {detail}" if detail else ""))
    for unit in list_managed_units(config):
        if (unit.tag, unit.node) == (tag, node) and guard_files(unit.name) and not may_start(unit.name):
            problem, remedy = describe_abandoned_guard(unit.name, "this host")
            print_error(f"warning: {problem}", remedy)
    if result.outcome is Outcome.CANCELLED:
        print_error(
            "the action was cancelled and may have been partly executed",
            f"to clean up, run: kage kit try {shell_word(options.file)} {tag} remove",
        )
        return exits.INTERRUPTED
    return exits.OK if result.outcome is Outcome.OK else exits.REFUSED


async def _run(config: Config, node: NodeId, tag: Tag, action: Action) -> ActionFinished:
    results = list[ActionFinished]()

    def print_output(source: Tag, text: str) -> None:
        if source == tag:
            sys.stderr.write(f"{one_line(text)}\n")

    def on_progress(source: Tag, text: str) -> None:
        actions.record_progress(source, text)
        print_output(source, text)

    with tempfile.TemporaryDirectory(prefix="kage-try-") as directory:
        state = Path(directory) / "state"
        factory = KitFactory(
            node,
            config,
            Path(directory),
            state_dir=state,
            log_line=lambda source, line: print_output(Tag(source), line),
            progress=on_progress,
        )
        with closing(factory):
            async with asyncio.TaskGroup() as group:
                probes = build_probes(config, factory.make(config))
                monitors = {name: HealthMonitor(probe) for name, probe in probes.items()}
                actions = ActionRunner(group, boottime_ms, results.append, monitor_of=monitors.get)
                actions.use(factory.kits)
                if action is Action.CHECK and tag in monitors:
                    await monitors[tag].check_once()
                actions.start(_start_action_effect(config, tag, action))
                for signal_number in (signal.SIGINT, signal.SIGTERM):
                    asyncio.get_running_loop().add_signal_handler(signal_number, actions.cancel, ActionId(1))
                await actions.wait_until_idle()
    return results[0]


def _start_action_effect(config: Config, tag: Tag, action: Action) -> StartAction:
    hierarchy, limits = next(
        (spec.name, resource.limits)
        for spec in config.cluster.hierarchies
        for resource in spec.resources
        if resource.tag == tag
    )
    timeout_ms, max_timeout_ms = action_timeout_ms(limits, action), max_total_ms(limits, action)
    return StartAction(ActionId(1), hierarchy, tag, action, limit_ms=timeout_ms, most_ms=max_timeout_ms)
