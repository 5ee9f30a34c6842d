"""Finds the virtual IP addresses that a configuration change adds, but that something else already uses.

Invariants:
- Only an address that no resource of the active configuration has is tested.
- An address is taken only on evidence. A failed probe and a node that is down give none.
- No probe is sent in a VPC, which answers for its subnets itself.
"""

import asyncio
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_interface

from agent.api.reports.plans import TakenAddressView
from agent.api.requests.overrides import TAKE_ADDRESS
from agent.comm.rpc import Method, PeerUnavailableError, json_of
from agent.config.local_node import preferred_address
from agent.config.model import Config
from agent.config.records import PLATFORM
from agent.config.resolve.workers import is_worker
from agent.core.ids import NodeId, Tag
from agent.core.model import Hierarchy
from agent.core.text.phrases import Phrase, Text, message
from agent.doctor.host import is_ec2_instance
from agent.i18n import in_english
from agent.reconfig.addresses.survey import AddressQuery, AddressUse, survey_host
from agent.runtime.context import ServiceContext
from agent.runtime.result import join_lines
from agent.system.blocking import BlockingRunner
from recovery_kits.ip.kit import IpParameters
from recovery_kits.registry import kits

SURVEY_TIMEOUT_S = 5.0
ADDRESS_SURVEY = Method(
    "address-survey", json_of(list[AddressQuery]), json_of(dict[str, AddressUse]), SURVEY_TIMEOUT_S + 1.0
)


@dataclass(frozen=True)
class AddressVerdict:
    """The result of testing the addresses that a change adds."""

    taken: tuple[TakenAddressView, ...] = ()
    untested: tuple[str, ...] = ()  # A warning for each address whose probe has failed.

    @property
    def refusal(self) -> Text:
        """Return the reason to reject the change, or "" if there is none."""
        return join_lines(*self._describe_taken())

    @property
    def warnings(self) -> tuple[str, ...]:
        """Return the warnings for a dry run or an accepted change."""
        return (*map(in_english, self._describe_taken()), *self.untested)

    def _describe_taken(self) -> list[Phrase]:
        return [message("address-taken", tag=view.tag, why=Phrase(view.phrase)) for view in self.taken]


@dataclass(frozen=True)
class _Addition:
    """An address that a change adds."""

    hierarchy: Hierarchy
    tag: Tag
    address: str


class AddressChecker:
    """Asks every voter who uses the addresses that a change adds, and answers such requests."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._runner = BlockingRunner("the network", timeout_s=SURVEY_TIMEOUT_S)
        context.rpc.register(ADDRESS_SURVEY, self._survey)

    async def check(self, config: Config, allow: Collection[str] = ()) -> AddressVerdict:
        """Test the addresses that `config` adds, unless the operator's overrides `allow` any address."""
        context = self._context
        if TAKE_ADDRESS in allow or is_worker(context.me, context.config):
            return AddressVerdict()
        managed = _list_addresses(context.config)
        additions = [addition for addition in _find_addresses(config) if addition.address not in managed]
        if not additions:
            return AddressVerdict()
        may_probe = not await asyncio.to_thread(is_in_vpc, config)
        nodes = [context.me, *context.cluster.alive_peers()]
        replies = await asyncio.gather(
            *(self._ask(node, _build_queries(config, additions, node, may_probe=may_probe)) for node in nodes)
        )
        surveys = dict(zip(nodes, replies, strict=True))
        peers = context.cluster.peer_info()
        if any(node in peers and peers[node].config_digest == config.digest for node in nodes):
            return AddressVerdict()  # That peer may have started the addresses, and may be too old to say so.
        taken = list[TakenAddressView]()
        untested = list[str]()
        for addition in additions:
            address = addition.address
            uses = {node: found[address] for node, found in surveys.items() if address in found}
            owner = context.cluster.owner_of(addition.hierarchy.name)
            if user := _describe_other_user(addition, uses, owner=owner, me=context.me):
                view = TakenAddressView(tag=addition.tag, address=address, text=in_english(user), phrase=user)
                taken.append(view)
            elif warning := _describe_failed_probe(address, uses.values()):
                untested.append(in_english(warning))
        return AddressVerdict(tuple(taken), tuple(untested))

    async def _ask(self, node: NodeId, queries: list[AddressQuery]) -> dict[str, AddressUse]:
        if node == self._context.me:
            return await self._survey(queries)
        with suppress(PeerUnavailableError):
            return await self._context.rpc.call(node, ADDRESS_SURVEY, queries)
        return {}

    async def _survey(self, queries: list[AddressQuery]) -> dict[str, AddressUse]:
        context = self._context
        own_address = str(preferred_address(context.config, context.me))
        try:
            uses = await self._runner.run(lambda: survey_host(queries, own_address))
        except OSError as error:
            uses = {
                str(ip_interface(query.interface).ip): AddressUse(
                    device=query.device, error=str(error.strerror)
                )
                for query in queries
            }
        for address in _list_addresses(context.config).intersection(uses):
            uses[address].is_managed = True
        return uses


def is_in_vpc(config: Config) -> bool:
    """Return whether the configuration or this host's firmware shows that the nodes are in a VPC. Blocks."""
    uses_ec2 = any("ec2" in kits()[setup.kit].aws_services for setup in config.resources.values())
    return uses_ec2 or config.records.get(PLATFORM) == "aws" or is_ec2_instance()


def _find_addresses(config: Config) -> Iterator[_Addition]:
    for hierarchy in config.cluster.hierarchies:
        for resource in hierarchy.resources:
            setup = config.resources[resource.tag]
            found = (kits()[setup.kit].answers_on(parameters) for parameters in setup.parameters.values())
            for address in dict.fromkeys(address for addresses in found for address in addresses):
                yield _Addition(hierarchy, resource.tag, str(address))


def _list_addresses(config: Config) -> set[str]:
    return {found.address for found in _find_addresses(config)}


def _build_queries(
    config: Config, additions: Sequence[_Addition], node: NodeId, *, may_probe: bool
) -> list[AddressQuery]:
    """Return the queries for one node, which probes for an address only where it would add that address."""
    queries = []
    for addition in additions:
        parameters = config.resources[addition.tag].parameters.get(node)
        if (
            may_probe
            and isinstance(parameters, IpParameters)
            and str(parameters.address.ip) == addition.address
        ):
            queries.append(AddressQuery(str(parameters.address), parameters.device))
        else:
            queries.append(AddressQuery(addition.address))
    return queries


def _describe_other_user(
    addition: _Addition, uses: Mapping[NodeId, AddressUse], *, owner: NodeId | None, me: NodeId
) -> Phrase | None:
    """Return the evidence that something other than the new resource's application uses its address."""
    address, hierarchy = addition.address, addition.hierarchy
    if any(use.is_managed for use in uses.values()):
        return None
    objects = {managed.name for resource in hierarchy.resources for managed in resource.touches}
    kept = {node: use for node, use in uses.items() if use.kept_for}
    for node, use in kept.items():
        if use.kept_for != hierarchy.name and objects.isdisjoint(f"unit {unit}" for unit in use.kept_units):
            return message("address-kept", address=address, name=use.kept_for, node=node)
    if holders := [node for node, use in uses.items() if use.is_local]:
        # On these nodes, the address is the application's own, which the hierarchy adopts.
        homes = {owner} if owner else {hierarchy.nodes[0], me, *kept}.intersection(hierarchy.nodes)
        is_adopted = any(node in homes for node in holders)
        return None if is_adopted else message("address-on-node", address=address, node=holders[0])
    for use in uses.values():
        if use.mac:
            return message("mistake-vip-in-use", mac=use.mac, address=address, device=use.device)
    return None


def _describe_failed_probe(address: str, uses: Iterable[AddressUse]) -> Phrase | None:
    """Return a warning if the probe has failed on every node that has tried one."""
    probes = [use for use in uses if use.device]
    if probes and all(use.error for use in probes):
        return message("address-untested", address=address, device=probes[0].device, why=probes[0].error)
    return None
