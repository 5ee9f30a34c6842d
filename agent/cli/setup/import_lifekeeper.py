"""`kage import-lifekeeper`: cluster.toml from what LifeKeeper's `lcdstatus` prints.

Keeps: `kage check` finds nothing wrong with the result but the values that are marked "fill in"; what has no
counterpart stands in it as a comment with the reason.
"""

from __future__ import annotations

import json
import re
import sys
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter
from ipaddress import ip_address
from pathlib import Path

from agent.cli import exits
from agent.cli.setup import lcdstatus
from agent.cli.setup.lcdstatus import LifekeeperResource, NotUnderstood, Printed
from agent.cli.ui.terminal import complain, print_text
from agent.system.text import decoded, one_line

MOST_BYTES = 1 << 22
LONGEST_NAME = 63
FILL_IN = '""  # fill in: '
DISKS = {"device", "disk", "scsidisk", "partition", "terminator"}
HEAD = """\
# The cluster that `lcdstatus` on {here} described. {what_next}
# What it doesn't print is missing here: check intervals, policies, the quorum.

[cluster]
name = {name}
quorum = "majority"
key_file = "/etc/kagemusha/cluster.key"  # made by `kage keygen`, the same on every node

# The third vote, so that two nodes that can't hear each other don't both continue: create this table first.
[arbiter]
kind = "dynamodb"
table = "kagemusha"
"""


def convert(options: Namespace) -> int:
    """Read what was printed, and print the configuration."""
    file: Path | None = None if str(options.file) == "-" else options.file
    if file is None and sys.stdin.isatty():
        complain(
            "there is nothing to read", "lcdstatus | kage import-lifekeeper >cluster.toml, or name a file"
        )
        return exits.USAGE
    if file is None:
        data = sys.stdin.buffer.read(MOST_BYTES)
    else:
        with file.open("rb") as opened:
            data = opened.read(MOST_BYTES)
    try:
        text = translate(lcdstatus.read(decoded(data), options.node or ""))
    except NotUnderstood as error:
        complain(f"{file or 'standard input'}: {error}")
        return exits.USAGE
    return print_text(text, json=options.json)


def translate(printed: Printed) -> str:
    """The text of cluster.toml."""
    names = _Names()
    nodes = {machine: names.of(machine) for machine in printed.machines}
    groups = list(_together(printed.resources))
    body = [*_comm_paths(printed, nodes)]
    for group in groups:
        body += _hierarchy(printed, group, nodes, names)
    count = sum(FILL_IN in line for line in body)
    what_next = (
        f"{count} values marked `fill in` are yours to write; `kage check --offline FILE` names them."
        if count
        else "Try it: `kage check --offline FILE`."
    )
    head = HEAD.format(
        here=one_line(printed.here), what_next=what_next, name=_quoted(next(iter(nodes.values())))
    )
    return head + "\n".join(body) + "\n"


class _Names:
    """Names as Kagemusha allows them, each given once."""

    def __init__(self) -> None:
        self._given: dict[str, str] = {}

    def of(self, name: str) -> str:
        """The same for the same name."""
        if name not in self._given:
            plain = re.sub(r"[^A-Za-z0-9_.-]+", "-", name).strip("-_.")[: LONGEST_NAME - 5] or "unnamed"
            others, number = set(self._given.values()), 1
            new = plain
            while new in others:
                number += 1
                new = f"{plain}-{number}"
            self._given[name] = new
        return self._given[name]


def _together(resources: Mapping[str, LifekeeperResource]) -> Iterator[list[LifekeeperResource]]:
    """Hierarchies: resources that hang together, parents first. One that two trees share joins them."""
    above: dict[str, set[str]] = {tag: set() for tag in resources}
    for each in resources.values():
        each.depends_on = [
            tag for tag in dict.fromkeys(each.depends_on) if tag in resources and tag != each.tag
        ]
        for child in each.depends_on:
            above[child].add(each.tag)
    try:
        order = list(TopologicalSorter(above).static_order())
    except CycleError as error:
        raise NotUnderstood(
            f"its resources depend on each other in a circle: {' '.join(error.args[1])}"
        ) from None
    left = dict.fromkeys(order)
    while left:
        group, found = set[str](), [next(iter(left))]
        while found:
            tag = found.pop()
            if tag not in group:
                group.add(tag)
                found += [*above[tag], *resources[tag].depends_on]
        yield [resources[tag] for tag in left if tag in group]
        left = {tag: None for tag in left if tag not in group}


def _comm_paths(printed: Printed, nodes: Mapping[str, str]) -> Iterator[str]:
    """One for each address of the machine that printed it, with those that it reaches from there."""
    paths: list[tuple[str, dict[str, str]]] = []
    for path in printed.paths:
        if path.type != "TCP":
            what = f"the comm path by {one_line(path.here)} to {one_line(path.machine)}"
            yield from ("", f"# Left out: {what}; heartbeats go by networks alone.")
            continue
        for here, others in paths:
            if here == path.here and path.machine not in others:
                others[path.machine] = path.there
                break
        else:
            paths.append((path.here, {path.machine: path.there}))
    used = set[str]()
    for number, (here, others) in enumerate(paths or [("", {})], 1):
        yield from ("", f"[comm_path.net-{number}]", f"priority = {number}")
        for machine, node in nodes.items():
            address = lcdstatus.address(here if machine == printed.here else others.get(machine, ""))
            known = address and address not in used and not ip_address(address).is_unspecified
            used.add(address)
            yield f"{_key(node)} = " + (
                _quoted(address) if known else f"{FILL_IN}its address on this network"
            )


@dataclass(frozen=True)
class _Here:
    """What a resource's translation may look at."""

    resource: LifekeeperResource
    children: list[LifekeeperResource]
    nodes: list[str]
    names: _Names


def _hierarchy(
    printed: Printed, group: list[LifekeeperResource], nodes: Mapping[str, str], names: _Names
) -> Iterator[str]:
    """A table for it, and one for each of its resources."""
    protected = [each for each in group if each.type not in DISKS]
    for each in group:
        if each.type in DISKS:
            yield from (
                "",
                f"# Left out: {one_line(each.tag)}, a disk; the filesystem on it names its device.",
            )
    if not protected:
        return
    root, ranks = protected[0], protected[0].priorities
    order = sorted(ranks, key=lambda machine: ranks[machine])
    runs_on = [nodes[machine] for machine in order]
    name = names.of(root.tag)
    yield from (
        "",
        f"[hierarchy.{_key(name)}]",
        f"nodes = [{', '.join(map(_quoted, runs_on))}]  # the best one first",
    )
    if printed.shutdown and printed.shutdown != "switchover":
        yield 'on_shutdown = "stop"  # the shutdown strategy was not to switch over'
    tags = {each.tag: each for each in protected}
    for each in protected:
        children = [tags[tag] for tag in each.depends_on if tag in tags]
        yield from ("", f"[hierarchy.{_key(name)}.resource.{_key(names.of(each.tag))}]")
        if names.of(each.tag) != each.tag:
            yield f"# LifeKeeper's tag: {one_line(each.tag)}"
        yield from KITS.get(each.type, _generic)(_Here(each, children, runs_on, names))
        if children:
            yield f"depends_on = [{', '.join(_quoted(names.of(child.tag)) for child in children)}]"


def _ip(at: _Here) -> Iterator[str]:
    address = lcdstatus.address(at.resource.id)
    yield 'kit = "ip"'
    yield (
        f"address = {_with_length(address)}"
        if address
        else f"address = {FILL_IN}with its length, such as 10.1.0.10/32"
    )
    yield f"device = {FILL_IN}the network device, such as eth0"


def _filesystem(at: _Here) -> Iterator[str]:
    mirrors = [each for each in at.children if each.type == "netraid"]
    path = at.resource.id
    yield 'kit = "filesystem"'
    yield f"mount_point = {_quoted(path) if _is_plain_path(path) else f'{FILL_IN}where it is mounted'}"
    if len(mirrors) == 1:
        yield f"device = {_quoted(f'/dev/md/{_mirror_name(mirrors[0], at.names)}')}"
    else:
        yield f"device = {FILL_IN}such as UUID=…; blkid shows it"


def _mirror(at: _Here) -> Iterator[str]:
    yield "# Its data can't be taken over in place: create a new mirror, and restore a backup into it."
    yield 'kit = "mirror"'
    yield f"name = {_quoted(_mirror_name(at.resource, at.names))}"
    for node in at.nodes:
        yield f"node.{_key(node)}.disk = {FILL_IN}a blank disk of {node}, by /dev/disk/by-id/…"


def _route(at: _Here) -> Iterator[str]:
    found = [address for each in (at.resource, *at.children) if (address := lcdstatus.address(each.id))]
    yield 'kit = "route"'
    yield (
        f"destination = {_with_length(found[0])}"
        if found
        else f"destination = {FILL_IN}the virtual address, such as 10.1.0.10/32"
    )
    yield 'route_tables_by = "vip"  # every table that has a route to it, as LifeKeeper does'


def _systemd(_: _Here) -> Iterator[str]:
    yield 'kit = "systemd"'
    yield f"unit = {FILL_IN}the unit that LifeKeeper started, such as httpd.service"


def _generic(at: _Here) -> Iterator[str]:
    if at.resource.type not in {"", "app"}:
        yield f"# There is no kit for LifeKeeper's type {one_line(at.resource.type)}: use scripts or a unit"
    yield 'kit = "generic"'
    yield f"id = {_quoted(at.resource.id or at.resource.tag)}"
    for key in ("restore", "remove"):
        yield f"{key} = {FILL_IN}the {key} script that LifeKeeper was given; it runs unchanged"
    yield "# quick_check = and recover = likewise; without quick_check nothing watches it"


KITS: Mapping[str, Callable[[_Here], Iterable[str]]] = {
    "ip": _ip,
    "filesys": _filesystem,
    "netraid": _mirror,
    "ec2": _route,
    "qsp": _systemd,
}


def _mirror_name(resource: LifekeeperResource, names: _Names) -> str:
    return names.of(resource.tag)[:32]


def _is_plain_path(path: str) -> bool:
    return path.startswith("/") and path == one_line(path)


def _with_length(address: str) -> str:
    return _quoted(f"{address}/{ip_address(address).max_prefixlen}")


def _key(name: str) -> str:
    """A key of TOML; a dot would part it."""
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _quoted(name)


def _quoted(text: str) -> str:
    return json.dumps(one_line(text), ensure_ascii=False)
