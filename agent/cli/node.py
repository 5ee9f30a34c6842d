"""`kage node`: which machines the cluster consists of changes while everything runs."""

from __future__ import annotations

import tomllib
from argparse import Namespace
from collections.abc import Callable, Mapping

from agent.api.client import AgentClient
from agent.cli import exits
from agent.cli.config import put_in_force
from agent.cli.output import complain, say

Change = Callable[[str, str, Mapping[str, str]], str]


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
    from agent.config.edit import CantEdit, own_settings, with_own_settings  # noqa: PLC0415
    from agent.config.load import digest_of  # noqa: PLC0415

    client = AgentClient(options.socket)
    node, text, addresses = options.node, client.config().text, dict(getattr(options, "addresses", ()))
    if (node in {each.name for each in client.status().nodes}) is is_new:
        other = f"for other addresses, or another machine: kage node replace {node} PATH=ADDRESS"
        hint = other if is_new else "kage nodes shows them"
        complain(f"the cluster has {'a' if is_new else 'no'} node {node}", hint)
        return exits.REFUSED
    paths = tomllib.loads(text)["comm_path"]
    if unknown := [name for name in addresses if name not in paths]:
        complain(f"there is no comm path {unknown[0]}", f"there are: {', '.join(paths)}")
        return exits.REFUSED
    if missing := [f"{name}=ADDRESS" for name in paths if is_new and name not in addresses]:
        complain(f"{node} needs an address on each comm path", f"add {' '.join(missing)}")
        return exits.REFUSED
    settings = dict(getattr(options, "settings", ()))
    try:
        new = with_own_settings(change(text, node, addresses), node, settings)
        code = put_in_force(options, new, digest_of(text))
    except CantEdit as error:
        complain(str(error))
        return exits.REFUSED
    if code != exits.OK or change is _without or options.json:
        return code
    former = {name: path[node] for name, path in paths.items() if node in path} | own_settings(text, node)
    for setting, value in former.items():
        if setting not in addresses | settings:
            say(f"stays as for the former machine: {setting}={value}")
    if not options.dry_run:
        say(f"next: kage node invite {node}, and kage join on its new machine")
    return code
