"""`kage import-lifekeeper`: generate cluster.toml from the output of LifeKeeper's `lcdstatus` command.

Invariants:
- The only errors that `kage check` reports in the result are the values marked "fill in".
- A value that the input does not show is marked "fill in". A guessed kit or order causes a warning instead.
- A LifeKeeper object or setting that is not translated appears as a comment.
- A line, node or dependency that is not imported causes a warning, which is also a comment in the result.
"""

import json
import re
import sys
import zlib
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from graphlib import CycleError, TopologicalSorter
from io import TextIOWrapper
from ipaddress import ip_address
from math import inf
from pathlib import Path

from agent.cli.setup import lcdstatus
from agent.cli.setup.lcdstatus import LcdstatusParseError, LifekeeperResource, LifekeeperStatus
from agent.system.text import decode_text, one_line
from agent.terminal import exits
from agent.terminal.output import print_error, print_text

MAX_INPUT_BYTES = 1 << 22
MAX_NAME_LENGTH = 63
MAX_MIRROR_NAME_LENGTH = 32
MAX_PRINTED_WARNINGS = 20
FILL_IN = '""  # fill in: '
DISK_TYPES = {"device", "disk", "scsidisk", "partition", "terminator"}
HEADER_TEMPLATE = """\
# Generated from the output of `lcdstatus` on {here}. {what_next}
# lcdstatus does not report a cluster name, switchback, check intervals, policies or quorum settings, so they
# were not imported. The tables [cluster] and [arbiter] are proposals.

[cluster]
name = {name}
preset = "conservative"  # a node is declared lost after 10 s; recommended for production on AWS
quorum = "majority"
key_file = "/etc/kagemusha/cluster.key"  # created by `kage keygen`; must be identical on every node

# The arbiter's tie-breaking vote prevents split-brain between two nodes. Create this DynamoDB table first.
[arbiter]
kind = "dynamodb"
table = "kagemusha"
"""


def convert(options: Namespace) -> int:
    """Run `kage import-lifekeeper`: read `lcdstatus` output from a file or stdin, and print cluster.toml."""
    file: Path | None = None if str(options.file) == "-" else options.file
    if file is None and sys.stdin.isatty():
        print_error(
            "no input: no file was given and standard input is a terminal",
            "run `lcdstatus | kage import-lifekeeper >cluster.toml`, or specify a file with the output "
            "of lcdstatus",
        )
        return exits.USAGE
    if file is None:
        data = sys.stdin.buffer.read(MAX_INPUT_BYTES + 1)
    else:
        with file.open("rb") as stream:
            data = stream.read(MAX_INPUT_BYTES + 1)
    try:
        if len(data) > MAX_INPUT_BYTES:
            raise LcdstatusParseError(
                f"the input exceeds the limit of {MAX_INPUT_BYTES >> 20} MiB. Provide only the output of one "
                "run of `lcdstatus`."
            )
        status = lcdstatus.read(decode_text(data), options.node or "")
        text = translate(status)
    except LcdstatusParseError as error:
        print_error(f"{file or 'standard input'}: {error}")
        return exits.USAGE
    warnings = find_warnings(status)
    for warning in warnings[:MAX_PRINTED_WARNINGS]:
        print_error(f"warning: {file or 'standard input'}: {warning}")
    if len(warnings) > MAX_PRINTED_WARNINGS:
        print_error(f"warning: the comments at the top of the result list all {len(warnings)} warnings")
    if isinstance(sys.stdout, TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8")  # TOML is UTF-8 in every locale.
    return print_text(text, json=options.json)


def translate(status: LifekeeperStatus) -> str:
    """Return the text of a cluster.toml that corresponds to the parsed `lcdstatus` output."""
    names = _NameMapper()
    nodes = {host: names.name_for(host) for host in status.hosts}
    groups = list(_group_into_hierarchies(status.resources))
    body = [*_comm_paths(status, nodes)]
    for group in groups:
        body += _hierarchy(status, group, nodes, names)
    count = sum(FILL_IN in line for line in body)
    next_step = (
        f"Complete the {count} values marked `fill in`; `kage check --offline FILE` lists them."
        if count
        else "Validate this file with `kage check --offline FILE`."
    )
    head = HEADER_TEMPLATE.format(
        here=one_line(status.local_host), what_next=next_step, name=_quoted(next(iter(nodes.values())))
    )
    warnings = "".join(f"# Warning: {one_line(warning)}\n" for warning in find_warnings(status))
    return warnings + head + "\n".join(body) + "\n"


def find_warnings(status: LifekeeperStatus) -> list[str]:
    """Return one sentence for each line, dependency, node and priority that is guessed or not imported."""
    warnings = status.warnings + [
        f"{resource.tag} depends on {tag}, which the input does not list, so the dependency was not imported"
        for resource in status.resources.values()
        for tag in dict.fromkeys(resource.depends_on)
        if tag not in status.resources
    ]
    if not status.has_types:
        warnings.append(
            "the short format shows no resource types, so each `kit` is guessed from a tag and an ID. Check "
            "them, or import the output of `lcdstatus` without options."
        )
    if filesystems := [resource.tag for resource in status.resources.values() if resource.type == "filesys"]:
        warnings.append(
            f"the mount options of {', '.join(filesystems)} were not imported. Set `options` to those that "
            "`findmnt` shows on the active node."
        )
    priorities = [path.priority for path in status.paths if path.type == "TCP"]
    if None in priorities and len(priorities) >= len(status.hosts):
        warnings.append("the input does not show the priority of every comm path. Check each `priority`.")
    for group in _group_into_hierarchies(status.resources):
        if not (protected := [resource for resource in group if resource.type not in DISK_TYPES]):
            continue
        root, order = protected[0], _hosts_by_priority(protected[0])
        if missing := [host for host in status.hosts if host not in order]:
            warnings.append(
                f"the hierarchy of {root.tag} cannot fail over to {', '.join(missing)}, because the input "
                "shows no priority there. Add each standby to `nodes`, or import the output of `lcdstatus` "
                "without options."
            )
        warnings += [
            f"{resource.tag} does not depend on exactly one IP resource, so it may manage an Elastic IP. "
            "If it does, replace its `route` resource with an `elastic-ip` resource."
            for resource in protected
            if resource.type == "ec2" and not _routed_address(_protected_children(resource, group))
        ]
        for resource in protected[1:]:
            hosts = [host for host in _hosts_by_priority(resource) if host in order]
            if hosts != [host for host in order if host in hosts]:
                warnings.append(
                    f"{resource.tag} prefers the nodes in another order ({', '.join(hosts)}) than "
                    f"{root.tag}, whose order was imported. Check `nodes`."
                )
    return warnings


def _hosts_by_priority(resource: LifekeeperResource) -> list[str]:
    return sorted(resource.priorities, key=lambda host: resource.priorities[host])


def _protected_children(
    resource: LifekeeperResource, group: list[LifekeeperResource]
) -> list[LifekeeperResource]:
    """Return the dependencies of a resource, with each omitted disk replaced by its own dependencies."""
    members = {member.tag: member for member in group}
    tags = list(resource.depends_on)
    for tag in tags:  # The list grows during the iteration.
        if members[tag].type in DISK_TYPES:
            tags += [other for other in members[tag].depends_on if other not in tags]
    return [members[tag] for tag in tags if members[tag].type not in DISK_TYPES]


def _routed_address(children: Iterable[LifekeeperResource]) -> str:
    """Return the address of the only IP resource among the dependencies of an EC2 resource, or ""."""
    addresses = [lcdstatus.address(child.id) for child in children if child.type == "ip"]
    return addresses[0] if len(addresses) == 1 else ""


class _NameMapper:
    """Maps LifeKeeper host names and resource tags to unique names that are valid in Kagemusha."""

    def __init__(self) -> None:
        self._assigned: dict[str, str] = {}

    def name_for(self, name: str) -> str:
        """Return the valid, unique name for the LifeKeeper name `name`, assigning one on first use."""
        if name not in self._assigned:
            sanitized = (
                re.sub(r"[^A-Za-z0-9_.-]+", "-", name).strip("-_.")[: MAX_NAME_LENGTH - 5] or "unnamed"
            )
            taken, number = set(self._assigned.values()), 1
            candidate = sanitized
            while candidate in taken:
                number += 1
                candidate = f"{sanitized}-{number}"
            self._assigned[name] = candidate
        return self._assigned[name]


def _group_into_hierarchies(
    resources: Mapping[str, LifekeeperResource],
) -> Iterator[list[LifekeeperResource]]:
    """Group the resources into hierarchies: the connected components of the dependency graph.

    Each group lists parents before their dependencies. Two trees that share a resource form one group.
    Duplicate, unknown and self-referencing dependencies are left out.
    """
    resources = {tag: replace(resource) for tag, resource in resources.items()}
    parents: dict[str, set[str]] = {tag: set() for tag in resources}
    for resource in resources.values():
        resource.depends_on = [
            tag for tag in dict.fromkeys(resource.depends_on) if tag in resources and tag != resource.tag
        ]
        for child in resource.depends_on:
            parents[child].add(resource.tag)
    try:
        order = list(TopologicalSorter(parents).static_order())
    except CycleError as error:
        raise LcdstatusParseError(
            f"the resources have a dependency cycle: {' '.join(error.args[1])}"
        ) from None
    remaining = dict.fromkeys(order)
    while remaining:
        group, pending = set[str](), [next(iter(remaining))]
        while pending:
            tag = pending.pop()
            if tag not in group:
                group.add(tag)
                pending += [*parents[tag], *resources[tag].depends_on]
        yield [resources[tag] for tag in remaining if tag in group]
        remaining = {tag: None for tag in remaining if tag not in group}


def _comm_paths(status: LifekeeperStatus, nodes: Mapping[str, str]) -> Iterator[str]:
    """Yield the TOML lines of the comm paths.

    There is one comm path for each address of the host that ran `lcdstatus`, which also contains the peer
    addresses reached from that address. The paths are numbered in the order of their priorities.
    """
    paths: list[tuple[str, dict[str, str]]] = []
    for path in sorted(status.paths, key=lambda path: inf if path.priority is None else path.priority):
        if path.type != "TCP":
            description = f"the comm path via {one_line(path.local_address)} to {one_line(path.peer)}"
            yield from ("", f"# Omitted: {description}. Kagemusha sends heartbeats only over IP networks.")
            continue
        for local_address, peer_addresses in paths:
            if local_address == path.local_address and path.peer not in peer_addresses:
                peer_addresses[path.peer] = path.peer_address
                break
        else:
            paths.append((path.local_address, {path.peer: path.peer_address}))
    used = set[str]()
    for number, (local_address, peer_addresses) in enumerate(paths or [("", {})], 1):
        yield from ("", f"[comm_path.net-{number}]", f"priority = {number}")
        for host, node in nodes.items():
            address = lcdstatus.address(
                local_address if host == status.local_host else peer_addresses.get(host, "")
            )
            is_usable = address and address not in used and not ip_address(address).is_unspecified
            used.add(address)
            yield f"{_key(node)} = " + (
                _quoted(address) if is_usable else f"{FILL_IN}the node's IP address on this network"
            )


@dataclass(frozen=True)
class _ResourceContext:
    """The inputs needed to translate one LifeKeeper resource into TOML."""

    resource: LifekeeperResource
    children: list[LifekeeperResource]
    nodes: list[str]
    names: _NameMapper


def _hierarchy(
    status: LifekeeperStatus, group: list[LifekeeperResource], nodes: Mapping[str, str], names: _NameMapper
) -> Iterator[str]:
    """Yield the TOML lines of one hierarchy: its own table, and one table for each resource except disks."""
    protected = [resource for resource in group if resource.type not in DISK_TYPES]
    for resource in group:
        if resource.type in DISK_TYPES:
            yield from (
                "",
                (
                    f"# Omitted: the disk resource {one_line(resource.tag)}. The filesystem resource "
                    "specifies its device directly."
                ),
            )
    if not protected:
        return
    root = protected[0]
    runs_on = [nodes[host] for host in _hosts_by_priority(root)]
    name = names.name_for(root.tag)
    yield from (
        "",
        f"[hierarchy.{_key(name)}]",
        f"nodes = [{', '.join(map(_quoted, runs_on))}]  # highest priority first",
    )
    if status.switches_over_on_shutdown is None:
        yield '# The input shows no shutdown strategy. A shutdown switches over, unless on_shutdown = "stop".'
    elif not status.switches_over_on_shutdown:
        yield 'on_shutdown = "stop"  # LifeKeeper\'s shutdown strategy was not to switch over'
    for resource in protected:
        children = _protected_children(resource, group)
        yield from ("", f"[hierarchy.{_key(name)}.resource.{_key(names.name_for(resource.tag))}]")
        yield from _origin_comments(status, resource, names)
        yield from TRANSLATORS.get(resource.type, _generic)(
            _ResourceContext(resource, children, runs_on, names)
        )
        if resource.type == "ip" and all(other.type != "ec2" for other in protected):
            yield "announce = true  # sends a gratuitous ARP after a move, which clients on Ethernet need"
        if children:
            yield f"depends_on = [{', '.join(_quoted(names.name_for(child.tag)) for child in children)}]"


def _origin_comments(
    status: LifekeeperStatus, resource: LifekeeperResource, names: _NameMapper
) -> Iterator[str]:
    """Yield the comments with which the operator can compare a resource table with its original."""
    if names.name_for(resource.tag) != resource.tag:
        yield f"# LifeKeeper's tag: {one_line(resource.tag)}"
    if resource.info:
        yield f"# LifeKeeper's settings on {one_line(status.local_host)}: {one_line(resource.info)}"
    if not status.has_types:
        yield "# The kit is guessed from the tag and the ID."


def _ip(context: _ResourceContext) -> Iterator[str]:
    yield 'kit = "ip"'
    if interface := lcdstatus.read_interface(context.resource):
        yield f"address = {_quoted(interface)}"
    else:
        address = lcdstatus.address(context.resource.id) or "ADDRESS"
        yield f"address = {FILL_IN}{address}/LENGTH, with the prefix length of LifeKeeper's netmask"
    yield f"device = {FILL_IN}the network device, such as eth0"


def _filesystem(context: _ResourceContext) -> Iterator[str]:
    mirrors = [child for child in context.children if child.type == "netraid"]
    path = context.resource.id
    yield 'kit = "filesystem"'
    yield f"mount_point = {_quoted(path) if _is_plain_path(path) else f'{FILL_IN}the mount point'}"
    if len(mirrors) == 1:
        yield f"device = {_quoted(f'/dev/md/{_mirror_name(mirrors[0], context.names)}')}"
    else:
        yield f"device = {FILL_IN}the block device, such as UUID=… as shown by blkid"


def _mirror(context: _ResourceContext) -> Iterator[str]:
    yield (
        "# A LifeKeeper mirror cannot be reused in place. Create a new mirror and restore a backup into it."
    )
    yield '# lcdstatus does not show the mode. The mirror is synchronous unless you add mode = "async".'
    yield 'kit = "mirror"'
    yield f"name = {_quoted(_mirror_name(context.resource, context.names))}"
    for node in context.nodes:
        yield f"node.{_key(node)}.disk = {FILL_IN}a blank disk on {node}, as /dev/disk/by-id/…"


def _route(context: _ResourceContext) -> Iterator[str]:
    address = _routed_address(context.children)
    yield 'kit = "route"'
    yield (
        f"destination = {_quoted_host_prefix(address)}"
        if address
        else f"destination = {FILL_IN}the virtual address, such as 10.1.0.10/32"
    )
    yield (
        'route_tables_by = "vip"  # update every route table that has a '
        "route to the destination, like LifeKeeper"
    )
    yield f"device = {FILL_IN}the network device that has the virtual address, such as eth0"


def _systemd(_: _ResourceContext) -> Iterator[str]:
    yield 'kit = "systemd"'
    yield f"unit = {FILL_IN}the systemd unit of the service that LifeKeeper started, such as httpd.service"


def _generic(context: _ResourceContext) -> Iterator[str]:
    if context.resource.type not in {"", "app"}:
        yield (
            f"# No recovery kit matches the LifeKeeper type {one_line(context.resource.type)}. Use scripts "
            "or a systemd unit."
        )
    yield 'kit = "generic"'
    resource_id = (
        _quoted(context.resource.id) if context.resource.id else f"{FILL_IN}LifeKeeper's complete ID"
    )
    yield f"id = {resource_id}"
    for key in ("restore", "remove"):
        yield (
            f"{key} = {FILL_IN}the {key} script used with LifeKeeper; a self-contained script runs unchanged"
        )
    yield (
        "# Set quick_check and recover in the same way. Without quick_check, the resource is not monitored."
    )


TRANSLATORS: Mapping[str, Callable[[_ResourceContext], Iterable[str]]] = {
    "ip": _ip,
    "filesys": _filesystem,
    "netraid": _mirror,
    "ec2": _route,
    "qsp": _systemd,
}


def _mirror_name(resource: LifekeeperResource, names: _NameMapper) -> str:
    """Return the name of a mirror's array. A checksum keeps two shortened names distinct."""
    name = names.name_for(resource.tag)
    if len(name) <= MAX_MIRROR_NAME_LENGTH:
        return name
    checksum = f"-{zlib.crc32(name.encode()):08x}"
    return name[: MAX_MIRROR_NAME_LENGTH - len(checksum)] + checksum


def _is_plain_path(path: str) -> bool:
    return path.startswith("/") and path == one_line(path)


def _quoted_host_prefix(address: str) -> str:
    return _quoted(f"{address}/{ip_address(address).max_prefixlen}")


def _key(name: str) -> str:
    """Return `name` as a TOML key, quoted if it contains special characters such as a dot."""
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _quoted(name)


def _quoted(text: str) -> str:
    return json.dumps(one_line(text), ensure_ascii=False)
