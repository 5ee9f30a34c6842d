"""The verbs that start, stop, move and repair: ask the agent, then watch until it is so."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport, MoveReport
from agent.cli import exits
from agent.cli.common.polling import (
    Goal,
    Waited,
    in_service_on,
    out_of_service,
    recovered,
    stopped_alone,
    wait,
)
from agent.cli.operate import service_all
from agent.cli.ui.terminal import ProgressLine, complain, print_json, say


def bring_in_service(options: Namespace) -> int:
    """Start a hierarchy, or move it to another node."""
    if options.all or options.name is None:
        return _all(options, service_all.start)
    client = AgentClient(options.socket)
    answer = client.bring_in_service(options.name, options.node, options.owner_is_off)
    return follow(client, options, answer, in_service_on(options.node))


def take_out_of_service(options: Namespace) -> int:
    """Stop a hierarchy everywhere."""
    if options.all or options.name is None:
        return _all(options, service_all.stop)
    client = AgentClient(options.socket)
    return follow(client, options, client.take_out_of_service(options.name), out_of_service)


def recover(options: Namespace) -> int:
    """Repair a resource."""
    client = AgentClient(options.socket)
    return follow(client, options, client.recover(options.name), recovered(options.name))


def stop_alone(options: Namespace) -> int:
    """Stop one resource."""
    client = AgentClient(options.socket)
    answer = client.stop_alone(options.name, above=options.above)
    return follow(client, options, answer, stopped_alone(options.name))


def start_alone(options: Namespace) -> int:
    """Start it again."""
    client = AgentClient(options.socket)
    return follow(client, options, client.start_alone(options.name), recovered(options.name))


def confirm(options: Namespace) -> int:
    """Answer whether a lost owner's hierarchy shall be taken over; after a no there is nothing to watch."""
    client, take = AgentClient(options.socket), options.answer == "yes"
    options.no_wait = options.no_wait or not take
    answer = client.confirm(options.name, take=take)
    return follow(client, options, answer, in_service_on(None))


def _all(options: Namespace, run: Callable[[Namespace], int]) -> int:
    """Everything instead of one hierarchy."""
    if options.name is not None or not options.all:
        complain("name a hierarchy, or say --all", "kage status shows the names")
        return exits.USAGE
    if options.no_wait or getattr(options, "node", None) or getattr(options, "owner_is_off", None):
        what = "--all starts and stops one after the other: it takes --timeout and no other option"
        complain(what, "name a hierarchy to use them")
        return exits.USAGE
    return run(options)


def follow(client: AgentClient, options: Namespace, answer: AnswerReport, goal: Goal) -> int:
    """Say what was answered, watch until the goal is reached, and say how that ended: the exit code."""
    if answer.accepted and not options.json:
        say(answer.text)
    waited = _wait(client, options, goal) if answer.accepted and not options.no_wait else None
    if options.json:
        print_json(_report(answer, waited))
    elif not answer.accepted:
        complain(f"refused: {answer.text}", "`kage status` shows the current state")
    elif waited is not None and waited.reached:
        say(f"{waited.text}, after {waited.took_s:.1f} s")
    elif waited is not None:
        complain(waited.text, "`kage events` shows what happened; `kage status` shows the current state")
    if waited is not None and waited.timed_out:
        return exits.TIMED_OUT
    return exits.OK if answer.accepted and (waited is None or waited.reached) else exits.REFUSED


def _wait(client: AgentClient, options: Namespace, goal: Goal) -> Waited:
    with ProgressLine(wanted=not options.json, without_us="`kage status --watch` follows it") as progress:
        limit_s = None if options.timeout is None else options.timeout / 1_000
        return wait(client, options.name, goal, limit_s=limit_s, tell=progress.tell)


def _report(answer: AnswerReport, waited: Waited | None) -> MoveReport:
    if waited is None:
        return MoveReport(accepted=answer.accepted, reached=None, text=answer.text, took_ms=0)
    took_ms = round(waited.took_s * 1_000)
    return MoveReport(accepted=True, reached=waited.reached, text=waited.text, took_ms=took_ms)
