"""`kage is-active`: whether a hierarchy is in service on this very node, for cron and units of systemd.

Keeps: what nobody can tell is no. An agent that doesn't answer ends it by a code that isn't 0, too.
"""

from __future__ import annotations

from argparse import Namespace

from agent.api.analysis.lookup import named, runs_here
from agent.api.client import AgentClient
from agent.cli import exits
from agent.cli.ui.terminal import print_json

ANSWER_WITHIN_S = 5.0  # a job that begins late is better than one that waits for an agent that hangs


def is_active(options: Namespace) -> int:
    """Says nothing: cron would send it by mail, from every standby."""
    status = AgentClient(options.socket, ANSWER_WITHIN_S).status()
    active = runs_here(status, named(status, options.name))
    if options.json:
        print_json({"active": active})
    return exits.OK if active else exits.REFUSED
