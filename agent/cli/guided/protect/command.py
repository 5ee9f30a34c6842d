"""The entry point of `kage protect`, which selects the procedure for the service and reports the result."""

from __future__ import annotations

from argparse import Namespace
from tomllib import TOMLDecodeError

from agent.cli import exits
from agent.cli.guided.protect import database, service
from agent.cli.guided.protect.cluster import Cluster
from agent.cli.guided.protect.engines import find_engine
from agent.cli.guided.protect.result import report_result
from agent.cli.guided.steps import Outcome, StepError, run_plan
from agent.cli.ui.terminal import print_line
from agent.config.toml.editor import ConfigEditError


def protect(options: Namespace) -> int:
    """Run `kage protect`: show the plan, apply it, and wait until a standby is ready to take over."""
    try:
        return _run(options)
    except StepError as error:
        return error.report()
    except (ConfigEditError, TOMLDecodeError) as error:
        hint = "choose another name with --hierarchy, or add the resources with `kage config apply FILE`"
        return StepError(f"cannot extend the configuration: {error}", hint).report()


def _run(options: Namespace) -> int:
    cluster, engine = Cluster(options), find_engine(options.service)
    if engine is None and options.mirror:
        raise StepError(
            f"--mirror moves the data of postgresql, mysql or mariadb, but not of {options.service}",
            "create the mirror as docs/how-to/create-a-mirror.md describes, then add the service to its "
            "hierarchy with --hierarchy NAME",
            exits.USAGE,
        )
    if options.standby:
        steps = database.plan_standby(cluster, engine) if engine else service.plan_standby(cluster)
        outcome = run_plan(f"Prepare {cluster.me} as a standby for {options.service}:", steps, options)
        if outcome is not Outcome.DRY_RUN and not options.json:
            print_line(
                f"{cluster.me} is prepared. Next, run `kage protect` on the node that has the service."
            )
        return exits.OK
    plan = database.plan(cluster, engine) if engine else service.plan(cluster)
    title = "\n".join([*(f"Note: {note}" for note in plan.notes), f"Protect {options.service}:"])
    if run_plan(title, plan.steps, options) is Outcome.DRY_RUN:
        return exits.OK
    return report_result(cluster, plan)
