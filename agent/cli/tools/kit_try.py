"""`kage kit try`: one action of one resource, on a machine that belongs to no cluster.

Keeps: nothing is tried where an agent has ever been: another node may run the very same thing; what is ended
early leaves no process behind.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import tempfile
from argparse import Namespace
from contextlib import closing
from pathlib import Path

from agent.cli import exits
from agent.cli.ui.terminal import complain, print_json, say
from agent.config.errors import ConfigError
from agent.config.load import load
from agent.config.model import Config
from agent.config.toml.values import did_you_mean, show
from agent.core.effects import StartAction
from agent.core.enums import Action, Outcome
from agent.core.events import ActionFinished
from agent.core.ids import ActionId, NodeId, Tag
from agent.core.resources.machine import limit_ms, most_ms
from agent.executor.actions import Actions
from agent.executor.factory import KitFactory
from agent.system.clock import boottime_ms
from agent.system.hostname import this_node
from agent.system.text import one_line
from recovery_kits.registry import kits

STATE = Path("/var/lib/kagemusha/state.db")  # of an agent


def try_action(options: Namespace) -> int:
    """Run it as the agent would, with its limit; what its commands print is shown as it comes."""
    if STATE.exists() or options.socket.exists():
        complain(
            "this machine is a node of a cluster, and another one may run the same thing",
            "try it on a machine of its own; on a node: kage in-service, kage recover",
        )
        return exits.REFUSED
    try:
        config = load(options.file, kits())
    except ConfigError as problem:
        complain(str(problem), f"kage check {options.file}")
        return exits.USAGE
    tag, wanted = Tag(options.tag), options.node
    if tag not in config.resources:
        complain(f"no resource is called {show(tag)}{did_you_mean(tag, config.resources)}")
        return exits.USAGE
    nodes = list(config.resources[tag].parameters)
    node = this_node(nodes, wanted) if wanted else this_node(nodes, None) or nodes[0]
    if node is None:
        complain(f"{show(wanted)} doesn't run {tag}", f"its nodes are {', '.join(nodes)}")
        return exits.USAGE
    end = asyncio.run(_run(config, node, tag, Action(options.action)))
    if options.json:
        print_json({"outcome": end.outcome.value, "detail": end.detail})
    else:
        say(f"{options.action}: {end.outcome.value}" + (f": {end.detail}" if end.detail else ""))
    if end.outcome is Outcome.CANCELLED:
        complain(
            "it was ended early, and may have done a part of its work",
            f"kage kit try {options.file} {tag} remove",
        )
        return exits.INTERRUPTED
    return exits.OK if end.outcome is Outcome.OK else exits.REFUSED


async def _run(config: Config, node: NodeId, tag: Tag, action: Action) -> ActionFinished:
    ended = list[ActionFinished]()

    def tell(of: Tag, text: str) -> None:
        if of == tag:
            sys.stderr.write(f"{one_line(text)}\n")

    def progressed(of: Tag, text: str) -> None:
        actions.progressed(of, text)
        tell(of, text)

    with tempfile.TemporaryDirectory(prefix="kage-try-") as directory:
        state = Path(directory) / "state"
        box = KitFactory(
            node,
            config,
            Path(directory),
            state_dir=state,
            log_line=lambda of, line: tell(Tag(of), line),
            progress=progressed,
        )
        with closing(box):
            async with asyncio.TaskGroup() as group:
                actions = Actions(group, boottime_ms, ended.append)
                actions.use(box.make(config))
                actions.start(_order(config, tag, action))
                for number in (signal.SIGINT, signal.SIGTERM):
                    asyncio.get_running_loop().add_signal_handler(number, actions.cancel, ActionId(1))
                await actions.idle()
    return ended[0]


def _order(config: Config, tag: Tag, action: Action) -> StartAction:
    hierarchy, limits = next(
        (spec.name, each.limits)
        for spec in config.cluster.hierarchies
        for each in spec.resources
        if each.tag == tag
    )
    limit, most = limit_ms(limits, action), most_ms(limits, action)
    return StartAction(ActionId(1), hierarchy, tag, action, limit_ms=limit, most_ms=most)
