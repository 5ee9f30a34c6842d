"""The entry point of `kage recover`, whose option `--abandon` gives up a guided operation."""

from argparse import Namespace

from agent.api.client import AgentClient
from agent.api.lookup import require_hierarchy
from agent.api.reports import MoveReport
from agent.cli.common.arguments import read_options
from agent.cli.operate import service
from agent.cli.operate.service import refuse
from agent.guided.options import NodeOptions
from agent.terminal import exits
from agent.terminal.output import print_json, print_line
lazy from agent.protect.data.abandonment import abandon


def recover(options: Namespace) -> int:
    """Run `kage recover`: retry a failed resource, or abandon the operation on its hierarchy."""
    if not options.abandon:
        return service.recover(options)
    status = AgentClient(options.socket).status()
    name = options.name
    if all(record.hierarchy != name for record in status.operations):  # Its hierarchy may be deleted.
        name = require_hierarchy(status, name).name
    response = abandon(read_options(NodeOptions, options, dry_run=False, yes=False), name)
    if not response.accepted:
        return refuse(options, response.text, "")
    if options.json:
        print_json(MoveReport(accepted=True, reached=True, text=response.text, took_ms=0))
    else:
        for line in response.text.splitlines():
            print_line(line)
    return exits.OK
