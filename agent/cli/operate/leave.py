"""`kage leave`: switch over or stop everything that runs on this node, before the host shuts down.

kagemusha-shutdown.service runs the command when systemd shuts the host down. The node does not take over any
hierarchy until its agent is restarted. Without `--force`, the command refuses to cost the cluster its quorum,
or to start a move that fails its checks. With `--require-handover`, it also refuses to stop a hierarchy that
no other node would take over. Unless the host is shutting down, the agent revokes a leave that fails.
"""

import os
from argparse import Namespace
from dataclasses import replace

from agent.api.client import AgentClient
from agent.api.reports import HierarchyView, MoveReport, StatusReport
from agent.cli.common import bystanders
from agent.cli.common.arguments import read_options
from agent.health.goals import Goal, Observation, describe_actions, in_service_on, is_making_progress
from agent.health.verdict import verdict_headline
from agent.system.systemd import sd_notify
from agent.terminal import exits
from agent.terminal.output import print_error, print_json, print_line
from agent.terminal.waiting.goals import observe
from agent.terminal.waiting.kills import KillReporter
from agent.terminal.waiting.moves import MoveWatcher
from agent.terminal.waiting.overtime import OvertimeWarnings
from agent.terminal.waiting.polling import Waiter, WaitOptions, WaitResult, all_of

EXIT_MARGIN_S = 30  # systemd kills the command this long after its own timeout.


def leave(options: Namespace) -> int:
    """Run `kage leave`: wait until this node has stopped its hierarchies and their new owners run them."""
    client = AgentClient(options.socket)
    before = client.status()
    moves = MoveWatcher(client, before)
    goals = {
        view.name: moves.departure(view.name, before.node, view)
        for view in before.hierarchies
        if view.owner == before.node
    }
    kills = KillReporter(client, is_own=lambda event: event.node == before.node)
    revocable = not _is_stop_command()
    is_forced = options.force or not revocable
    if revocable:  # A shutdown terminates every process, and must not wait for the search.
        bystanders.warn_before_moves(client, (view for view in before.hierarchies if view.name in goals))
    response = client.depart(
        keep_quorum=True,
        check_targets=not is_forced,
        keep_services=options.require_handover,
        revocable=revocable,
    )
    if not response.accepted:
        if not is_forced:
            return _report_refusal(response.text, json=options.json)
        print_error(f"warning: {response.text}")
        client.depart(revocable=revocable)
    result, after = _await_handover(client, options, moves, goals)
    kills.report()
    text = "; ".join(map(_describe_outcome, after.hierarchies)) or "There are no hierarchies to hand over"
    if options.json:
        print_json(kills.annotate((replace(result, text=text) if result.reached else result).to_report()))
    elif result.reached:
        print_line(f"{text} (took {result.took_s:.1f} s)")
    else:
        stays = f"{after.node} has not left; " if after.departing is False else ""
        print_error(
            f"not all hierarchies were handed over: {result.text}",
            f"{stays}`kage events` shows what happened",
        )
    kills.print_last_line(json=options.json)
    return result.exit_code


def _is_stop_command() -> bool:
    """Return whether systemd runs this command to stop a unit, which is when it sets SERVICE_RESULT.

    An operator's own shutdown unit may pass no `--force`. Its host shuts down whatever this command does, so
    a refusal would only skip the handover.
    """
    return "SERVICE_RESULT" in os.environ


def _report_refusal(reason: str, *, json: bool) -> int:
    if json:
        print_json(MoveReport(accepted=False, reached=False, text=reason, took_ms=0))
    else:
        print_error(
            f"refused: {reason}",
            "`kage ready` checks the standbys"
            if "--force" in reason
            else "bring the missing voters back first; to leave anyway, add --force",
        )
    return exits.REFUSED


def _await_handover(
    client: AgentClient, options: Namespace, moves: MoveWatcher, goals: dict[str, Goal]
) -> tuple[WaitResult, StatusReport]:
    """Wait until the handover is complete, and return the result and the last status.

    Without `--require-handover`, a stopped hierarchy that no other node takes over is no failure. During a
    host shutdown, the timeout starts when the local resources have stopped, which their own timeouts
    limit, and systemd would not restart an agent that exits.
    """
    waiter, unmet = Waiter.from_options(read_options(WaitOptions, options)), list[HierarchyView]()
    if _is_stop_command():
        waiter = replace(waiter, timeout_s=None, idle_s=waiter.timeout_s, reconnects=False)

    warnings = OvertimeWarnings(client)

    def evaluate(status: StatusReport) -> Observation:
        if waiter.shows_progress:
            warnings.update(status)
        for view in status.hierarchies:
            if view.name not in goals and _is_pending(status, view):  # An earlier command began this move.
                goals[view.name] = moves.departure(view.name, status.node)
        observations = [
            _observe_stay(status, view, goals.get(view.name))
            if status.departing is False
            else _observe_handover(status, view, goals.get(view.name), needs_owner=options.require_handover)
            for view in status.hierarchies
        ]
        unmet[:] = [
            view for view, seen in zip(status.hierarchies, observations, strict=True) if not seen.reached
        ]
        is_stopping = any(_is_stopping_locally(status, view) for view in unmet)
        if is_stopping and _is_stop_command():
            sd_notify.notify(f"EXTEND_TIMEOUT_USEC={options.timeout * 1_000 + EXIT_MARGIN_S * 1_000_000}")
        combined = all_of(observations)
        return replace(combined, active=is_stopping, has_overtime=is_stopping or combined.has_overtime)

    result, status = waiter.until(client.status, evaluate)
    if status.departing is False:
        is_back = bool(unmet) and all(in_service_on(status.node)(view).reached for view in unmet)
        return replace(result, rolled_back=is_back), status
    is_excused = not (result.timed_out or options.require_handover) and all(
        view.owner is None for view in unmet
    )
    return replace(result, reached=result.reached or is_excused), status


def _observe_handover(
    status: StatusReport, hierarchy: HierarchyView, goal: Goal | None, *, needs_owner: bool
) -> Observation:
    """Evaluate the handover of one hierarchy. `goal` is None if this node did not own it."""
    if not _is_stopped_locally(status, hierarchy):
        return Observation(text=_describe_progress(hierarchy))
    if goal is None or hierarchy.held:
        return Observation(reached=True)
    is_pending = _is_pending(status, hierarchy)
    if is_pending and hierarchy.owner in {None, status.node}:
        return Observation(text=_describe_progress(hierarchy))
    if hierarchy.owner == status.node:
        return Observation(reached=True)
    if hierarchy.owner is None and not needs_owner:
        return Observation(blocker=_describe_outcome(hierarchy))
    # A new owner may wait for other hierarchies indefinitely. Those that are moving have goals of their own.
    is_left_waiting = bool(hierarchy.awaited) and not is_pending
    observation = Observation(reached=True) if is_left_waiting else observe(status, hierarchy.name, goal)
    return replace(observation, reached=observation.reached and not is_pending)


def _observe_stay(status: StatusReport, hierarchy: HierarchyView, goal: Goal | None) -> Observation:
    """Evaluate one hierarchy after the leave was revoked, or was forgotten by a restarted agent."""
    if goal is None or hierarchy.held:
        return Observation(reached=True)
    observation = observe(status, hierarchy.name, goal)
    is_probing = any(path.state == "pending" for path in hierarchy.client_paths)
    if observation.rolled_back or is_probing or not in_service_on(status.node)(hierarchy).reached:
        return observation
    return Observation(blocker=_describe_outcome(hierarchy))  # An alarm with the cause may still arrive.


def _is_pending(status: StatusReport, hierarchy: HierarchyView) -> bool:
    """Return whether this node is leaving, but would still take the hierarchy back."""
    return bool(status.departing) and status.node in hierarchy.nodes and hierarchy.nodes[status.node].eligible


def _is_stopped_locally(status: StatusReport, hierarchy: HierarchyView) -> bool:
    state = hierarchy.nodes.get(status.node)
    return state is None or state.phase == "stopped"


def _is_stopping_locally(status: StatusReport, hierarchy: HierarchyView) -> bool:
    """Return whether this node is stopping the hierarchy, or is waiting for its dependents to stop first."""
    if (state := hierarchy.nodes.get(status.node)) is None:
        return False
    if state.waits is not None and state.waits.reason == "stop_order":
        return True
    return state.phase == "stopping" and is_making_progress(hierarchy)


def _describe_outcome(hierarchy: HierarchyView) -> str:
    """Describe where a hierarchy runs after the handover, and how to start it if maintenance blocks that."""
    text, maintenance = f"{hierarchy.name} is {verdict_headline(hierarchy)}", hierarchy.maintenance
    if maintenance is None or maintenance.stops or hierarchy.owner is not None:
        return text
    return (
        f"{text}: the hierarchy is in maintenance, so no other node takes "
        "over. To start it on another node, run: "
        f"kage start {hierarchy.name} --hierarchy"
    )


def _describe_progress(hierarchy: HierarchyView) -> str:
    return describe_actions(hierarchy) or f"{hierarchy.name} is {verdict_headline(hierarchy)}"
