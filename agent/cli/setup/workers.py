"""The worker side of `kage node add | remove | replace`.

A change of the workers restarts the voters' agents, whereas a change of a pool's nodes reconfigures its load
balancer, which only a running agent can do. A command therefore applies them as separate changes.

Invariants:
- Every change is validated before the first one is applied.
- A reachable worker leaves its pools only after its instances have been drained and stopped.
"""

import time
import tomllib
from argparse import Namespace
from collections.abc import Sequence
from typing import NamedTuple

from agent.api.client import AgentClient
from agent.api.reports import ChangeReport
from agent.api.reports.configuration import APPLIED_WITHIN_S
from agent.cli.common.drain import describe_pending_instances
from agent.cli.common.workers import pools_of, worker_view
from agent.cli.setup.config import apply_config_text, print_diff, read_change_options
from agent.cli.ui.pool_warnings import fetch_managed_pools
from agent.terminal import exits
from agent.terminal.output import print_error, print_line, print_response
from agent.terminal.waiting.config_changes import follow_change
from agent.terminal.waiting.polling import Waiter, pending
lazy from agent.config.edit import (
    with_node_overrides,
    with_pool_worker,
    with_replacement_host,
    with_worker,
    without_node,
    without_pool_worker,
)
lazy from agent.config.errors import ConfigError
lazy from agent.config.load import digest_of, parse
lazy from agent.config.toml.editor import ConfigEditError
lazy from recovery_kits.registry import kits

DRAIN_TIMEOUT_MS = 3_600_000  # Applies without --timeout. The pools' own limits normally end a drain earlier.


class _Step(NamedTuple):
    """One configuration change: a description that follows "to", and the resulting text."""

    action: str
    text: str


def add(options: Namespace, text: str) -> int:
    """Add a worker to the cluster, and then to the pools of `--pool`. Raise ConfigEditError on failure."""
    added = with_worker(text, options.node, dict(options.addresses))
    steps = [_Step(f"add {options.node} to the cluster", added), _pool_step(options, added)]
    return _print_next_step(options, _apply(options, text, steps))


def replace(options: Namespace, text: str) -> int:
    """Assign a worker's name to a new host. Raise ConfigEditError if the text cannot be edited."""
    node, values, addresses = options.node, tomllib.loads(text), dict(options.addresses)
    view = worker_view(node, values, AgentClient(options.socket).run_pools())
    steps, moved = [], text
    if not addresses.items() <= view.addresses.items():
        if view.reachable:
            print_error(
                f"cannot change the addresses of {node}: its agent is still running",
                f"run `kage maintenance on {node} --move`, stop its agent, and repeat this command",
            )
            return exits.REFUSED
        # The worker's address is also that of a backend, so it leaves the balanced pools for the change.
        pools = pools_of(node, values)
        balanced = [name for name, pool in pools.items() if "port" in pool and len(pool["nodes"]) > 1]
        outside, moved = (
            without_pool_worker(text, node, balanced),
            with_replacement_host(text, node, addresses),
        )
        steps = [
            _Step(f"take {node} out of {', '.join(balanced)}", outside),
            _Step(f"change the addresses of {node}", with_replacement_host(outside, node, addresses)),
        ]
    return _print_next_step(options, _apply(options, text, [*steps, _pool_step(options, moved)]))


def remove(options: Namespace, text: str) -> int:
    """Drain a worker, and remove it from its pools and the cluster. Raise ConfigEditError on failure."""
    node = options.node
    pools = pools_of(node, tomllib.loads(text))
    for name, pool in pools.items():
        if (minimum := pool.get("min", pool.get("least", 1))) >= len(pool["nodes"]):
            print_error(
                f"cannot remove {node}: pool {name} would have fewer workers than its minimum of {minimum}",
                f"first add a worker with `kage node add NODE PATH=ADDRESS --worker --pool {name}`, or use "
                "`kage config apply` to lower `min` or to delete the pool",
            )
            return exits.REFUSED
    outside = without_pool_worker(text, node, pools)
    steps = [
        _Step(f"take {node} out of {', '.join(pools)}", outside),
        _Step(f"remove {node} from the cluster", without_node(outside, node)),
    ]
    code = _apply(options, text, steps, drains=bool(pools))
    if code == exits.OK and not options.dry_run:
        _report(
            options, f"Next, run `systemctl disable --now kagemusha` on {node}, if its host still exists."
        )
    return code


def _pool_step(options: Namespace, text: str) -> _Step:
    """Return the change that applies `--pool` and `--set` to `text`."""
    managed = [name for name, pool in tomllib.loads(text).get("pool", {}).items() if "nodes" in pool]
    if unknown := [name for name in options.pools if name not in managed]:
        raise ConfigEditError(
            f"{unknown[0]} is not a managed pool. The managed pools are: {', '.join(managed) or 'none'}"
        )
    text = with_node_overrides(
        with_pool_worker(text, options.node, options.pools), options.node, dict(options.settings)
    )
    return _Step(f"configure the pools of {options.node}", text)


def _apply(options: Namespace, active: str, steps: Sequence[_Step], *, drains: bool = False) -> int:
    """Validate and apply the steps in order, print one result, and return the exit code.

    If `drains` is set, first move the worker's instances to other workers.
    """
    previous = [active, *(step.text for step in steps)]
    steps = [step for step, before in zip(steps, previous, strict=False) if step.text != before]
    if not steps:
        return apply_config_text(read_change_options(options), active, digest_of(active))
    _validate(options, steps)
    if options.dry_run:
        return _preview(options, active, steps, drains=drains)
    if drains:
        # A change that the agents would reject must not cost a drain.
        if not (report := _submit(options, active, steps[0], dry_run=True)).accepted:
            return print_response(report, "nothing was changed", json=options.json, refusal_prefix="")
        if code := _drain(options):
            return code
    reports = []
    for index, step in enumerate(steps):
        _report(options, f"Step {index + 1} of {len(steps)}: {step.action}.")
        try:
            report = _submit(options, active, step)
        except KeyboardInterrupt:
            print_error("the change is incomplete", _describe_remaining(steps[index:]))
            raise
        if report.outcome == "pending" or not report.accepted:
            hint = (
                _describe_remaining(steps[index:])
                if index or report.outcome == "pending"
                else "nothing was changed"
            )
            code = print_response(report, hint, json=options.json, refusal_prefix="")
            return exits.TIMED_OUT if report.outcome == "pending" else code
        if drains and index == 0:  # The worker stores its maintenance, which must not outlast its removal.
            AgentClient(options.socket).maintain(options.node, for_ms=0)
        active = step.text
        reports.append(report)
    return print_response(reports[-1], "", json=options.json)


def _validate(options: Namespace, steps: Sequence[_Step]) -> None:
    """Raise ConfigEditError unless the text of every step is a valid configuration."""
    for step in steps:
        try:
            parse(step.text, options.config, kits(), None)
        except ConfigError as error:
            raise ConfigEditError(f"cannot {step.action}, so nothing was changed:\n{error}") from error


def _preview(options: Namespace, active: str, steps: Sequence[_Step], *, drains: bool) -> int:
    """Show the steps and their combined diff. The agents can evaluate only the first step in advance."""
    if not options.json:
        print_diff(active, steps[-1].text, "active", "new")
        actions = [f"drain the instances on {options.node}"] * drains + [step.action for step in steps]
        print_line(f"The command would {', then '.join(actions)}. The first configuration change:")
    report = _submit(options, active, steps[0], dry_run=True)
    return print_response(report, "nothing was changed", json=options.json, refusal_prefix="")


def _submit(options: Namespace, active: str, step: _Step, *, dry_run: bool = False) -> ChangeReport:
    """Replace the configuration `active` on every voter, and wait for the result."""
    started_at = time.monotonic()
    report = AgentClient(options.socket, APPLIED_WITHIN_S + 5).apply_config(
        step.text,
        dry_run=dry_run,
        instead_of=digest_of(active),
        lose_quorum=options.force,
        timeout_ms=options.timeout,
    )
    if report.outcome != "pending":
        return report
    return follow_change(options.socket, report, started_at, timeout_ms=options.timeout, json=options.json)


def _describe_remaining(steps: Sequence[_Step]) -> str:
    return (
        f"it remains to {', then '.join(step.action for step in steps)}. After `kage config wait`, repeat "
        "`kage node remove`, or run `kage node replace` with --pool and --set; check the pools' min and max"
    )


def _drain(options: Namespace) -> int:
    """Move the worker's instances as `kage maintenance on NODE --move` does, and return the exit code."""
    client, node = AgentClient(options.socket), options.node
    states = [(pool, view) for pool in client.run_pools() for view in pool.instances if view.node == node]
    if any(view.state == "lost" for _, view in states):
        _report(options, f"{node} is unreachable, so its instances cannot be drained or stopped.")
        return exits.OK
    for pool, view in states:
        if view.belongs and pool.maintenance:
            print_error(
                f"cannot drain {node}: pool {pool.name} is in maintenance",
                f"stop the instance with `kage pool stop {pool.name} --node {node}`, and repeat this command",
            )
            return exits.REFUSED
    response = client.maintain(node, for_ms=None, why="kage node remove", move=True)
    if not response.accepted:
        return print_response(response, f"{node} was not removed", json=options.json)
    _report(options, f"Draining the instances on {node}.")
    hint = f"repeat this command to continue, or cancel the removal with `kage maintenance off {node}`"
    timeout_s = (options.timeout or DRAIN_TIMEOUT_MS) / 1_000
    waiter = Waiter(timeout_s=timeout_s, shows_progress=not options.json, interrupt_hint=hint)
    result, remaining = waiter.until(lambda: _describe_drain(client, node), pending)
    if not result.reached:
        print_error(f"timed out while draining {node}: {remaining}", hint)
    return result.exit_code


def _describe_drain(client: AgentClient, node: str) -> str:
    pools = fetch_managed_pools(client)
    return describe_pending_instances(pools, node) if pools else "waiting for a pool coordinator"


def _print_next_step(options: Namespace, code: int) -> int:
    if code == exits.OK and not options.dry_run:
        _report(
            options,
            f"Next, run `kage node invite {options.node}` on this node, and `kage join` on the new host.",
        )
    return code


def _report(options: Namespace, text: str) -> None:
    if not options.json:
        print_line(text)
