"""`kage ready`: whether the standbys are as good as the owners, and what to do where they aren't."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence

from agent.api.analysis.lookup import named
from agent.api.client import AgentClient
from agent.api.reports import ReadyView, StandbyView
from agent.cli import exits
from agent.cli.ui.screen import Cell, Page, Row, Screen
from agent.cli.ui.terminal import print_json

_ANSWERS = {True: ("ready", "green"), False: ("not ready", "bold red"), None: ("unknown", "yellow")}


def show_ready(options: Namespace) -> int:
    """Exit code 0 only where every standby is ready."""
    client, name = AgentClient(options.socket), options.name
    if name is not None:
        name = named(client.status(), name).name
    report = [each for each in client.ready() if name in {None, each.hierarchy}]
    if options.json:
        print_json(report)
    else:
        Screen.of_stdout().show(ready_page(report))
    ready = all(standby.ready for each in report for standby in each.standbys)
    return exits.OK if ready else exits.REFUSED


def ready_page(report: Sequence[ReadyView]) -> Page:
    """Each hierarchy with its standbys, and what each lacks."""
    page = list[Row]()
    for each in report:
        owner = f"owned by {each.owner}" if each.owner else "owned by no node"
        page += [Row(), Row((Cell(f"{each.hierarchy}  ", "bold"), Cell(owner)))]
        for standby in each.standbys:
            page += _standby(standby)
        if not each.standbys:
            page.append(Row((Cell("no other node may run it", "yellow"),), indent=2))
    return page[1:]


def _standby(standby: StandbyView) -> list[Row]:
    answer, style = _ANSWERS[standby.ready]
    lines = [Row((Cell(f"{standby.node}  "), Cell(answer, style)), indent=2)]
    for each in standby.shortfalls:
        lines.append(Row((Cell(f"{each.about}: {each.problem}"),), indent=4))
        lines.append(Row((Cell(f"remedy: {each.remedy}", "dim"),), indent=6))
    return lines + ([Row((Cell(standby.why_unknown),), indent=4)] if standby.why_unknown else [])
