"""`kage upgrade --plan`: the commands that upgrade the whole cluster, in the order in which to give them."""

from __future__ import annotations

import sys
from argparse import Namespace

from agent.api.client import AgentClient
from agent.api.reports import UpgradeStep
from agent.api.views.upgrade_plan import to_settle, upgrade_steps
from agent.cli import exits
from agent.cli.ui.terminal import print_json
from agent.system.text import plain


def show_plan(options: Namespace) -> int:
    """Print it; nothing is done."""
    client = AgentClient(options.socket)
    status, notes = client.status(), client.config().notes
    steps = list(upgrade_steps(status, str(options.package)))
    if options.json:
        print_json(steps)
    else:
        sys.stdout.write(plain(_text(steps, to_settle(status, notes))))
    return exits.OK


def _text(steps: list[UpgradeStep], unsettled: list[str]) -> str:
    lines = [f"# {each}" for each in unsettled]
    for step in steps:
        runs = f"runs {', '.join(step.runs)}" if step.runs else "runs nothing"
        head = f"# {step.node}, {step.version or 'version unknown'}, {runs}"
        lines += [f"{head}: {step.why_not}" if step.why_not else head, *step.commands]
    lines += [
        "# Continue with the next node when kage status shows the previous one up, with no new warning."
    ]
    return "\n".join(lines) + "\n"
