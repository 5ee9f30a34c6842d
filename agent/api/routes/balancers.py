"""What may be asked of load balancers' pools over HTTP.

Keeps: a member is drained on every node, since each may be the next to serve; who couldn't be told is named.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports import AnswerReport, StatusReport
from agent.api.reports.balancers import BALANCERS, PoolDetails, PoolReport
from agent.api.routes.core_commands import CoreCommands
from agent.api.routes.kit_queries import KitAsking
from agent.api.routes.openapi import Operation, Within, console_get, console_post
from agent.api.transport.responses import HttpError, decode, read_body, to_answer, to_json
from agent.api.views.facade import Facade
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit

LONGEST_S = 366 * 86_400.0


class DrainBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a request to drain a member."""

    member: str  # its address and port, or its address alone
    end: bool = False  # it gets requests again
    now: bool = False  # its clients go elsewhere at once
    for_s: float | None = None  # None: until an operator ends it


class RuleBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a request to switch a rule."""

    on: bool
    for_s: float | None = None  # None: until an operator switches it again


class _Others(msgspec.Struct):
    others: list[PoolDetails] = []


class PoolEndpoints:
    """One method for each route."""

    def __init__(self, reports: Facade, core: CoreCommands) -> None:
        self._reports, self._core = reports, core

    def operations(self, within: Within) -> tuple[Operation, ...]:
        """Return the operations of this module."""
        return (
            console_get("/v1/pools", within(self.all), "servers behind load balancers", list[PoolReport]),
            console_post("/v1/pools/drain", within(self.drain), "drain a server", body=DrainBody),
            console_post("/v1/rules/{name}", within(self.switch), "switch a rule on or off", body=RuleBody),
        )

    async def all(self, _request: Request) -> Response:
        """Every pool."""
        return to_json(await pools(self._core, self._reports.status()))

    async def drain(self, request: Request) -> Response:
        """On every node whose balancer has that member, since each may be the next to serve."""
        wanted = decode(await read_body(request), DrainBody, 'send {"member": "10.0.3.21:8080"}')
        found = await pools(self._core, self._reports.status())
        member = _member(found, wanted.member)
        arguments = {"name": member, "now": "yes" if wanted.now else "no"}
        having = [pool for pool in found if member in _members(pool)]
        answer = await self._ask(having, "end-drain" if wanted.end else "drain", arguments, wanted.for_s)
        if answer.accepted and not wanted.end:
            text = "\n".join([answer.text, *_left_without(having, member)])
            answer = msgspec.structs.replace(answer, text=text)
        return to_answer(answer)

    async def switch(self, request: Request) -> Response:
        """Have a rule hold or not, on every node."""
        wanted = decode(await read_body(request), RuleBody, 'send {"on": true}')
        found, name = await pools(self._core, self._reports.status()), request.path_params["name"]
        having = [pool for pool in found if any(name in seen.rules for seen in pool.nodes.values())]
        if not having:
            there = sorted({rule for pool in found for seen in pool.nodes.values() for rule in seen.rules})
            raise HttpError(404, f'no rule is called "{name[:60]}"', f"there is {', '.join(there) or 'none'}")
        arguments = {"name": name, "on": "yes" if wanted.on else "no"}
        return to_answer(await self._ask(having, "rule", arguments, wanted.for_s))

    async def _ask(
        self, found: Sequence[PoolReport], verb: str, arguments: dict[str, str], for_s: float | None
    ) -> AnswerReport:
        """The kits of these pools, each once on all its nodes."""
        if for_s is not None:
            if not 0 < for_s <= LONGEST_S:
                raise HttpError(400, "that lasts a year at most", "without for_s it lasts until you end it")
            arguments["for_s"] = str(for_s)
        asked = [
            AskKit(
                hierarchy=HierarchyId(pool.hierarchy),
                tag=Tag(pool.tag),
                node=NodeId(node),
                verb=verb,
                arguments=tuple(arguments.items()),
            )
            for pool in {each.tag: each for each in reversed(found)}.values()
            for node in (*pool.nodes, *pool.troubles)
        ]
        answers = await asyncio.gather(*map(self._core.command, asked))
        told = zip(asked, answers, strict=True)
        if refused := [f"{each.node}: {answer.text}" for each, answer in told if not answer.accepted]:
            text = f"not done on every node; repeat the command later: {'; '.join(refused)}"
            return AnswerReport(accepted=False, text=text)
        return answers[0]


def _left_without(found: Sequence[PoolReport], member: str) -> list[str]:
    """A warning for each pool in service in which no other member is up."""
    served = [pool.nodes[pool.owner] for pool in found if pool.owner in pool.nodes]
    empty = {
        seen.pool
        for seen in served
        if all(each.state != "up" or each.name == member for each in seen.members)
    }
    return [
        f"no other member of {name} is up, so new clients get an error: `kage drain {member} --end` ends that"
        for name in sorted(empty)
    ]


def _members(pool: PoolReport) -> set[str]:
    return {each.name for seen in pool.nodes.values() for each in seen.members}


def _member(found: Sequence[PoolReport], named: str) -> str:
    """The name of the member that has this address; raises HttpError."""
    names = {name for pool in found for name in _members(pool)}
    plain = named.replace("[", "").replace("]", "")
    fit = sorted(name for name in names if plain in {name, name.rpartition(":")[0]})
    if len(fit) == 1:
        return fit[0]
    what = "several members have" if fit else "no member has"
    there = ", ".join(fit or sorted(names)) or "none that any node sees"
    raise HttpError(404, f'{what} the address "{named[:60]}"', f"there is {there}")


async def pools(core: CoreCommands, status: StatusReport, only_node: str | None = None) -> list[PoolReport]:
    """Every pool, as all its nodes see it, or one of them alone."""
    asking = KitAsking(core)
    places = {
        (each.name, resource.tag): [node for node in each.nodes if only_node in {None, node}]
        for each in status.hierarchies
        for resource in each.resources
        if resource.kit in BALANCERS
    }
    asked = [(hierarchy, tag, node) for (hierarchy, tag), nodes in places.items() for node in nodes]
    answers = await asyncio.gather(*(asking.details(*each) for each in asked))
    told = {(tag, node): _read(answer) for (_, tag, node), answer in zip(asked, answers, strict=True)}
    owners: Mapping[str, str | None] = {each.name: each.owner for each in status.hierarchies}
    reports = list[PoolReport]()
    for (hierarchy, tag), nodes in places.items():
        seen = {node: each for node in nodes if not isinstance(each := told[tag, node], str)}
        troubles = {node: why for node in nodes if isinstance(why := told[tag, node], str)}
        for by_node in _by_pool(seen):
            owner = owners[hierarchy]
            reports.append(
                PoolReport(tag=tag, hierarchy=hierarchy, owner=owner, nodes=by_node, troubles=troubles)
            )
    return reports


def _by_pool(seen: Mapping[str, list[PoolDetails]]) -> list[dict[str, PoolDetails]]:
    """What each node sees of the balancer's own pool, then of each other one."""
    others = dict[str, dict[str, PoolDetails]]()
    for node, its in seen.items():
        for each in its[1:]:
            others.setdefault(each.pool, {})[node] = each
    return [{node: its[0] for node, its in seen.items()}, *others.values()]


def _read(answer: AnswerReport) -> list[PoolDetails] | str:
    if not answer.accepted:
        return answer.text
    try:
        others = msgspec.json.decode(answer.text, type=_Others).others
        return [msgspec.json.decode(answer.text, type=PoolDetails), *others]
    except msgspec.DecodeError as error:
        return f"its kit answered in a form that this version doesn't understand: {error}"
