"""Validation of the [comm_path.NAME] tables, which define the cluster's nodes and their addresses."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from agent.config.model import Address, PathAddresses
from agent.config.resolve.membership import was_forced
from agent.config.tables import ClusterTable, Name, PathTable
from agent.config.toml.positions import KeyPath
from agent.config.toml.reader import Table, parameters_of, read_key, read_known, reject_unknown, subtables
from agent.config.toml.values import Problems, convert, did_you_mean, show
from agent.core.ids import NodeId, PathId


@dataclass(frozen=True)
class PathDraft:
    """A partially validated comm path, which can be compared with the others even if it has errors."""

    name: str
    settings: PathTable | None
    priority: int | None
    addresses: Mapping[str, Address | None]  # None marks an address that is present but invalid.

    def where(self, *keys: str) -> KeyPath:
        """Return the key path of `keys` within the table of this comm path."""
        return ("comm_path", self.name, *keys)


def check_node_list(key: str, listed: Sequence[str], nodes: Sequence[NodeId], problems: Problems) -> None:
    """Report the entries of the node list `cluster.KEY` that are duplicates or are not in any comm path."""
    for position, node in enumerate(listed):
        where = ("cluster", key, position)
        if node in listed[:position]:
            problems.add(where, f"{show(node)} is listed more than once")
        elif nodes and node not in nodes:
            hint = did_you_mean(node, nodes) or f"; the comm paths define these nodes: {', '.join(nodes)}"
            problems.add(where, f"unknown node {show(node)}{hint}")


def read_paths(document: Table, problems: Problems) -> list[PathDraft]:
    """Read every [comm_path.NAME] table, and validate the comm paths individually and against each other."""
    tables = subtables(document, "comm_path", "NAME", where=(), problems=problems)
    if "comm_path" not in document:
        problems.add(
            (),
            "no comm path is defined. For each network between the nodes, add a [comm_path.NAME] table with "
            "a priority and the address of each node.",
        )
    drafts = [_read_path(name, table, problems) for name, table in tables.items()]
    nodes = nodes_of(drafts)
    for node in nodes:
        first = next(draft for draft in drafts if node in draft.addresses)
        convert(Name, node, first.where(node), problems)
    if drafts and len(nodes) < (1 if was_forced(document) else 2):
        problems.add(
            ("comm_path",),
            "a cluster needs at least two nodes. List the address of each node in every comm path.",
        )
    for draft in drafts:
        _check_nodes(draft, nodes, drafts, problems)
        _check_families(draft, problems)
    _check_priorities(drafts, problems)
    _check_addresses(drafts, problems)
    return drafts


def nodes_of(drafts: list[PathDraft]) -> list[NodeId]:
    """Return every node that appears in any comm path, in file order."""
    return list(dict.fromkeys(NodeId(node) for draft in drafts for node in draft.addresses))


def finish_paths(
    drafts: list[PathDraft], cluster: ClusterTable, nodes: Collection[NodeId]
) -> tuple[PathAddresses, ...]:
    """Build the validated comm paths, sorted by priority and restricted to the addresses of `nodes`."""
    return tuple(sorted((_finish(draft, cluster, nodes) for draft in drafts), key=lambda path: path.priority))


def notes(paths: tuple[PathAddresses, ...]) -> Iterator[str]:
    """Yield a warning if the cluster has only one comm path."""
    if len(paths) == 1:
        yield (
            f"The cluster has only one comm path ({paths[0].name}), so a failure of that network cannot be "
            "distinguished from a node failure. Add a second comm path."
        )


def loopback_errors(drafts: list[PathDraft]) -> Iterator[tuple[KeyPath, str]]:
    """Yield the key path and error message for each loopback address that a peer cannot reach.

    A comm path with only loopback addresses is valid, because all agents may run on one host.
    """
    for draft in drafts:
        known = {node: address for node, address in draft.addresses.items() if address is not None}
        other = next((node for node, address in known.items() if not address.is_loopback), None)
        for node, address in known.items():
            if other is not None and address.is_loopback:
                reason = f"{address} is a loopback address, which {show(other)} cannot reach"
                yield draft.where(node), f"{reason}. Use the address of {show(node)} on this network."


def _read_path(name: str, table: Table, problems: Problems) -> PathDraft:
    where: KeyPath = ("comm_path", name)
    convert(Name, name, where, problems)
    known = parameters_of(PathTable)
    settings = read_known(PathTable, table, lambda key: (*where, key), problems)
    addresses: dict[str, Address | None] = {}
    for node, value in table.items():
        if node in known:
            continue
        if not isinstance(value, str) and did_you_mean(node, known):
            reject_unknown([node], known, where, problems)
            continue
        if isinstance(value, dict) and (dotted := _unquoted_dotted_name(node, value)) is not None:
            problems.add(
                (*where, node),
                f'a node name that contains dots must be quoted, as in "{dotted[0]}" = "{dotted[1]}"',
            )
            addresses[dotted[0]] = None
            continue
        address = convert(Address, value, (*where, node), problems)
        if address is not None and (address.is_unspecified or address.is_multicast):
            problems.add((*where, node), f"expected the unicast address of the node, but got {show(value)}")
            address = None
        addresses[node] = address
    priority = read_key(PathTable, "priority", table, where=where, problems=problems)
    return PathDraft(name, settings, priority, addresses)


def _unquoted_dotted_name(name: str, value: Table) -> tuple[str, str] | None:
    """Recover the node name and address from an unquoted dotted key such as `a.b.c = "10.0.3.4"`.

    TOML parses such a key as nested tables. Return None if `value` does not have that shape.
    """
    while len(value) == 1:
        [(part, inner)] = value.items()
        name = f"{name}.{part}"
        if isinstance(inner, str):
            return name, inner
        if not isinstance(inner, dict):
            return None
        value = inner
    return None


def _check_nodes(draft: PathDraft, nodes: list[NodeId], drafts: list[PathDraft], problems: Problems) -> None:
    for node in nodes:
        if node in draft.addresses:
            continue
        other = next(path.name for path in drafts if node in path.addresses)
        problems.add(
            draft.where(node),
            f"the address of {show(node)} is missing. The node appears in comm path {show(other)}, and "
            "every comm path must list every node.",
        )


def _check_families(draft: PathDraft, problems: Problems) -> None:
    known = [(node, address) for node, address in draft.addresses.items() if address is not None]
    for node, address in known[1:]:
        if address.version != known[0][1].version:
            problems.add(
                draft.where(node),
                f"{address} is an IPv{address.version} address, but {show(known[0][0])} has an "
                f"IPv{known[0][1].version} address. All addresses of a comm path must use the same IP "
                "version.",
            )


def _check_priorities(drafts: list[PathDraft], problems: Problems) -> None:
    taken: dict[int, PathDraft] = {}
    for draft in drafts:
        if draft.priority is None:
            continue
        other = taken.setdefault(draft.priority, draft)
        if other is not draft:
            problems.add(
                draft.where("priority"),
                f"comm path {show(other.name)} also has priority {draft.priority}. Give each comm path a "
                "unique priority.",
            )


def _check_addresses(drafts: list[PathDraft], problems: Problems) -> None:
    taken: dict[Address, tuple[str, str]] = {}
    for draft in drafts:
        for node, address in draft.addresses.items():
            if address is None:
                continue
            other_path, other_node = taken.setdefault(address, (draft.name, node))
            if (other_path, other_node) != (draft.name, node):
                problems.add(
                    draft.where(node),
                    f"{address} is already the address of {show(other_node)} on comm path "
                    f"{show(other_path)}. Each node needs its own address on each comm path.",
                )


def _finish(draft: PathDraft, cluster: ClusterTable, nodes: Collection[NodeId]) -> PathAddresses:
    assert draft.settings is not None, draft.name
    return PathAddresses(
        name=PathId(draft.name),
        priority=draft.settings.priority,
        port=draft.settings.port or cluster.port,
        addresses={
            NodeId(node): address
            for node, address in draft.addresses.items()
            if address is not None and node in nodes
        },
    )
