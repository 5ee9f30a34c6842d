"""Waits for evidence that a protected service is healthy and that its standbys are ready, and reports it."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from agent.api.reports import ShortfallView, StandbyView
from agent.api.reports.readiness_checks import CheckId, effect_of, identify
from agent.api.reports.service_view import is_untested
from agent.config.model import Address
from agent.core.text.phrases import Phrase, message
from agent.executor.checks.port_checks import require_open_port
from agent.guided.recording import record_result
from agent.guided.steps import StepError
from agent.health.goals import Observation
from agent.health.health import warning_conditions
from agent.health.standby import is_ready_for_trial
from agent.protect.clients.address import configured_addresses, node_address
from agent.protect.cluster import Cluster, Plan
from agent.protect.standbys.standby import describe_exposed_originals
from agent.protect.standbys.takeover import describe_firewalls, describe_stranded_files, find_host_named_data
from agent.provision.entry_points.lookup import requested
from agent.system.text import shell_word
from agent.terminal import exits
from agent.terminal.output import print_error, print_json_line, print_line
from agent.terminal.sentences import Sentence
from agent.terminal.waiting.polling import Waiter

POLL_INTERVAL_S = 2.0
CONNECT_TIMEOUT_S = 5.0
# A standby may need this long for its next probe, or for an extended lease to end.
SETTLE_S = 60.0
_COPYABLE = {CheckId.SETTINGS_DIFFER, CheckId.FILE_DIFFERS, CheckId.CHANGED_ON_OWNER}
_STRAY = "the service also runs on this standby"


def report_result(cluster: Cluster, plan: Plan) -> int:
    """Print where the service runs and whether its standbys are ready, and return the exit code."""
    name, options = plan.hierarchy, cluster.options
    cluster.await_in_service(name)
    standbys, resync = _await_standbys(cluster, name, is_repeated=all(step.done for step in plan.steps))
    view = cluster.view(name)
    if view is None or view.owner is None:
        raise StepError(f"{name} is no longer in service", "`kage status` shows the reason")
    owner, address = view.owner, next(iter(configured_addresses(cluster, name)), None)
    faults = [
        f"{resource.tag}: {state.why or state.state}"
        for resource in view.resources
        if (state := resource.nodes[owner]).why or state.state not in {"ISP", "ISU"}
    ]
    missed, address_notes = plan.check_addresses(owner)
    faults += missed
    if address is not None and plan.port is not None and owner == cluster.me and not missed:
        faults += _connection_faults(address, plan.port)
    if requested(options) and plan.port is not None and owner == cluster.me:
        faults += _connection_faults(node_address(cluster, owner), plan.port)
    unready = [
        _with_held_files(name, standby, plan.held.get(standby.node, ()))
        for standby in standbys
        if not (is_ready_for_trial(standby) if options.test else standby.ready)
    ]
    problems = [*faults, *([resync] if resync else _describe_standbys(unready))]
    problems += [] if standbys else [Sentence(message("result-no-standby", name=name))]
    place = (
        message("result-runs", name=name, node=owner) if faults else _describe_health(name, owner, address)
    )
    verdict = Sentence(message("result", clauses=[place, *map(_describe_readiness, standbys)]))
    text = str(verdict)
    untested = [standby.node for standby in standbys if is_untested(standby.service)]
    target = f" --node {untested[0]}" if untested and len(standbys) > 1 else ""
    text += "" if problems or options.test else f" Test it: kage switchover {name}{target}"
    notes = [*plan.closing_notes, *address_notes, *find_host_named_data(cluster, view).describe()]
    notes += describe_firewalls(cluster, view, plan.port)
    notes += describe_stranded_files(cluster, name)
    if any(not step.done for step in plan.steps) and cluster.resources("filesystem", of=name):
        notes += describe_exposed_originals(cluster, name, list(view.nodes))
    record_result([verdict, *_advise(name, unready)], problems, notes, hierarchy=name)
    if options.json:
        result = {"hierarchy": name, "owner": owner, "address": address and str(address), "text": text}
        print_json_line(
            {**result, "ready": not problems, "untested": untested, "problems": problems, "notes": notes}
        )
    else:
        print_line("\n".join([*(f"Note: {note}" for note in notes), text]))
    if not problems:
        return exits.OK
    if resync:
        hint = "the resync continues; `kage mirror status` shows it"
    elif unready and not faults and all(standby.ready is None for standby in unready):
        hint = f"the cluster manages {name} now; `kage ready {name}` repeats the inconclusive check"
    else:
        hint = "fix this, then run the same command again"
    print_error("\n  ".join([f"{name} is not fully protected yet", *problems]), hint)
    return exits.TIMED_OUT if resync else exits.REFUSED


def _with_held_files(name: str, standby: StandbyView, held: Sequence[ShortfallView]) -> StandbyView:
    """Add the files that this run has held back, and drop the agents' advice to copy, which ignores them."""
    differences = [item for item in standby.shortfalls if identify(item) in _COPYABLE]
    if not (held and differences):
        return standby
    shortfalls = [
        replace(item, remedy=f"see `kage ready {name} --diff`", check=CheckId.NOT_FOLLOWED.value)
        if item in differences
        else item
        for item in standby.shortfalls
    ]
    return replace(standby, shortfalls=[*shortfalls, *held])


def _advise(name: str, unready: Sequence[StandbyView]) -> Iterator[str]:
    """Yield the next step for a user of the console, which cannot repair a standby."""
    if any(identify(item) in _COPYABLE for standby in unready for item in standby.shortfalls):
        yield Sentence(message("hint-settings-differ", name=name))
    elif unready:
        yield Sentence(message("hint-not-ready", name=name))


def _describe_health(name: str, owner: str, address: Address | None) -> Phrase:
    state = message("result-healthy", name=name, node=owner)
    return message("result-address", state=state, address=str(address)) if address else state


def _describe_readiness(standby: StandbyView) -> Phrase:
    if standby.ready is None:
        return message("result-unknown", node=standby.node)
    if standby.ready and is_untested(standby.service):
        return message("result-untested", node=standby.node)
    return message("result-ready" if standby.ready else "result-not-ready", node=standby.node)


def _await_standbys(cluster: Cluster, name: str, *, is_repeated: bool) -> tuple[list[StandbyView], str]:
    """Poll the standbys until they are ready or waiting cannot help. Also describe an unfinished resync."""

    def fetch_standbys() -> list[StandbyView]:
        views = [view for view in cluster.client.ready() if view.hierarchy == name]
        return [_with_strays(cluster, name, item) for view in views for item in view.standbys]

    def fetch() -> tuple[list[StandbyView], str]:
        resync = _describe_resync(cluster, name)
        return [] if resync else fetch_standbys(), resync

    def evaluate(report: tuple[list[StandbyView], str]) -> Observation:
        standbys, resync = report
        if resync:
            return Observation(text=resync, active=True)
        is_final = not any(_may_become_ready(item, is_repeated=is_repeated) for item in standbys)
        return Observation(reached=is_final, text=Sentence(message("progress-standbys")))

    waiter = Waiter(
        timeout_s=cluster.options.timeout / 1_000,
        idle_s=SETTLE_S,
        interval_s=POLL_INTERVAL_S,
        shows_progress=not cluster.options.json,
        interrupt_hint=f"`kage ready {name}` shows when the standbys can take over",
    )
    _, (standbys, resync) = waiter.until(fetch, evaluate)
    return fetch_standbys() if resync else standbys, resync


def _with_strays(cluster: Cluster, name: str, standby: StandbyView) -> StandbyView:
    """Count a unit that has been running on a standby all along as a shortfall.

    The agent only suspects such a stray, because it has never seen the check fail on that node.
    """
    conditions = {
        (view.node, view.kind, view.subject) for view in warning_conditions(cluster.client.status())
    }
    strays = [
        ShortfallView(
            about=tag,
            problem=_STRAY,
            remedy=f"on {standby.node}, run `sudo systemctl stop {shell_word(resource.get('unit'))}`",
            check=CheckId.STRAY.value,
        )
        for _, tag, resource in cluster.resources("systemd", of=name)
        if (standby.node, "stray-resource", tag) in conditions
    ]
    return replace(standby, ready=False, shortfalls=[*strays, *standby.shortfalls]) if strays else standby


def _may_become_ready(standby: StandbyView, *, is_repeated: bool) -> bool:
    """Return whether a standby lacks only what time can bring, such as the result of its next check.

    Before a repeated run, the operator may have stopped a stray, which the standby's next probe reveals.
    """
    return not standby.ready and all(
        effect_of(item, standby.node).is_passing or (is_repeated and item.problem == _STRAY)
        for item in standby.shortfalls
    )


def _describe_resync(cluster: Cluster, name: str) -> str:
    if not cluster.resources("mirror", of=name):
        return ""
    legs = [
        mirror.leg(node)
        for mirror in cluster.client.mirrors()
        for node in mirror.nodes
        if mirror.hierarchy == name
    ]
    copies = [
        message("progress-resync", node=leg.node, percent=f"{leg.percent or 0:.0f}")
        for leg in legs
        if leg is not None and leg.state in {"copying", "queued"}
    ]
    return Sentence(message("clauses", clauses=copies))


def _describe_standbys(standbys: Sequence[StandbyView]) -> Iterator[str]:
    for standby in standbys:
        for shortfall in standby.shortfalls:
            yield f"{standby.node}: {shortfall.about}: {shortfall.problem} ({shortfall.remedy})"
        if standby.why_unknown:
            yield f"{standby.node}: {standby.why_unknown}"


def _connection_faults(address: Address, port: int) -> list[str]:
    try:
        require_open_port(str(address), port, CONNECT_TIMEOUT_S)
    except OSError as error:
        remedy = "configure the service on every node to listen on all addresses, and restart it"
        return [f"cannot connect to port {port} of {address}: {error.strerror or error} ({remedy})"]
    return []
