"""`kage check`: is the file right, and can this node do what it says?"""

from __future__ import annotations

import asyncio
import socket
import sys
from argparse import Namespace
from collections.abc import Collection
from pathlib import Path

from agent.api.reports import CheckReport, ProblemView
from agent.cli import exits
from agent.cli.common.config_file import load_file
from agent.cli.common.host_checks import look
from agent.cli.ui.terminal import complain, print_json, say
from agent.config.errors import ConfigError
from agent.config.model import Config
from agent.system.hostname import this_node
from agent.system.text import plain


def check(options: Namespace) -> int:
    """Every problem of the file with its line; then what this node would stumble over."""
    source: Path = options.file or options.config
    try:
        config = load_file(source, options.socket)
    except ConfigError as exc:
        return _invalid(exc, json=options.json)
    node = this_node(config.cluster.nodes, options.node)
    if options.node is not None and node is None:
        complain(f'no node is called "{options.node}"', f"the nodes are {', '.join(config.cluster.nodes)}")
        return exits.USAGE
    if options.offline:
        node = None
    findings, notes = ([], []) if node is None else asyncio.run(look(config, node))
    report = CheckReport(
        source=str(source),
        valid=True,
        digest=config.digest,
        node=node,
        notes=[*config.notes, *notes],
        findings=findings,
    )
    if options.json:
        print_json(report)
    else:
        sys.stdout.write(plain(_text(report, config, offline=options.offline)))
    return exits.REFUSED if findings else exits.OK


def _invalid(error: ConfigError, *, json: bool) -> int:
    problems = [ProblemView(line=each.line, key=each.key, message=each.message) for each in error.problems]
    if json:
        print_json(CheckReport(source=str(error.source), valid=False, problems=problems))
    else:
        say(f"{error}\n{error.source}: invalid, {_many(len(problems), 'problem')}")
    return exits.USAGE


def _text(report: CheckReport, config: Config, *, offline: bool) -> str:
    cluster = config.cluster
    counts = [_many(len(cluster.hierarchies), "hierarchy"), _many(len(config.resources), "resource")]
    if config.pools:
        counts.insert(1, f"{_many(len(config.pools), 'pool')} on {_many(len(config.guests), 'worker')}")
    alone = report.node is None and not offline
    lines = [_nobody(cluster.nodes)] if alone else []
    valid = f"{report.source}: valid; cluster {cluster.name}, nodes {', '.join(cluster.nodes)}"
    lines += [f"{valid}, {', '.join(counts)}, digest {report.digest}"]
    lines += [f"note: {note}" for note in report.notes]
    for each in report.findings:
        lines += [f"finding: {each.tag}: {each.problem}", f"  remedy: {each.remedy}"]
    if report.node is not None:
        lines.append(f"{report.node}: {_many(len(report.findings), 'finding')}")
    return "\n".join(lines) + "\n"


def _nobody(nodes: Collection[str]) -> str:
    return (
        f"only the file was checked: this machine, {socket.gethostname()}, is none of its nodes by name; "
        f"say which one it is: kage check --node NAME ({' or '.join(nodes)})"
    )


def _many(count: int, what: str) -> str:
    plural = what[:-1] + "ies" if what.endswith("y") else what + "s"
    return f"{count or 'no'} {what if count == 1 else plural}"
