"""Detection of resources that manage the same object, so that stopping one would also affect the other.

A cluster-wide object, such as a virtual IP address, may belong to only one resource. A node-local object,
such as a mount point, may belong to only one resource on each node. A node's comm path address belongs to
that node, so no resource may move it to another node.
"""

from collections.abc import Iterable, Iterator, Sequence

from agent.config.errors import Clash
from agent.config.resolve.comm_paths import PathDraft
from agent.config.resolve.hierarchies import HierarchyDraft
from agent.config.toml.positions import KeyPath, show_key
from agent.config.toml.values import Problems
from agent.core.ids import NodeId
from agent.core.model import Thing
from recovery_kits.contract import address_in_vpc, address_on_node

_Claim = tuple[Thing, NodeId | None]  # A managed object and its node, or None if it is cluster-wide.


def clash_text(clash: Clash, problems: Problems) -> str:
    """Return the error message for a conflict over a managed object, with the line of the first claim."""
    holder = f"{show_key(clash.holder)} on line {problems.line_of(clash.holder)}"
    if clash.holder[0] == "comm_path":
        return (
            f"{clash.thing} is the fixed address of a node, set by {holder}. Choose an address that can "
            "move between the nodes."
        )
    remedy = "Change or remove one of the two resources, so that they do not manage the same object."
    if clash.thing.startswith("port "):
        remedy = "Give one of the two resources a different port (for a mirror, set `port`)."
    return f"{clash.thing} is already managed by {holder}. {remedy}"


def find_clashes(paths: Iterable[PathDraft], hierarchies: Sequence[HierarchyDraft]) -> Iterator[Clash]:
    """Yield a conflict whenever a resource manages an object of a comm path or of an earlier resource."""
    holders = dict[_Claim, KeyPath]()
    for path in paths:
        for node, address in path.addresses.items():
            if address is not None:
                holders[address_on_node(address), None] = path.where(node)
                holders[address_in_vpc(address), None] = path.where(node)
    for hierarchy in hierarchies:
        for resource in hierarchy.resources.values():
            reported = set[Thing]()
            for node, objects in resource.touches.items():
                for managed in objects:
                    holder = holders.setdefault((managed, node if managed.local else None), resource.where)
                    if holder != resource.where and managed not in reported:
                        reported.add(managed)
                        yield Clash(managed.name, holder, resource.where)
