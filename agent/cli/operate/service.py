"""The subcommands that start, stop, move and recover hierarchies and resources.

Each one sends a command to the agent and then waits until the status shows the requested state.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable

from agent.api.analysis.lookup import find_hierarchy
from agent.api.client import AgentClient
from agent.api.reports import AnswerReport, MoveReport
from agent.cli import exits
from agent.cli.common.polling import (
    Goal,
    WaitResult,
    in_service_on,
    moved_to,
    out_of_service,
    recovered,
    resource_stopped,
    wait,
)
from agent.cli.operate import service_all
from agent.cli.ui.terminal import ProgressLine, print_error, print_json, print_line


def bring_in_service(options: Namespace) -> int:
    """Run `kage in-service`: start a hierarchy, switch it over to another node, or start everything."""
    if options.all or options.name is None:
        return _run_for_all(options, service_all.start)
    client = AgentClient(options.socket)
    before = find_hierarchy(client.status(), options.name) if options.node and not options.no_wait else None
    response = client.bring_in_service(
        options.name,
        options.node,
        options.owner_is_off,
        ignore_order=options.ignore_order,
        use_local_config=options.use_local_config,
        force=options.force,
    )
    goal = in_service_on(options.node) if before is None else moved_to(options.node, before)
    return await_result(client, options, response, goal)


def take_out_of_service(options: Namespace) -> int:
    """Run `kage out-of-service`: stop a hierarchy on every node, or stop all with `--all`."""
    if options.all or options.name is None:
        return _run_for_all(options, service_all.stop)
    client = AgentClient(options.socket)
    return await_result(client, options, client.take_out_of_service(options.name), out_of_service)


def recover(options: Namespace) -> int:
    """Run `kage recover`: retry a failed resource and wait until it is in service."""
    client = AgentClient(options.socket)
    return await_result(client, options, client.recover(options.name), recovered(options.name))


def stop_resource(options: Namespace) -> int:
    """Run `kage stop`: stop one resource while the rest of its hierarchy stays in service."""
    client = AgentClient(options.socket)
    response = client.stop_alone(options.name, above=options.above)
    return await_result(client, options, response, resource_stopped(options.name))


def start_resource(options: Namespace) -> int:
    """Run `kage start`: start a resource that was stopped with `kage stop`."""
    client = AgentClient(options.socket)
    return await_result(client, options, client.start_alone(options.name), recovered(options.name))


def confirm(options: Namespace) -> int:
    """Run `kage confirm`: approve or decline the failover of a hierarchy whose owner is lost.

    After approval, the command waits for the takeover. After a "no", it returns at once.
    """
    client, take = AgentClient(options.socket), options.answer == "yes"
    options.no_wait = options.no_wait or not take
    response = client.confirm(options.name, take=take)
    return await_result(client, options, response, in_service_on(None))


def _run_for_all(options: Namespace, run: Callable[[Namespace], int]) -> int:
    """Check that the other options are compatible with `--all`, then call `run`. Return the exit code."""
    if options.name is not None or not options.all:
        print_error("specify either a hierarchy or --all", "`kage status` lists the hierarchies")
        return exits.USAGE
    if options.no_wait or any(
        getattr(options, name, None)
        for name in ("node", "owner_is_off", "ignore_order", "use_local_config", "force")
    ):
        text = "--all handles the hierarchies in dependency order and accepts only the option --timeout"
        print_error(text, "to use options other than --timeout, specify a single hierarchy instead of --all")
        return exits.USAGE
    return run(options)


def await_result(client: AgentClient, options: Namespace, response: AnswerReport, goal: Goal) -> int:
    """Print the agent's response to a command, wait for `goal`, print the outcome, and return the exit code.

    There is no wait if the command was refused or `--no-wait` was given.
    """
    if response.accepted and not options.json:
        print_line(response.text)
    result = _wait(client, options, goal) if response.accepted and not options.no_wait else None
    if options.json:
        print_json(_move_report(response, result))
    elif not response.accepted:
        print_error(f"refused: {response.text}", "`kage status` shows the current state")
    elif result is not None and result.reached:
        print_line(f"{result.text} (took {result.took_s:.1f} s)")
    elif result is not None:
        print_error(result.text, "`kage events` shows what happened; `kage status` shows the current state")
    if result is not None and result.timed_out:
        return exits.TIMED_OUT
    return exits.OK if response.accepted and (result is None or result.reached) else exits.REFUSED


def _wait(client: AgentClient, options: Namespace, goal: Goal) -> WaitResult:
    with ProgressLine(
        enabled=not options.json, interrupt_hint="follow the progress with `kage status --watch`"
    ) as progress:
        timeout_s = None if options.timeout is None else options.timeout / 1_000
        return wait(client, options.name, goal, timeout_s=timeout_s, on_progress=progress.update)


def _move_report(response: AnswerReport, result: WaitResult | None) -> MoveReport:
    if result is None:
        return MoveReport(accepted=response.accepted, reached=None, text=response.text, took_ms=0)
    took_ms = round(result.took_s * 1_000)
    return MoveReport(
        accepted=True,
        reached=result.reached,
        text=result.text,
        took_ms=took_ms,
        rolled_back=result.rolled_back,
    )
