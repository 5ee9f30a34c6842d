"""`kage maintenance`: ask the agent, then watch until every node knows and all is stopped or moved."""

from __future__ import annotations

import time
from argparse import Namespace

from agent.api.analysis.lookup import find_hierarchy
from agent.api.client import AgentClient
from agent.api.reports import HierarchyView, MoveReport, StatusReport
from agent.cli import exits
from agent.cli.common.polling import POLL_S
from agent.cli.ui.terminal import ProgressLine, complain, print_json, say


def begin(options: Namespace) -> int:
    """Put a node, a hierarchy or all of these in maintenance."""
    return _ask(options, for_ms=options.for_ms, why=options.why, stop=options.stop, move=options.move)


def end(options: Namespace) -> int:
    """Take them out again."""
    options.stop = options.move = False
    options.timeout = 10_000
    return _ask(options, for_ms=0)


def _ask(
    options: Namespace, *, for_ms: int | None, why: str = "", stop: bool = False, move: bool = False
) -> int:
    if (options.name is None) is not options.all:
        complain("name a node or a hierarchy, or say --all", "kage status shows the names")
        return exits.USAGE
    client, began = AgentClient(options.socket), time.monotonic()
    answer = client.maintain(options.name, for_ms=for_ms, why=why, stop=stop, move=move)
    if not answer.accepted:
        if options.json:
            print_json(MoveReport(accepted=False, reached=None, text=answer.text, took_ms=0))
        else:
            complain(f"refused: {answer.text}")
        return exits.REFUSED
    if not options.json:
        say(answer.text)
    left, status = _wait(client, options, began)
    absent = [each.name for each in status.nodes if each.standing not in {"self", "alive"}]
    if options.json:
        took_ms = round((time.monotonic() - began) * 1_000)
        print_json(MoveReport(accepted=True, reached=not left, text=left or answer.text, took_ms=took_ms))
    elif left:
        complain(f"not reached in time: {left}", "`kage status` shows the current state")
    else:
        for each in status.hierarchies if options.move else ():
            if each.owner == options.name:
                say(f"{each.name} stays: it is in maintenance itself")
        for name in absent:
            say(f"{name} can't be reached; it learns of this from another node when it is back")
    return exits.TIMED_OUT if left else exits.OK


def _wait(client: AgentClient, options: Namespace, began: float) -> tuple[str, StatusReport]:
    """What is left to do when everything is done, or the time is over."""
    until = began + options.timeout / 1_000
    with ProgressLine(wanted=not options.json, without_us="`kage status --watch` follows it") as progress:
        while True:
            status = client.status()
            left = _left(status, options)
            if not left or time.monotonic() >= until:
                return left, status
            progress.tell(left)
            time.sleep(POLL_S)


def _left(status: StatusReport, options: Namespace) -> str:
    node = next((each for each in status.nodes if each.name == options.name), None)
    named = find_hierarchy(status, options.name) if options.name is not None and node is None else None
    hierarchies = status.hierarchies if options.all else [named] if named is not None else []
    known = [each.maintenance for each in hierarchies] + [node.maintenance if node is not None else None]
    unheard = {name for each in known if each is not None for name in each.unheard}
    if unheard:
        return f"{', '.join(sorted(unheard))} doesn't know of it yet"
    if options.stop and (runs := [each.name for each in hierarchies if not _is_down(each)]):
        return f"{', '.join(runs)} is being stopped"
    stays = [each for each in status.hierarchies if each.owner == options.name and each.maintenance is None]
    return "; ".join(_still_there(each, options.name) for each in stays) if options.move else ""


def _is_down(hierarchy: HierarchyView) -> bool:
    return hierarchy.owner is None and {on.phase for on in hierarchy.nodes.values()} <= {"stopped", "unknown"}


def _still_there(hierarchy: HierarchyView, node: str) -> str:
    others = {name: on for name, on in hierarchy.nodes.items() if name != node}
    if any(on.eligible for on in others.values()):
        return f"{hierarchy.name} is being moved"
    why = "; ".join(f"{name}: {on.why_not or 'not now'}" for name, on in others.items())
    return f"{hierarchy.name} stays until another node can take it ({why or 'it has no other node'})"
