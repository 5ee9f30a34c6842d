"""Chooses the virtual IP address of a protected service, and plans its `ip` and `route` resources."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address, ip_interface

from agent.config.model import Address
from agent.config.toml.spelling import InvalidValueError
from agent.config.toml.typed import parse_virtual_address
from agent.core.text.phrases import message
from agent.guided import conventions
from agent.guided.steps import Step, StepError
from agent.protect import tables
from agent.protect.cluster import Cluster
from agent.provision.entry_points.lookup import requested
from agent.system.devices import AUTO
from agent.terminal import exits
from agent.terminal.sentences import Paragraph, Sentence


@dataclass(frozen=True)
class VirtualAddress:
    """The virtual IP address of a hierarchy, with the steps and tables that it still needs."""

    ip: Address | None
    steps: tuple[Step, ...] = ()
    tables: str = ""


def configured_addresses(cluster: Cluster, of: str | None = None) -> dict[Address, str]:
    """Return the hierarchy of each virtual IP address in the configuration, optionally only `of` one."""
    return {
        ip_interface(resource["address"]).ip: name
        for name, _, resource in cluster.resources("ip", of=of)
        if "address" in resource
    }


def plan_address(cluster: Cluster, name: str, *service_tags: str, may_join: bool) -> VirtualAddress:
    """Plan the address of the hierarchy `name`, which is added once `service_tags` are in service.

    A resource that fails after it was added to a running hierarchy stops nothing, whereas a failure during
    the hierarchy's first start would stop the service.
    """
    options, own = cluster.options, list(configured_addresses(cluster, name))
    if own and options.vip not in {None, *own}:
        cli = "omit --vip, or change the address with `kage config apply`"
        raise StepError(
            Sentence(message("mistake-has-vip", name=name, address=str(own[0]))),
            Sentence(message("hint-leave-empty"), cli=cli),
            exits.USAGE,
            field="vip",
        )
    if own:
        summary = Sentence(message("step-vip", address=str(own[0])))
        return VirtualAddress(own[0], (Step(summary, lambda: None, done=True),))
    vip = None if options.no_vip else options.vip or conventions.recorded_vip(cluster.text)
    if vip is None:
        return VirtualAddress(None)
    _require_movable(cluster, vip)
    if other := configured_addresses(cluster).get(vip):
        if options.vip is None and requested(options):
            return VirtualAddress(None)
        joining = f"add --name {other} to run it together with {other} at that address, " * may_join
        cli = (
            f"add --vip ADDRESS to give {options.service} its own address, {joining}"
            "or add --no-vip if clients do not connect to it"
        )
        raise StepError(
            Sentence(message("mistake-vip-taken", address=str(vip), name=other)),
            Sentence(message("hint-other-vip"), cli=cli),
            exits.USAGE,
            field="vip",
        )
    has_route = conventions.is_on_aws(cluster.text) if options.route is None else options.route
    new_tables = _render(cluster, name, service_tags, vip, has_route=has_route)
    add = partial(add_resources, cluster, name, new_tables, [f"{name}-route", f"{name}-ip"])
    summary = Sentence(message("step-vip-route" if has_route else "step-vip", address=str(vip)))
    return VirtualAddress(vip, (Step(summary, add, detail=Paragraph(toml=new_tables)),), new_tables)


def _require_movable(cluster: Cluster, vip: Address) -> None:
    """Raise StepError if an address, which may be the default in the configuration, cannot be virtual."""
    hint = Sentence(message("hint-other-vip"), cli="add --vip with an unused address, or --no-vip")
    try:
        parse_virtual_address(str(vip))
    except InvalidValueError as error:
        raise StepError(str(error), hint, exits.USAGE, field="vip") from error
    for addresses in cluster.values["comm_path"].values():
        for node, address in addresses.items():
            if isinstance(address, str) and ip_address(address) == vip:
                cause = Sentence(message("mistake-vip-of-node", address=str(vip), node=node))
                raise StepError(cause, hint, exits.USAGE, field="vip")


def describe_unwatched_interface(cluster: Cluster, name: str) -> list[str]:
    """Return a note if a second comm path would keep an owner alive whose clients cannot reach it."""
    if len(cluster.values["comm_path"]) < 2 or cluster.resources("link", of=name):
        return []
    return ["the loss of only the clients' interface causes no failover until you add a link resource."]


def add_resources(cluster: Cluster, name: str, new_tables: str, tags: Sequence[str]) -> None:
    """Add the resources `tags` to a running hierarchy, and delete them again if they do not start."""
    cluster.add(new_tables)
    try:
        cluster.await_in_service(name)
    except StepError:
        # A failed address would fail the hierarchy's next start, and stop the service then.
        cluster.change(lambda text: tables.without_resources(text, name, tags))
        raise


def _render(
    cluster: Cluster, name: str, service_tags: tuple[str, ...], vip: Address, *, has_route: bool
) -> str:
    keys = {"kit": "ip", "depends_on": list(service_tags), "address": ip_interface(vip), "device": AUTO}
    comment = "Clients connect to this address, which moves with the service."
    text = tables.resource_table(
        name, f"{name}-ip", comment, keys | ({} if has_route else {"announce": True})
    )
    if has_route:
        route = {"kit": "route", "depends_on": [f"{name}-ip"]}
        route |= {**conventions.route_parameters(cluster.name, vip), "device": AUTO}
        comment = (
            "Routes the address to the active node, in the route tables that `kage aws setup` has tagged."
        )
        text += tables.resource_table(name, f"{name}-route", comment, route)
    return text


def node_address(cluster: Cluster, node: str) -> Address:
    """Return a node's address on the preferred comm path."""
    path = min(cluster.values["comm_path"].values(), key=lambda table: table.get("priority", 0))
    return ip_address(path[node])
