"""`kage is-active`: test whether a hierarchy is in service on this node, for cron jobs and systemd units.

Invariants:
- An unknown state counts as not active.
- The exit code is also non-zero if the agent does not respond.
"""

from argparse import Namespace

from agent.api.client import AgentClient
from agent.api.lookup import is_active_locally, require_hierarchy
from agent.terminal import exits
from agent.terminal.output import print_json

AGENT_TIMEOUT_S = 5.0  # The timeout is short so that a hung agent does not block the calling job.


def is_active(options: Namespace) -> int:
    """Return the exit code 0 if the hierarchy is in service on this node, and 1 otherwise.

    Nothing is printed without `--json`, because cron would email the output from every standby.
    """
    status = AgentClient(options.socket, AGENT_TIMEOUT_S).status()
    active = is_active_locally(status, require_hierarchy(status, options.name))
    if options.json:
        print_json({"active": active})
    return exits.OK if active else exits.REFUSED
