"""Two resources that touch the same thing: what one starts or stops is the other's as well.

A thing that the whole cluster has once has one resource; of what each node has for itself, each node has one.
A node's own address on a comm path is the node's: no resource may take it along to another.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from agent.config.errors import Clash
from agent.config.resolve.comm_paths import PathDraft
from agent.config.resolve.hierarchies import HierarchyDraft
from agent.config.toml.positions import Where, show_key
from agent.config.toml.values import Problems
from agent.core.ids import NodeId
from agent.core.model import Thing
from recovery_kits.contract import address_in_vpc, address_on_node

_Held = tuple[Thing, NodeId | None]  # a thing, and on which node; None: there is one for all


def clash_text(clash: Clash, problems: Problems) -> str:
    """What is wrong, with the line of the other one, and what to do."""
    holder = f"{show_key(clash.holder)} on line {problems.line_of(clash.holder)}"
    if clash.holder[0] == "comm_path":
        return f"{clash.thing} belongs to one node, by {holder}: choose one that may move between the nodes"
    remedy = "correct or delete one of the two"
    if clash.thing.startswith("port "):
        remedy = "give one of the two another port (for a mirror, set `port`)"
    return f"{clash.thing} belongs to {holder} already: {remedy}"


def find_clashes(paths: Iterable[PathDraft], hierarchies: Sequence[HierarchyDraft]) -> Iterator[Clash]:
    """Each resource that touches what a resource before it, or a node, has."""
    holders = dict[_Held, Where]()
    for path in paths:
        for node, address in path.addresses.items():
            if address is not None:
                holders[address_on_node(address), None] = path.where(node)
                holders[address_in_vpc(address), None] = path.where(node)
    for hierarchy in hierarchies:
        for resource in hierarchy.resources.values():
            told = set[Thing]()
            for node, things in resource.touches.items():
                for thing in things:
                    holder = holders.setdefault((thing, node if thing.local else None), resource.where)
                    if holder != resource.where and thing not in told:
                        told.add(thing)
                        yield Clash(thing.name, holder, resource.where)
