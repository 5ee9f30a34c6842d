"""`kage maintenance`: turn maintenance mode on or off.

The command waits until every reachable node has the change and any requested stop or move has completed.
"""

from argparse import Namespace
from dataclasses import replace
from functools import partial

from agent.api.client import AgentClient
from agent.api.lookup import find_hierarchy
from agent.api.reports import HierarchyView, MoveReport, StatusReport
from agent.api.reports.pools import PoolShown
from agent.cli.common import bystanders
from agent.cli.common.arguments import read_options
from agent.cli.common.drain import describe_pending_instances
from agent.health.goals import Goal, Observation, phase_on, stopped_everywhere
from agent.terminal import exits
from agent.terminal.output import describe_refusal, print_error, print_json, print_line
from agent.terminal.waiting.goals import observe
from agent.terminal.waiting.kills import KillReporter
from agent.terminal.waiting.moves import MoveWatcher
from agent.terminal.waiting.overtime import OvertimeWarnings
from agent.terminal.waiting.polling import Waiter, WaitOptions, WaitResult, all_of, pending


def enable_maintenance(options: Namespace) -> int:
    """Run `kage maintenance on`: put a node, a hierarchy or all hierarchies in maintenance mode."""
    return _set_maintenance(
        options, for_ms=options.for_ms, reason=options.why, stop=options.stop, move=options.move
    )


def disable_maintenance(options: Namespace) -> int:
    """Run `kage maintenance off`: take a node, a hierarchy or all hierarchies out of maintenance mode."""
    options.stop = options.move = False
    options.timeout = 10_000
    return _set_maintenance(options, for_ms=0)


def _set_maintenance(
    options: Namespace, *, for_ms: int | None, reason: str = "", stop: bool = False, move: bool = False
) -> int:
    if (options.name is None) is not options.all:
        print_error("specify either a node, a hierarchy or --all", "`kage status` lists the names")
        return exits.USAGE
    client = AgentClient(options.socket)
    evacuation = _Evacuation(client, options.name) if move else None
    if evacuation is not None:
        bystanders.warn_before_moves(client, evacuation.departing)
    kills = KillReporter(client)
    response = client.maintain(options.name, for_ms=for_ms, why=reason, stop=stop, move=move)
    if not response.accepted:
        if options.json:
            print_json(MoveReport(accepted=False, reached=None, text=response.text, took_ms=0))
        else:
            print_error(describe_refusal(response))
        return exits.REFUSED
    if not options.json:
        print_line(response.text)
    result, status = _wait(client, options, evacuation)
    if result.timed_out and evacuation is not None and evacuation.cancel_wait_for_aws(status):
        advice = "The move is cancelled; repeat the command when AWS has recovered"
        result = replace(result, text=f"{result.text.removesuffix('.')}. {advice}")
    if stop or move:
        kills.report()
    if options.json:
        report = (replace(result, text=response.text) if result.reached else result).to_report()
        print_json(kills.annotate(report))
    elif result.reached:
        _print_exceptions(status, options)
    else:
        stays = "" if result.timed_out else f"{options.name or 'every hierarchy'} stays in maintenance; "
        print_error(result.text, f"{stays}`kage status` shows the current state")
    kills.print_last_line(json=options.json)
    return result.exit_code


def _print_exceptions(status: StatusReport, options: Namespace) -> None:
    """Name the hierarchies and nodes that a completed change has not affected."""
    absent = [node.name for node in status.nodes if node.standing not in {"self", "alive"}]
    for hierarchy in status.hierarchies if options.move else ():
        if hierarchy.owner == options.name:
            print_line(f"{hierarchy.name} was not moved because the hierarchy itself is in maintenance.")
    for name in absent:
        print_line(
            f"{name} is unreachable; it will receive the change of maintenance "
            "mode from a peer when it reconnects."
        )


class _Evacuation:
    """The moves with which a node in maintenance gives up its hierarchies."""

    def __init__(self, client: AgentClient, node: str) -> None:
        before = client.status()
        self._node, self._moves, self._goals = node, MoveWatcher(client, before), dict[str, Goal]()
        # A repeated command also waits for the starts that its first run may have caused.
        is_repeated = any(
            view.name == node and view.maintenance and view.maintenance.moves for view in before.nodes
        )
        self._client = client
        self._is_repeated = is_repeated
        self.departing = [view for view in before.hierarchies if view.owner == node and not view.maintenance]
        for view in before.hierarchies:
            is_starting = node in view.nodes and phase_on(view, view.owner or "") == "starting"
            if view.owner == node or (is_repeated and is_starting):
                self._goals[view.name] = self._moves.departure(view.name, node, view)

    def evaluate(self, status: StatusReport) -> Observation:
        """Evaluate the goal that every hierarchy that must leave the node is in service elsewhere."""
        return all_of(
            self._evaluate_move(status, view)
            for view in status.hierarchies
            if view.maintenance is None and not view.held
        )

    def has_left(self, status: StatusReport) -> bool:
        """Return whether the node had hierarchies to move, and has released all of them."""
        moved = [view for view in status.hierarchies if view.name in self._goals and view.maintenance is None]
        return bool(moved) and all(view.owner != self._node for view in moved)

    def cancel_wait_for_aws(self, status: StatusReport) -> bool:
        """Withdraw this command's moves if only AWS delays them, and return whether they were withdrawn.

        Otherwise, a service would be interrupted at an unknown time after its command has failed.
        """
        is_moving = any(view.move for view in status.hierarchies if view.name in self._goals)
        remaining = [
            view for view in status.hierarchies if view.owner == self._node and view.maintenance is None
        ]
        is_requested = any(node.maintenance for node in status.nodes if node.name == self._node)
        if self._is_repeated or is_moving or not (is_requested and remaining):
            return False
        return (
            all(map(self._moves.awaits_aws, remaining))
            and self._client.cancel_evacuation(self._node).accepted
        )

    def _evaluate_move(self, status: StatusReport, view: HierarchyView) -> Observation:
        name, is_here = view.name, view.owner == self._node
        if name in status.pools:
            text = f"waiting for the coordinator to replace and drain {name}; see `kage pools`"
            return Observation(reached=not is_here, text=text)
        if is_here and name not in self._goals:
            self._goals[name] = self._moves.departure(name, self._node, view)
        if name not in self._goals:
            return Observation(reached=True)
        # A node in maintenance remains eligible only for a hierarchy that it would take back.
        is_in_maintenance = any(node.maintenance for node in status.nodes if node.name == self._node)
        is_pending = is_in_maintenance and self._node in view.nodes and view.nodes[self._node].eligible
        observation = observe(status, name, self._goals[name])
        return replace(observation, reached=observation.reached and not is_pending)


def _wait(
    client: AgentClient, options: Namespace, evacuation: _Evacuation | None
) -> tuple[WaitResult, StatusReport]:
    """Wait until the change is complete, and return the result and the last status.

    `--timeout` does not limit the starts on other nodes, because existing scripts allow no time for them.
    """
    waiter, fetch = Waiter.from_options(read_options(WaitOptions, options)), partial(_fetch, client, options)
    warnings = OvertimeWarnings(client)

    def goal(reports: tuple[StatusReport, list[PoolShown] | None]) -> Observation:
        if waiter.shows_progress and (options.stop or options.move):
            warnings.update(reports[0])
        return _evaluate(reports, options=options, evacuation=evacuation)

    result, (status, _) = waiter.until(fetch, goal)
    if result.timed_out and evacuation is not None and evacuation.has_left(status):
        rest, (status, _) = replace(waiter, timeout_s=None).until(fetch, goal)
        result = replace(rest, took_s=result.took_s + rest.took_s)
    return result, status


def _fetch(client: AgentClient, options: Namespace) -> tuple[StatusReport, list[PoolShown] | None]:
    """Fetch the status, and the pools to wait for if the command names a pool or a worker."""
    status = client.status()
    if not (status.workers and options.name in {*status.pools, *status.workers}):
        return status, None
    return status, client.run_pools() if options.stop or options.move else []


def _evaluate(
    reports: tuple[StatusReport, list[PoolShown] | None],
    *,
    options: Namespace,
    evacuation: _Evacuation | None,
) -> Observation:
    """Evaluate the goal that the nodes have the change, and that its stops and moves are complete."""
    status, pools = reports
    if pools is not None:
        return pending(describe_pending_instances(pools, options.name))
    node = next((view for view in status.nodes if view.name == options.name), None)
    named = find_hierarchy(status, options.name) if options.name is not None and node is None else None
    hierarchies = status.hierarchies if options.all else [named] if named is not None else []
    records = [view.maintenance for view in hierarchies] + [node.maintenance if node is not None else None]
    unacknowledged = {name for record in records if record is not None for name in record.unheard}
    if unacknowledged:
        return pending(
            f"waiting for {', '.join(sorted(unacknowledged))} to acknowledge the change of maintenance mode"
        )
    if options.stop:
        return all_of(observe(status, view.name, stopped_everywhere) for view in hierarchies)
    return Observation(reached=True) if evacuation is None else evacuation.evaluate(status)
