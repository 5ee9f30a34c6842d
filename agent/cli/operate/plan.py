"""`kage plan`: a dry run that predicts the effect of a failure, a command or a configuration change."""

from argparse import Namespace

from msgspec.structs import replace

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.lookup import require_hierarchy
from agent.api.reports import PlanReport, PlanWanted, StandbyView
from agent.api.reports.configuration import APPLIED_WITHIN_S
from agent.api.reports.readiness_checks import SETTINGS_CHECKS, CheckId
from agent.cli.setup.config import read_overrides, read_validated_text
from agent.health.standby import describe_no_standby, ranked_standbys
from agent.terminal import exits
from agent.terminal.output import print_error, print_json
from agent.terminal.plan import needs_force, plan_page
from agent.terminal.screen import Screen
from agent.terminal.waiting.standby import best_standby, find_ready_standby


def show_plan(options: Namespace) -> int:
    """Run `kage plan`: show the predicted steps and outage of an event or a command.

    The exit code is 1 if the real command would be refused.
    """
    request = PlanWanted(event=options.event, name=str(options.name), node=options.node)
    return _show(options, AgentClient(options.socket).plan(request))


def show_switchover_plan(options: Namespace) -> int:
    """Run `kage plan switchover`, by default to the standby that `kage switchover` would choose."""
    if options.node is not None:
        return show_plan(options)
    client = AgentClient(options.socket)
    status = client.status()
    hierarchy = require_hierarchy(status, options.name)
    name = hierarchy.name
    if (best := best_standby(status, name)) is None:
        raise ApiError(f"no standby is eligible to take over {name}", f"`kage ready {name}` shows why")
    ready, standbys = find_ready_standby(client, name)
    following = {standby.node for standby in standbys if _awaits_settings(standby)}
    ready = ready or next((node for node in ranked_standbys(hierarchy) if node in following), None)
    report = client.plan(PlanWanted(event=options.event, name=str(options.name), node=ready or best))
    if ready is None and not report.unready_target:
        refusal = describe_no_standby(hierarchy, standbys)
        stated = [
            found.problem for standby in standbys for found in standby.shortfalls if found.problem in refusal
        ]
        remarks = [remark for remark in report.remarks if not any(problem in remark for problem in stated)]
        report = replace(report, unready_target=refusal, remarks=remarks)
    return _show(options, report)


def _awaits_settings(standby: StandbyView) -> bool:
    """Return whether a standby lacks only settings that are about to follow. A switchover waits for those."""
    return bool(standby.shortfalls) and all(
        found.check in {*SETTINGS_CHECKS, CheckId.FILE_DIFFERS} and not found.needs_operator
        for found in standby.shortfalls
    )


def show_config_plan(options: Namespace) -> int:
    """Show the predicted steps and outage of applying a configuration file, without applying it."""
    file = options.file or options.config
    if (text := read_validated_text(file)) is None:
        return exits.USAGE
    client = AgentClient(options.socket, APPLIED_WITHIN_S + 5)
    return _show(options, client.plan_config(text, str(file), allow=read_overrides(options)))


def _show(options: Namespace, report: PlanReport) -> int:
    screen = Screen.for_stdout()
    if options.json:
        print_json(report)
    elif report.refused:
        print_error(
            f"the operation would be refused: {report.refused}", "`kage status` shows the current state"
        )
    else:
        screen.show(plan_page(report, width=screen.width, bar="░" if screen.terminal else "-"))
    return exits.REFUSED if report.refused or needs_force(report) else exits.OK
