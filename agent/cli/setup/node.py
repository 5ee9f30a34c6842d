"""`kage node`: which machines the cluster consists of changes while everything runs."""

from __future__ import annotations

import tomllib
from argparse import Namespace
from collections.abc import Callable, Mapping

from agent.api.client import AgentClient
from agent.api.reports import StatusReport
from agent.cli import exits
from agent.cli.setup.config import put_in_force
from agent.cli.ui.terminal import complain, say

Change = Callable[[str, str, Mapping[str, str]], str]
Mistake = tuple[str, str]  # what is wrong, and what to do


def replace(options: Namespace) -> int:
    """Another machine takes a node's place, at these addresses where they differ."""
    from agent.config.edit import with_machine  # noqa: PLC0415 (takes 0.1 s to load)

    return _change(options, with_machine)


def add(options: Namespace) -> int:
    """One node more, with an address on each comm path."""
    from agent.config.edit import with_node  # noqa: PLC0415

    return _change(options, with_node, is_new=True)


def remove(options: Namespace) -> int:
    """One node less."""
    return _change(options, _without)


def _without(text: str, node: str, _addresses: Mapping[str, str]) -> str:
    from agent.config.edit import without_node  # noqa: PLC0415

    return without_node(text, node)


def _change(options: Namespace, change: Change, *, is_new: bool = False) -> int:
    """In the configuration of all nodes."""
    from agent.config.edit import own_settings, with_own_settings  # noqa: PLC0415
    from agent.config.load import digest_of  # noqa: PLC0415
    from agent.config.toml.editor import ConfigEditError  # noqa: PLC0415

    client = AgentClient(options.socket)
    node, text, addresses = options.node, client.config().text, dict(getattr(options, "addresses", ()))
    paths = tomllib.loads(text)["comm_path"]
    given = [name for name, _ in getattr(options, "addresses", ())]
    wrong = _wrong_node(node, client.status(), is_new=is_new, goes=change is _without)
    if wrong := wrong or _wrong_paths(node, given, list(paths), is_new=is_new):
        complain(*wrong)
        return exits.REFUSED
    settings = dict(getattr(options, "settings", ()))
    try:
        new = with_own_settings(change(text, node, addresses), node, settings)
        code = put_in_force(options, new, digest_of(text))
    except ConfigEditError as error:
        complain(str(error))
        return exits.REFUSED
    if code != exits.OK or options.json:
        return code
    if change is _without:
        _say_what_is_alone(text, node)
        return code
    former = {name: path[node] for name, path in paths.items() if node in path} | own_settings(text, node)
    for setting, value in former.items():
        if setting not in addresses | settings:
            say(f"stays as for the former machine: {setting}={value}")
    if not options.dry_run:
        say(f"next: kage node invite {node}, and kage join on its new machine")
    return code


def _wrong_node(node: str, status: StatusReport, *, is_new: bool, goes: bool) -> Mistake | None:
    names = [each.name for each in status.nodes]
    if "=" in node:
        return "the node's name is missing", f"write it before {node}"
    if is_new:
        same = next((name for name in names if name.casefold() == node.casefold()), None)
        hint = f"for other addresses, or another machine: kage node replace {same} PATH=ADDRESS"
        return (f"the cluster has a node {same}", hint) if same else None
    if node not in names:
        return f"the cluster has no node {node}", "kage nodes shows them"
    if goes and len(names) == 2:
        return "a cluster has at least two nodes", f"add another one first, or: kage node replace {node}"
    if goes and node == status.node:
        return f"this machine is {node}", "move its services, end its agent, and run this on another node"
    return None


def _wrong_paths(node: str, given: list[str], paths: list[str], *, is_new: bool) -> Mistake | None:
    if unknown := [name for name in given if name not in paths]:
        return f"there is no comm path {unknown[0]}", f"there are: {', '.join(paths)}"
    if twice := [name for name in given if given.count(name) > 1]:
        return f"{twice[0]} is given twice", "give one address for each comm path"
    if missing := [f"{name}=ADDRESS" for name in paths if is_new and name not in given]:
        return f"{node} needs an address on each comm path", f"add {' '.join(missing)}"
    return None


def _say_what_is_alone(text: str, gone: str) -> None:
    for name, hierarchy in tomllib.loads(text).get("hierarchy", {}).items():
        if gone in (nodes := hierarchy.get("nodes", ())) and len(nodes) == 2:
            say(f"without {gone}, {name} has no standby: give it one with kage extend {name} NODE")
