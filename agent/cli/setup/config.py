"""`kage config`: what is in force, on this node and on others, and another in its place."""

from __future__ import annotations

import difflib
import re
import sys
import time
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path

from agent.api.analysis.lookup import find_hierarchy, unknown
from agent.api.client import AgentClient
from agent.api.reports import VersionView
from agent.api.reports.configuration import APPLIED_WITHIN_S
from agent.cli import exits
from agent.cli.ui.terminal import ProgressLine, complain, print_json, say, tell_answer
from agent.system.text import plain

# What `show` writes above the text. It is in the text itself once somebody has edited and applied that.
_HEADING = re.compile(r"\A(?:# .*, digest [0-9a-f]+, loaded .*\n(?:# note: .*\n)*)+")


def show(options: Namespace) -> int:
    """The configuration in force; as text it is TOML, with what is known of it in comments above."""
    report = AgentClient(options.socket).config()
    if options.json:
        print_json(report)
        return exits.OK
    loaded = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(report.loaded_time))
    notes = "".join(f"# note: {note}\n" for note in report.notes)
    text = _HEADING.sub("", report.text)
    sys.stdout.write(plain(f"# {report.source}, digest {report.digest}, loaded {loaded}\n{notes}{text}"))
    return exits.OK


def reload(options: Namespace) -> int:
    """Make the agent read its file again; a refusal says everything that is wrong with it."""
    if options.dry_run:
        answer = AgentClient(options.socket, APPLIED_WITHIN_S + 5).preview_config()
    else:
        answer = AgentClient(options.socket).reload_config()
    return tell_answer(answer, "what was in force stays in force", json=options.json, refused="")


def apply(options: Namespace) -> int:
    """Put a file in force on every node; a refusal says which node refuses it, and why."""
    from agent.config.load import digest_of  # noqa: PLC0415 (takes 0.1 s to load)

    file = options.file or options.config
    if (text := text_of(file)) is None:
        return exits.USAGE
    if options.instead_of is None:
        return put_in_force(options, text, name=str(file))
    if (before := _version(options, options.instead_of)) is None:
        return exits.REFUSED
    return put_in_force(options, text, digest_of(before.text), name=str(file))


def text_of(file: Path) -> str | None:
    """What is in a configuration's file; None, and said why, where that can't come into force anywhere."""
    from agent.config.errors import ConfigError  # noqa: PLC0415 (takes 0.1 s to load)
    from agent.config.load import load  # noqa: PLC0415
    from recovery_kits.registry import kits  # noqa: PLC0415

    try:
        return load(file, kits(), None).text
    except ConfigError as error:
        complain(str(error), "nothing was changed")
        return None


def rollback(options: Namespace) -> int:
    """The same with a configuration that was in force before."""
    known = _version(options, options.number)
    if known is None:
        return exits.REFUSED
    return put_in_force(options, known.text, name=f"version {known.number}")


def _version(options: Namespace, number: int) -> VersionView | None:
    """The one of that number; None, and said so, where it isn't kept."""
    versions = AgentClient(options.socket).versions()
    known = next((each for each in reversed(versions) if each.number == number), None)
    if known is None:
        complain(f"no version {number} is kept here", "kage config history shows those that are")
    return known


def put_in_force(options: Namespace, text: str, instead_of: str = "", name: str = "") -> int:
    """On every node that is heard; `instead_of`: the digest of what it was made from."""
    client = AgentClient(options.socket, APPLIED_WITHIN_S + 5)
    if options.dry_run and not options.json:
        _show_difference(client.config().text, text, "in force", "new")
    later = "" if options.dry_run else "`kage config history` shows what is in force"
    with ProgressLine(wanted=not options.json, without_us=later) as progress:
        progress.tell("every node checks it")
        answer = client.apply_config(text, dry_run=options.dry_run, instead_of=instead_of, name=name)
    hint = "kage config history and kage status show what is in force"
    return tell_answer(answer, hint, json=options.json, refused="")


def history(options: Namespace) -> int:
    """What was in force on this node, the newest last."""
    versions = AgentClient(options.socket).versions()
    if options.json:
        print_json(versions)
        return exits.OK
    for each in versions:
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(each.time))
        how = f"applied on {each.node}, to all nodes" if each.applied else f"from the file of {each.node}"
        say(f"{each.number:>4}  {when}  {each.digest}  {how}")
    return exits.OK


def diff(options: Namespace) -> int:
    """How another node's configuration differs from this one's."""
    client = AgentClient(options.socket)
    mine, other = client.config(), client.config_of(options.node)
    if options.json:
        print_json(other)
    elif mine.text == other.text:
        say(f"{options.node} has the same configuration as this node")
    else:
        _show_difference(mine.text, other.text, "this node", options.node)
    return exits.OK


def _show_difference(before: str, after: str, one: str, other: str) -> None:
    lines = difflib.unified_diff(before.splitlines(), after.splitlines(), one, other, lineterm="")
    for line in lines:
        say(plain(line))


def path(options: Namespace) -> int:
    """Which file `kage check` and `kage agent` read with these options and this environment."""
    if options.json:
        print_json({"source": str(options.config)})
    else:
        sys.stdout.write(f"{options.config}\n")
    return exits.OK


def extend(options: Namespace) -> int:
    """Let another node run a hierarchy, as the last; every node says first whether that works."""
    return _change_nodes(options, lambda nodes: [*nodes, options.node])


def unextend(options: Namespace) -> int:
    """Take a node from those that may run a hierarchy."""
    return _change_nodes(options, lambda nodes: [node for node in nodes if node != options.node])


def _change_nodes(options: Namespace, change: Callable[[list[str]], list[str]]) -> int:
    from agent.config.edit import with_nodes, with_own_settings  # noqa: PLC0415 (slow to load)
    from agent.config.load import digest_of  # noqa: PLC0415
    from agent.config.toml.editor import ConfigEditError  # noqa: PLC0415 (slow to load)

    client = AgentClient(options.socket)
    status = client.status()
    hierarchy = find_hierarchy(status, options.name)
    if hierarchy is None:
        complain(unknown(status, options.name), "kage status shows the hierarchies")
        return exits.REFUSED
    if options.node not in {each.name for each in status.nodes}:
        complain(f"the cluster has no node {options.node}", "kage nodes shows them")
        return exits.REFUSED
    config, before = client.config(), list(hierarchy.nodes)
    after = list(dict.fromkeys(change(before)))
    settings = dict(getattr(options, "settings", ()))
    if after == before and not settings:
        say(f"nothing to change: {hierarchy.name} may run on {', '.join(before)}")
        return exits.OK
    try:
        text = with_own_settings(with_nodes(config.text, hierarchy.name, after), options.node, settings)
        return put_in_force(options, text, digest_of(config.text), "the change")
    except ConfigEditError as error:
        complain(str(error))
        return exits.REFUSED
