"""Plans `kage cluster destroy`: the services first, then the other hosts, and this host last.

Invariants:
- No host leaves while it runs a hierarchy, has a service to take back, or reaches a peer that may need its
  vote for one.
"""

import asyncio
from contextlib import closing
from functools import partial
from graphlib import TopologicalSorter

from msgspec.structs import replace

from agent.api.errors import Unreachable
from agent.api.reports import StatusReport
from agent.api.requests.hosts import Delegate
from agent.arbiters.contract import ArbiterError
from agent.arbiters.factory import open_arbiter
from agent.guided import conventions, host
from agent.guided.steps import Step, StepError
from agent.health.goals import Observation
from agent.protect.unprotect import archive, remote
from agent.protect.unprotect.claims import Claims
from agent.protect.unprotect.inventory import Inventory
from agent.protect.unprotect.options import DestroyOptions
from agent.protect.unprotect.records import Receipt
from agent.protect.unprotect.report import Report
from agent.protect.unprotect.service import Planner
from agent.reconfig.arbiter_admission import release
from agent.system.text import shell_word
from agent.terminal.waiting.polling import Waiter
from recovery_kits.systemd.guard import GUARDABLE

DEPARTURE_TIMEOUT_S = 180.0
_ARBITER_LEASE_MS = 20_000  # It gives each request to the arbiter 10 s.
_LOCAL_COMMAND = "`sudo kage cluster destroy --this-node`"


def plan(options: DestroyOptions, report: Report, claims: Claims | None = None) -> list[Step]:
    """Return the steps that remain. Raise StepError if one of them is known to be impossible."""
    report.text = "This host belongs to no cluster. You can remove the package, or run `kage init`."
    try:
        planner = Planner(options, report, claims)
    except Unreachable:
        if not archive.may_proceed_without_agent(options):
            raise
        return [archive.step(options, report)]
    steps = _plan_this_node(planner) if options.this_node else _plan_cluster(planner)
    return [*steps, archive.step(options, report)]


def _plan_cluster(planner: Planner) -> list[Step]:
    status, report = planner.status, planner.report
    if status.pools:
        raise StepError(
            f"systemd cannot take over the pool {status.pools[0]}; nothing was changed",
            "delete the managed pools with `kage config edit`, which stops their instances",
        )
    waits_for = {spec.name: spec.waits_for for spec in planner.config.cluster.hierarchies}
    names = list(TopologicalSorter(waits_for).static_order())[::-1]
    steps = _plan_unfinished(planner)
    for name in names:
        steps += planner.plan(name)
    peers = [node.name for node in status.nodes if node.standing == "alive"]
    steps += [
        Step(f"cluster removed from {node}", partial(_dismiss, planner, node), mark="~") for node in peers
    ]
    if others := [*planner.absent, *status.workers]:
        report.notes.append(f"this command cannot reach {', '.join(others)}. Run {_LOCAL_COMMAND} there.")
    if planner.config.arbiter is not None and not planner.absent:
        steps.append(Step("arbiter released for a new cluster", partial(_release_arbiter, planner), mark="~"))
    if planner.config.arbiter is not None or conventions.is_on_aws(planner.config.text):
        report.notes.append(
            "the cluster's AWS resources are not deleted. If `kage aws setup` created them, "
            f"`kage aws teardown {shell_word(status.cluster)}` removes them."
        )
    report.text = (
        f"The cluster {status.cluster} is destroyed. You can remove the package, or run `kage init`."
    )
    return steps


def _plan_unfinished(planner: Planner) -> list[Step]:
    """Return this node's remaining steps for the services that have already left the configuration."""
    configured = {view.name for view in planner.status.hierarchies}
    names = [name for name in planner.receipts if name not in configured]
    return [step for name in names for step in planner.plan_removed(name) if not step.done]


def _plan_this_node(planner: Planner) -> list[Step]:
    status, me, steps = planner.status, planner.me, _plan_unfinished(planner)
    has_peers = any(node.standing == "alive" for node in status.nodes) and not status.removed_by
    for view in status.hierarchies:
        is_busy = me in view.nodes and view.nodes[me].phase != "stopped"
        # Peers that were absent together with this node also have the hierarchy, but do not run it.
        is_abandoned = bool(planner.absent) and view.owner in {None, me, *planner.absent}
        if is_busy or (has_peers and not is_abandoned):
            raise StepError(
                f"the cluster still protects {view.name}, and may need {me}; nothing was changed",
                f"omit --this-node to destroy the whole cluster, or first run `kage node remove {me}`",
            )
        if me in view.nodes:
            inventory = Inventory(planner.config, view.name, me)
            applications = inventory.applications.values()
            units = tuple(item.unit for item in applications if item.unit and item.unit.endswith(GUARDABLE))
            receipt = Receipt(name=view.name, id="", node="", standbys=(me,), units=units, has_data=True)
            steps.append(planner.standby_step(replace(receipt, addresses=inventory.addresses)))
            planner.report.notes.append(
                f"{me} will never start {view.name} again. Continue only if another host has its data."
            )
    return steps


def _release_arbiter(planner: Planner) -> None:
    """Record the destruction in the arbiter. A failure only adds a note, because the arbiter may be gone."""
    config = planner.config

    async def release_all() -> None:
        for parameters in config.arbiters:
            arbiter = open_arbiter(
                parameters, config.cluster.name, region=config.aws.region, dead_after_ms=_ARBITER_LEASE_MS
            )
            with closing(arbiter):
                await release(arbiter, config)

    try:
        asyncio.run(release_all())
    except ArbiterError as error:
        planner.report.notes.append(
            f"the arbiter was not released, so delete its records before you reuse the name: {error}"
        )


def _dismiss(planner: Planner, node: str) -> None:
    """Have a peer remove the cluster from its host, and wait until its agent has stopped."""
    client, hint = planner.client, f"run {_LOCAL_COMMAND} on {node}, and then this command again"
    if remaining := client.status().hierarchies:
        raise StepError(f"{remaining[0].name} was added to the cluster in the meantime")
    request = Delegate(hierarchy="cluster", attempt=remote.new_attempt(), destroys=True)
    # The peer cannot report a result without its agent, so it first reports whether it would refuse.
    remote.run(client, node, replace(request, attempt=remote.new_attempt(), dry_run=True))
    host.require_success(node, client.host(node, request))

    def has_ended(status: StatusReport) -> Observation:
        return Observation(
            reached=all(peer.standing != "alive" for peer in status.nodes if peer.name == node)
        )

    waiter = Waiter(timeout_s=DEPARTURE_TIMEOUT_S, interval_s=remote.POLL_INTERVAL_S, interrupt_hint="")
    result, status = waiter.until(client.status, has_ended)
    if not result.reached:
        raise StepError("its agent is still running", hint, result.exit_code)
    if any(peer.name == node and peer.standing != "left" for peer in status.nodes):
        planner.report.notes.append(f"{node} did not confirm its stop. Run {_LOCAL_COMMAND} there.")
