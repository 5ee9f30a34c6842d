"""`kage ready --list`: show what a standby must have to be ready, how that is tested, and why."""

from argparse import Namespace

from agent.api.client import AgentClient
from agent.api.reports import HierarchyView
from agent.api.requests.files import FileRequest
from agent.terminal import exits
from agent.terminal.output import print_error, print_json
from agent.terminal.screen import Cell, Grid, Screen


def show_needs(options: Namespace, client: AgentClient, hierarchy: HierarchyView) -> int:
    """Print the list of the first standby that can compare itself with the owner."""
    errors = list[str]()
    for node in (node for node in hierarchy.nodes if node != hierarchy.owner):
        report = client.files(node, FileRequest("list", hierarchy.name))
        if report.error:
            errors.append(f"{node}: {report.error}")
            continue
        entries = report.requirements or []
        if options.json:
            print_json(entries)
        else:
            rows = [[Cell(title, "bold") for title in ("ITEM", "ON A STANDBY, IT", "BECAUSE")]]
            rows += [[Cell(entry.item), Cell(entry.rule), Cell(entry.reason)] for entry in entries]
            Screen.for_stdout().show([Grid(rows)])
        return exits.OK
    cause = "; ".join(errors) or "it has no standby"
    print_error(f"cannot list what {hierarchy.name} needs: {cause}", "`kage status` shows the nodes")
    return exits.REFUSED
