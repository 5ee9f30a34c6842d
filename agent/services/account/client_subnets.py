"""Keeps a condition for each route table that has cut client subnets off from a `route` resource.

The owner and the standbys each follow the subnets and store them, so the condition outlasts a move and an
agent restart.

Invariants:
- A new fault counts only if a second search confirms it, because a tool may change a table in several calls.
- A search that AWS denies or does not answer neither raises nor ends a condition.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Any

from agent.aws import AwsError
from agent.core.effects import Kind
from agent.core.ids import HierarchyId, Tag
from agent.core.text.phrases import Phrase, message
from agent.runtime.context import ServiceContext
from recovery_kits.contract import Aws, Kit
from recovery_kits.route import RouteKit
from recovery_kits.route.cache import ClientSubnet
from recovery_kits.route.validation import inclusion_command

CONFIRMATION_S = 10.0
MAX_LISTED = 2  # The number of subnets that one condition names.

_log = logging.getLogger(__name__)


class ClientSubnetMonitor:
    """Follows the client subnets of the `route` resources that this node can run."""

    def __init__(self, context: ServiceContext, get_kits: Callable[[], Mapping[Tag, Kit[Any]]]) -> None:
        self._context = context
        self._get_kits = get_kits

    async def check(self, aws: Aws, open_session: Callable[[], Aws]) -> None:
        """Search with the round's session `aws`, confirm any new fault with another session, and publish."""
        if doubtful := [kit for _, kit in self._list_routes().values() if not await _search(kit, aws)]:
            await asyncio.sleep(CONFIRMATION_S)
            aws = open_session()
            for kit in doubtful:
                await _search(kit, aws, is_confirmation=True)
        await self.publish()

    async def publish(self) -> None:
        """Make the conditions match the stored results, without calling AWS."""
        conditions = self._context.conditions
        routes = self._list_routes()
        subjects = set[str]()
        for tag, (hierarchy, kit) in routes.items():
            unrouted = dict[str, list[str]]()
            for subnet in await kit.load_subnets():
                if subnet.unrouted_in:
                    unrouted.setdefault(subnet.unrouted_in, []).append(subnet.id)
            for table, subnets in unrouted.items():
                subjects.add(subject := f"{tag}/{table}")
                # The status shows the command as its advice, so only the event has it in its text.
                for text in _describe(tag, kit, table, subnets):
                    conditions.set(Kind.SUBNET_UNROUTED, subject, text, hierarchy=hierarchy, tag=tag)
        for condition in conditions.active():
            if condition.kind is Kind.SUBNET_UNROUTED and condition.subject not in subjects:
                end = message("subnet-routed", table=condition.subject.partition("/")[2])
                conditions.clear(
                    Kind.SUBNET_UNROUTED, condition.subject, end if condition.tag in routes else None
                )

    def _list_routes(self) -> dict[Tag, tuple[HierarchyId, RouteKit]]:
        kits = self._get_kits()
        return {
            resource.tag: (spec.name, kit)
            for spec in self._context.config.cluster.hierarchies
            for resource in spec.resources
            if resource.check_interval_ms and isinstance(kit := kits.get(resource.tag), RouteKit)
        }


async def _search(kit: RouteKit, aws: Aws, *, is_confirmation: bool = False) -> bool:
    """Search for a resource's subnets and store them. Return False instead if a new fault is unconfirmed."""
    await asyncio.sleep(0)  # A search does not yield if all its responses are shared.
    try:
        found = await kit.find_subnets(aws)
    except AwsError as error:  # The audit of the same round reports a lasting error.
        _log.debug("Cannot follow the client subnets of %s: %s", kit.tools.tag, error)
        return True
    if not is_confirmation and _list_unrouted(found) - _list_unrouted(await kit.load_subnets()):
        return False
    await kit.store_subnets(found)
    return True


def _list_unrouted(subnets: tuple[ClientSubnet, ...]) -> set[str]:
    return {subnet.id for subnet in subnets if subnet.unrouted_in}


def _describe(tag: Tag, kit: RouteKit, table: str, subnets: list[str]) -> tuple[Phrase, Phrase]:
    """Return the text of the alarm, which includes the remedy, and that of the condition."""
    names = ", ".join(subnets[:MAX_LISTED]) + ", …" * (len(subnets) > MAX_LISTED)
    fault = message(
        "subnet-lacks-route", subnets=names, table=table, destination=str(kit.parameters.destination)
    )
    if command := inclusion_command(kit.parameters, table, kit.describe_target()):
        return message("subnet-unrouted", why=fault, command=command), Phrase({**fault, "command": command})
    return message("subnet-unlisted", why=fault, tag=tag), fault
