"""`kage upgrade --plan`: print the commands for a rolling upgrade of the cluster, in execution order."""

from __future__ import annotations

import sys
from argparse import Namespace

from agent.api.client import AgentClient
from agent.api.reports import UpgradeStep
from agent.api.views.upgrade_plan import upgrade_blockers, upgrade_steps
from agent.cli import exits
from agent.cli.ui.terminal import print_json
from agent.system.text import sanitize


def show_plan(options: Namespace) -> int:
    """Print the warnings to resolve first, and then each node's upgrade commands, without running them."""
    client = AgentClient(options.socket)
    status, notes = client.status(), client.config().notes
    steps = list(upgrade_steps(status, str(options.package)))
    if options.json:
        print_json(steps)
    else:
        sys.stdout.write(sanitize(_format_plan(steps, upgrade_blockers(status, notes))))
    return exits.OK


def _format_plan(steps: list[UpgradeStep], warnings: list[str]) -> str:
    lines = [f"# {warning}" for warning in warnings]
    for step in steps:
        runs = f"runs {', '.join(step.runs)}" if step.runs else "runs no hierarchies"
        head = f"# {step.node}, {step.version or 'version unknown'}, {runs}"
        lines += [f"{head}: {step.why_not}" if step.why_not else head, *step.commands]
    lines += [
        (
            "# Continue with the next node when `kage status` shows the previous one as up, with no new "
            "warnings."
        )
    ]
    return "\n".join(lines) + "\n"
