"""`kage quorum force`: continue on the surviving nodes after a majority of the voters is permanently lost."""

import sys
from argparse import Namespace

from agent.api.client import AgentClient
from agent.api.reports.configuration import APPLIED_WITHIN_S
from agent.cli.common.arguments import read_options
from agent.health.goals import Observation
from agent.system.text import sanitize
from agent.terminal import exits
from agent.terminal.output import confirm_by_typing, print_error, print_line, print_response
from agent.terminal.waiting.polling import NO_RESPONSE, Waiter, WaitOptions

POLL_INTERVAL_S = 0.3
_NEXT_STEPS = (
    "Terminate the lost hosts now, so that they cannot return. Then "
    "run `kage status`, which shows how to add "
    "voters again."
)


def force(options: Namespace) -> int:
    """Run `kage quorum force`: state the risk, obtain confirmation, and wait for the agent's restart."""
    client = AgentClient(options.socket, APPLIED_WITHIN_S + 5)
    nodes = [node.strip() for node in options.nodes_are_off.split(",") if node.strip()]
    digest, preview = client.config().digest, client.force_quorum(nodes, dry_run=True)
    if options.dry_run or not preview.accepted:
        return print_response(preview, "", json=options.json)
    if code := _confirm(preview.text, nodes, yes=options.yes):
        return code
    response = client.force_quorum(nodes, dry_run=False)
    if response.accepted and not _wait_for_restart(client, digest, options):
        print_error(
            "timed out waiting for the agent to restart with the new voters",
            "`kage events` shows what it waits for. If systemd does not manage the agent, start it again",
        )
        return exits.TIMED_OUT
    code = print_response(response, "", json=options.json)
    if response.accepted and not options.json:
        print_line(_NEXT_STEPS)
    return code


def _confirm(risk: str, nodes: list[str], *, yes: bool) -> int:
    """Show the risk and obtain the operator's confirmation. Return 0, or the exit code to stop with.

    Without a terminal, the list of nodes is the confirmation, as it is for `--lose-writes-of`.
    """
    if not yes and sys.stdin.isatty():
        if confirm_by_typing("force", risk):
            return exits.OK
        print_error("not confirmed; nothing was changed", "to continue, type force, or add --yes")
        return exits.REFUSED
    sys.stderr.write(f"{sanitize(risk)}\n")
    if yes or nodes:
        return exits.OK
    print_error("cannot ask for confirmation: standard input is not a terminal", "add --yes to continue")
    return exits.USAGE


def _wait_for_restart(client: AgentClient, old_digest: str, options: Namespace) -> bool:
    """Wait until the local agent runs with another configuration. Return False on timeout."""
    waiter = Waiter.from_options(
        read_options(WaitOptions, options), "`kage status` shows the result", interval_s=POLL_INTERVAL_S
    )
    text = "waiting for the agent to restart with the new voters"
    try:
        result, _ = waiter.until(
            client.config, lambda config: Observation(reached=config.digest != old_digest, text=text)
        )
    except NO_RESPONSE:
        return False
    return result.reached
