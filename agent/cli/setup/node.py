"""`kage node add | remove | replace`: change the membership of a running cluster."""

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
Mistake = tuple[str, str]  # An error message and a hint for fixing the error.


def replace(options: Namespace) -> int:
    """Run `kage node replace`: assign a node's name to a new host, updating the addresses that differ."""
    from agent.config.edit import with_machine  # noqa: PLC0415 (takes 0.1 s to load)

    return _change(options, with_machine)


def add(options: Namespace) -> int:
    """Run `kage node add`: add a node to the configuration, with an address on each comm path."""
    from agent.config.edit import with_node  # noqa: PLC0415

    return _change(options, with_node, is_new=True)


def remove(options: Namespace) -> int:
    """Run `kage node remove`: remove a node from the configuration."""
    return _change(options, _without)


def _without(text: str, node: str, _addresses: Mapping[str, str]) -> str:
    from agent.config.edit import without_node  # noqa: PLC0415

    return without_node(text, node)


def _change(options: Namespace, change: Change, *, is_new: bool = False) -> int:
    """Validate the arguments, edit the active configuration with `change`, and apply it on all nodes."""
    from agent.config.edit import own_settings, with_own_settings  # noqa: PLC0415
    from agent.config.load import digest_of  # noqa: PLC0415
    from agent.config.toml.editor import ConfigEditError  # noqa: PLC0415

    client = AgentClient(options.socket)
    node, text, addresses = options.node, client.config().text, dict(getattr(options, "addresses", ()))
    paths = tomllib.loads(text)["comm_path"]
    given_paths = [name for name, _ in getattr(options, "addresses", ())]
    usage_error = _wrong_node(node, client.status(), is_new=is_new, goes=change is _without)
    if usage_error := usage_error or _wrong_paths(node, given_paths, list(paths), is_new=is_new):
        complain(*usage_error)
        return exits.REFUSED
    settings = dict(getattr(options, "settings", ()))
    try:
        new_text = with_own_settings(change(text, node, addresses), node, settings)
        code = put_in_force(options, new_text, digest_of(text))
    except ConfigEditError as error:
        complain(str(error))
        return exits.REFUSED
    if code != exits.OK or options.json:
        return code
    if change is _without:
        _say_what_is_alone(text, node)
        return code
    previous = {name: path[node] for name, path in paths.items() if node in path} | own_settings(text, node)
    for setting, value in previous.items():
        if setting not in addresses | settings:
            say(f"Keeping the setting of the previous host: {setting}={value}")
    if not options.dry_run:
        say(f"Next, run `kage node invite {node}` on this node, and `kage join` on the new host.")
    return code


def _wrong_node(node: str, status: StatusReport, *, is_new: bool, goes: bool) -> Mistake | None:
    names = [view.name for view in status.nodes]
    if "=" in node:
        return "the node name is missing", f"specify the node name before {node}"
    if is_new:
        existing = next((name for name in names if name.casefold() == node.casefold()), None)
        hint = f"to change its addresses or replace its host, run: kage node replace {existing} PATH=ADDRESS"
        return (f"the cluster already has a node named {existing}", hint) if existing else None
    if node not in names:
        return f"{node} is not a node of this cluster", "`kage nodes` lists the nodes"
    if goes and len(names) == 2:
        return (
            f"cannot remove {node}: a cluster needs at least two nodes",
            f"add another node first, or replace the host with `kage node replace {node}`",
        )
    if goes and node == status.node:
        return (
            f"cannot remove {node}: it is the node on which this command is running",
            "move its services to other nodes, stop its agent, and run this command on another node",
        )
    return None


def _wrong_paths(node: str, given: list[str], paths: list[str], *, is_new: bool) -> Mistake | None:
    if unknown := [name for name in given if name not in paths]:
        return f"unknown comm path {unknown[0]}", f"the configured comm paths are {', '.join(paths)}"
    if duplicates := [name for name in given if given.count(name) > 1]:
        return (
            f"comm path {duplicates[0]} is specified more than once",
            "specify one address for each comm path",
        )
    if missing := [f"{name}=ADDRESS" for name in paths if is_new and name not in given]:
        return f"{node} needs an address on each comm path", f"add {' '.join(missing)} to the command"
    return None


def _say_what_is_alone(text: str, gone: str) -> None:
    for name, hierarchy in tomllib.loads(text).get("hierarchy", {}).items():
        if gone in (nodes := hierarchy.get("nodes", ())) and len(nodes) == 2:
            say(f"Without {gone}, {name} has no standby node. Add one with `kage extend {name} NODE`.")
