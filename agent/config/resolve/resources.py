"""Validation of one resource: the keys common to all resources, and its kit's parameters for each node."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from types import MappingProxyType
from typing import Any, ClassVar, Protocol

from agent.config.model import ResourceSetup
from agent.config.resolve.health_checks import HealthChecks, find_adaptive_checks, read_health_checks
from agent.config.resolve.pool_references import Pools, resolve_pool_references
from agent.config.schema import health_check
from agent.config.tables import Name, ResourceTable
from agent.config.toml.overrides import read_for_nodes, read_overrides
from agent.config.toml.positions import KeyPath, show_key
from agent.config.toml.reader import Table, parameters_of, read_key, read_known, reject_unknown
from agent.config.toml.values import Problems, convert, did_you_mean, show
from agent.core.ids import NodeId, Tag
from agent.core.model import Resource, Thing
from recovery_kits.sdk.workload import ShowsWorkload

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network


class ConfigurableKit(Protocol):
    """The part of a recovery kit class (`recovery_kits.contract.Kit`) that configuration validation uses."""

    kind: ClassVar[str]
    summary: ClassVar[str]
    Parameters: ClassVar[type[Any]]
    default_check_interval_ms: ClassVar[int]
    reasserts: ClassVar[bool]
    replicated: ClassVar[bool]
    is_application: ClassVar[bool]
    aws_services: ClassVar[tuple[Any, ...]]

    @classmethod
    def can_check(cls, parameters: Any) -> bool:
        """Return whether the kit can check that a resource with these parameters is in service."""

    @classmethod
    def can_probe_standby(cls, parameters: Any) -> bool:
        """Return whether the kit's check may run on standbys to find an instance started by hand."""

    @classmethod
    def can_recover(cls, parameters: Any) -> bool:
        """Return whether the kit can repair a resource with these parameters on the same node."""

    @classmethod
    def may_lose(cls, parameters: Any) -> str:
        """Describe the data that a takeover from a lost owner may lose, or return "" if there is none."""

    @classmethod
    def touches(cls, parameters: Any) -> Sequence[Thing]:
        """Return the external objects that the resource manages, such as addresses and mount points."""

    @classmethod
    def answers_on(cls, parameters: Any) -> Sequence[Address]:
        """Return the virtual IP addresses that the resource assigns to its node."""

    @classmethod
    def leads(cls, parameters: Any) -> Sequence[Network]:
        """Return the networks whose traffic the resource routes to its node."""

    @classmethod
    def notes(cls, parameters: Any) -> Sequence[str]:
        """Return warnings about parameter values that are valid but risky."""


Kits = Mapping[str, type[ConfigurableKit]]
_COMMON_KEYS = parameters_of(ResourceTable)
# The kits that direct clients to a node without declaring a virtual IP address or a route.
_ADDRESS_KITS = frozenset({"elastic-ip", "eni", "lb-health", "private-ip", "route53", "target-group"})
_START_TIMEOUTS = frozenset({"restore", "recover", "restore_most"})


@dataclass(frozen=True)
class ResourceDraft:
    """A partially validated resource, with the properties that its kit derives from its parameters."""

    tag: str
    where: KeyPath
    settings: ResourceTable | None
    depends_on: tuple[str, ...]  # The tags of its dependencies, not yet checked for existence.
    parameters: Mapping[NodeId, Any]
    default_check_interval_ms: int  # The default of its kit.
    can_check: bool
    can_probe_standby: bool
    can_recover: bool
    reasserts: bool
    replicated: bool
    is_application: bool
    may_lose: str
    touches: Mapping[NodeId, tuple[Thing, ...]]
    answers_on: tuple[Address, ...]  # The virtual IP addresses on all of its nodes.
    leads: tuple[Network, ...]
    notes: tuple[str, ...]
    health_checks: HealthChecks
    has_start_timeouts: bool = False
    adaptive_checks: frozenset[NodeId] = frozenset()
    explicit_timeouts: frozenset[str] = frozenset()  # The keys of its `timeouts` table.
    shows_workload: bool = False
    calls_aws: bool = False

    @property
    def kit(self) -> str:
        """Return the name of the resource's kit, or "" if its table is invalid."""
        return self.settings.kit if self.settings else ""

    @property
    def is_service(self) -> bool:
        """Return whether the resource runs an application on its node, unlike a mirror or a route."""
        return self.is_application and not (self.replicated or self.calls_aws)

    @property
    def is_tracked(self) -> bool:
        """Return whether the resource's health check runs on every node and determines its eligibility."""
        return self.kit == health_check.TRACK_KIT

    @property
    def ignores_interval(self) -> bool:
        """Return whether `check_interval` is set although the kit cannot check the resource."""
        return (
            not self.can_check and self.settings is not None and self.settings.check_interval_ms is not None
        )

    def resource(self, starts_after: Sequence[str]) -> Resource:
        """Build the core's `Resource` model. Call this only if validation found no errors."""
        assert self.settings is not None, self.tag
        configured_ms = None if self.ignores_interval else self.settings.check_interval_ms
        check_interval_ms = configured_ms or self.default_check_interval_ms
        return Resource(
            tag=Tag(self.tag),
            kit=self.settings.kit,
            depends_on=tuple(Tag(child) for child in self.depends_on),
            starts_after=tuple(Tag(other) for other in starts_after),
            limits=self.settings.core_limits(),
            check_interval_ms=check_interval_ms if self.can_check or self.health_checks else 0,
            health_check_only=bool(self.health_checks) and not self.can_check,
            tracked=self.is_tracked,
            check_failures=self.settings.check_failures,
            local_recovery=self.settings.local_recovery and self.can_recover,
            max_recoveries=self.settings.max_recoveries,
            recovery_window_ms=self.settings.recovery_window_ms,
            failover=self.settings.failover,
            notify_only=not (self.settings.local_recovery or self.settings.failover),
            is_address=bool(self.answers_on or self.leads) or self.settings.kit in _ADDRESS_KITS,
            reasserts=self.reasserts,
            replicated=self.replicated,
            may_lose=self.may_lose,
            may_prolong_start=self.shows_workload
            and self.explicit_timeouts.isdisjoint({"restore", "recover"}),
            may_prolong_stop=self.shows_workload and "remove" not in self.explicit_timeouts,
            touches=tuple(dict.fromkeys(managed for objects in self.touches.values() for managed in objects)),
        )

    def setup(self) -> ResourceSetup:
        """Build the `ResourceSetup` from which the runtime creates the resource's kit."""
        assert self.settings is not None, self.tag
        return ResourceSetup(
            tag=Tag(self.tag),
            kit=self.settings.kit,
            parameters=self.parameters,
            health_checks=self.health_checks,
            has_start_timeouts=self.has_start_timeouts,
            adaptive_checks=self.adaptive_checks,
        )


def read_resource(
    tag: str,
    table: Table,
    where: KeyPath,
    *,
    nodes: list[NodeId],
    kits: Kits,
    problems: Problems,
    pools: Pools = MappingProxyType({}),
) -> ResourceDraft:
    """Read the table of one resource, including its kit's parameters for each of `nodes`."""
    convert(Name, tag, where, problems)
    settings = read_known(ResourceTable, table, lambda key: (*where, key), problems)
    kit = _kit_of(table, where, kits, problems)
    parameters: dict[NodeId, Any] = {}
    health_checks: HealthChecks = {}
    if kit is not None:
        kit_keys = parameters_of(kit.Parameters)
        for key in kit_keys.keys() & {*_COMMON_KEYS, "node"}:
            problems.add(
                (*where, "kit"),
                f"the kit {kit.kind} cannot be used: its parameter {key} has the same name as a key that is "
                "common to all resources",
            )
        reject_unknown(table, [*_COMMON_KEYS, *kit_keys, health_check.KEY, "node"], where, problems)
        node_tables = read_overrides(table, where, nodes, scope="this hierarchy", problems=problems)
        health_checks = read_health_checks(table, node_tables, where, nodes=nodes, problems=problems)
        if kit.kind == health_check.TRACK_KIT:
            _check_track(table, where, problems)
        overrides = {
            node: resolve_pool_references(
                {key: value for key, value in override.items() if key != health_check.KEY},
                kit_keys,
                (*where, "node", node),
                tag=tag,
                pools=pools,
                problems=problems,
            )
            for node, override in node_tables.items()
        }
        table = resolve_pool_references(table, kit_keys, where, tag=tag, pools=pools, problems=problems)
        parameters = read_for_nodes(
            kit.Parameters, table, overrides, where=where, nodes=nodes, problems=problems, common=_COMMON_KEYS
        )
    depends_on = read_key(ResourceTable, "depends_on", table, where=where, problems=problems) or ()
    limits = table.get("limits")
    return ResourceDraft(
        tag=tag,
        where=where,
        settings=settings,
        depends_on=depends_on,
        parameters=parameters,
        default_check_interval_ms=kit.default_check_interval_ms if kit else 0,
        can_check=kit is not None and all(map(kit.can_check, parameters.values())),
        can_probe_standby=kit is not None and all(map(kit.can_probe_standby, parameters.values())),
        can_recover=kit is not None and all(map(kit.can_recover, parameters.values())),
        reasserts=kit is not None and kit.reasserts,
        replicated=kit is not None and kit.replicated,
        is_application=kit is not None and kit.is_application,
        may_lose=" or ".join(dict.fromkeys(map(kit.may_lose, parameters.values()))) if kit else "",
        touches={node: tuple(kit.touches(node_parameters)) for node, node_parameters in parameters.items()}
        if kit
        else {},
        answers_on=_collect(kit.answers_on, parameters) if kit else (),
        leads=_collect(kit.leads, parameters) if kit else (),
        notes=_collect(kit.notes, parameters) if kit else (),
        health_checks=health_checks,
        has_start_timeouts=isinstance(limits, dict) and not _START_TIMEOUTS.isdisjoint(limits),
        explicit_timeouts=frozenset(limits if isinstance(limits, dict) else ()),
        shows_workload=kit is not None and issubclass(kit, ShowsWorkload),
        calls_aws=kit is not None and bool(kit.aws_services),
        adaptive_checks=find_adaptive_checks(table, health_checks),
    )


def _check_track(table: Table, where: KeyPath, problems: Problems) -> None:
    """Report a `track` resource that has no health check or could not move its hierarchy."""
    if where[0] == "pool":
        problems.add(
            (*where, "kit"),
            "the track kit selects the node of a hierarchy, so a pool cannot use it. Add a "
            f"{health_check.KEY} table to another resource of the pool instead.",
        )
    elif health_check.KEY not in table:
        problems.add(
            where,
            f"the track kit needs a health check. Add a [{show_key((*where, health_check.KEY))}] table.",
        )
    if isinstance(check := table.get(health_check.KEY), dict) and "start_timeout" in check:
        problems.add(
            (*where, health_check.KEY, "start_timeout"),
            "the start of a track resource does not wait for its health check. Remove this key.",
        )
    if table.get("failover") is False:
        problems.add((*where, "failover"), "a track resource always moves its hierarchy. Remove this key.")


def _collect[T](query: Callable[[Any], Iterable[T]], parameters: Mapping[NodeId, Any]) -> tuple[T, ...]:
    """Call `query` with the kit parameters of each node, and return the distinct results."""
    return tuple(
        dict.fromkeys(item for node_parameters in parameters.values() for item in query(node_parameters))
    )


def _kit_of(table: Table, where: KeyPath, kits: Kits, problems: Problems) -> type[ConfigurableKit] | None:
    kind = table.get("kit")
    if not isinstance(kind, str):
        return None  # A missing or mistyped `kit` is reported with the other keys of the table.
    if kind not in kits:
        hint = did_you_mean(kind, kits) or f"; available kits: {', '.join(sorted(kits)) or 'none'}"
        problems.add((*where, "kit"), f"unknown recovery kit {show(kind)}{hint}")
    return kits.get(kind)
