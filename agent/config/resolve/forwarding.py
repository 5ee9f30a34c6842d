"""Rejects the settings with which a load balancer cannot forward packets."""

from collections.abc import Collection, Iterator, Sequence
from ipaddress import ip_address
from typing import Any

from agent.config.resolve.comm_paths import PathDraft
from agent.config.resolve.default_order import reachable
from agent.config.resolve.hierarchies import HierarchyDraft
from agent.config.resolve.resources import ResourceDraft
from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.toml.host_port import HostPort
from agent.config.toml.positions import KeyPath
from agent.config.toml.reader import Table, parameters_of
from agent.config.toml.values import Problems

_Errors = Iterator[tuple[KeyPath, str]]
# Besides the keys of the health check, only these pool keys work without a proxy.
_POOL_KEYS = frozenset(
    {
        *("members", "members_by", "port", "vpcs", "protocol", "forward", "balance", "weights"),
        *(
            "affinity",
            "affinity_mask",
            "cut_sessions",
            "drained",
            "drain_request_timeout",
            "drain_session_timeout",
        ),
    }
)
_VPC_KITS = frozenset({"eni", "private-ip", "route"})
_NEEDS_PROXY = 'needs forward = "proxy", because HAProxy does not see forwarded connections'


def check_forwarding(
    document: Table, drafts: Sequence[HierarchyDraft], paths: Sequence[PathDraft], problems: Problems
) -> None:
    """Validate each load balancer that forwards packets. Managed pools must already be lists of backends."""
    for hierarchy in drafts:
        own = {str(path.addresses.get(node)) for path in paths for node in hierarchy.nodes}
        for balancer in _with_kit(hierarchy, {"haproxy"}):
            for parameters in balancer.parameters.values():
                pool, errors = parameters.pool, list[tuple[KeyPath, str]]()
                if pool.settings.forward != "proxy":
                    errors += _pool_errors(pool, document["pool"][pool.name])
                    errors += _balancer_errors(balancer, parameters)
                    errors += address_errors(hierarchy, balancer, parameters.listen)
                if parameters.self_balancing:
                    errors += address_errors(hierarchy, balancer, parameters.listen)
                if pool.settings.forward == "direct":
                    errors += _direct_errors(hierarchy, pool, parameters.listen, own)
                errors += _secondary_pool_errors(balancer, pool)
                for where, message in errors:
                    problems.add(where, message)


def address_errors(hierarchy: HierarchyDraft, balancer: ResourceDraft, listen: Sequence[HostPort]) -> _Errors:
    """Yield an error unless each address is a virtual IPv4 address that arrives after the load balancer."""
    resources = hierarchy.resources.values()
    for resource in _with_kit(hierarchy, {"elastic-ip"}):
        yield (
            (*resource.where, "kit"),
            (
                f"{balancer.tag} forwards packets, but the private address behind an Elastic IP changes in a "
                "failover. Use the kits ip and route."
            ),
        )
    for address in (ip_address(endpoint.host) for endpoint in listen):
        holders = [resource for resource in resources if address in resource.answers_on]
        routes = [resource for resource in resources if any(address in routed for routed in resource.leads)]
        if address.version == 6:
            yield (*balancer.where, "listen"), f"packet forwarding supports only IPv4. Remove {address}."
        elif not holders and all(resource.parameters for resource in resources):
            yield (
                (*balancer.where, "listen"),
                (
                    f"packet forwarding needs an address that moves with the balancer, but no resource of "
                    f'{hierarchy.name} has {address}. Use the address of a resource with kit = "ip".'
                ),
            )
        for resource in (*holders, *routes):
            if balancer.tag not in reachable(hierarchy.dependencies, resource.depends_on):
                yield (
                    (*resource.where, "depends_on"),
                    (
                        f"{resource.tag} must start after {balancer.tag}, or a new owner resets the open "
                        f'connections. Add "{balancer.tag}" here, and remove any opposite dependency.'
                    ),
                )


def _pool_errors(pool: Pool, table: Table) -> _Errors:
    for key, value in table.items():
        # The table's reader reports unknown keys.
        if key in parameters_of(PoolTable) and key not in _POOL_KEYS and not key.startswith("check"):
            yield ("pool", pool.name, key), f"this setting {_NEEDS_PROXY}. Remove it."
        elif (key, value) == ("balance", "least-connections"):
            yield ("pool", pool.name, key), f'"{value}" {_NEEDS_PROXY}. Remove it to balance by weight.'
    for member in pool.settings.each_member():
        if not member.is_named and (
            (address := ip_address(member.at.host)).version == 6 or address.is_loopback
        ):
            yield (
                ("pool", pool.name, "members"),
                f"packets cannot be forwarded to {address}. Use an IPv4 address that every node can reach.",
            )


def _secondary_pool_errors(balancer: ResourceDraft, pool: Pool) -> _Errors:
    for other in pool.others:
        if other.settings.forward != "proxy":
            reason = f"{balancer.tag} uses this pool for a rule or as a fallback, which {_NEEDS_PROXY}"
            yield ("pool", other.name, "forward"), reason


def _balancer_errors(balancer: ResourceDraft, parameters: Any) -> _Errors:
    for key in ("certificates", "proxy_protocol_from"):
        if getattr(parameters, key):
            yield (*balancer.where, key), f"this setting {_NEEDS_PROXY}. Remove it."
    for rule in parameters.pool.rules:
        yield (
            ("rule", rule.name, "balancers"),
            f"a rule {_NEEDS_PROXY}. Remove {balancer.tag} from this list.",
        )


def _direct_errors(
    hierarchy: HierarchyDraft, pool: Pool, listen: Sequence[HostPort], own: Collection[str]
) -> _Errors:
    where, members = ("pool", pool.name, "forward"), pool.settings.each_member()
    ports = {endpoint.port for endpoint in (*listen, *(member.at for member in members))}
    if pool.settings.members_by or _with_kit(hierarchy, _VPC_KITS):
        yield where, '"direct" needs an Ethernet segment, which a VPC does not provide. Use "nat".'
    elif len(ports) > 1:
        yield (
            where,
            (
                '"direct" cannot change the port, but the load balancer and its backends use the ports '
                f'{", ".join(map(str, sorted(ports)))}. Use one port, or "nat".'
            ),
        )
    for member in members:
        if member.at.host in own:
            yield (
                where,
                f'"direct" cannot forward to {member.at.host}, a node of the load balancer. Use "nat".',
            )


def _with_kit(hierarchy: HierarchyDraft, kits: Collection[str]) -> list[ResourceDraft]:
    resources = hierarchy.resources.values()
    return [resource for resource in resources if resource.settings and resource.settings.kit in kits]
