"""HTTP endpoints for load balancers: backend pool status, draining of backends, cache purges and rules.

Invariants:
- A backend is drained on every node, because any node may be the next to serve clients.
- The response names every node that missed a command. Such a node catches up with the others
  (`agent.pools.override_sync`).
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from itertools import starmap

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports import AnswerReport, StatusReport
from agent.api.reports.balancers import BALANCERS, PoolDetails, PoolReport, describe_node_error, has_address
from agent.api.transport.caller import wants_output
from agent.api.transport.responses import HttpError, command_response, decode, read_body, to_json
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit
from agent.decoding import decode_json
from agent.plan.pools.gateways import DOWN
from agent.server.backend.core_commands import CoreCommands
from agent.server.backend.kit_queries import KitQueries
from agent.server.gateway_totals import sum_gateways
from agent.server.openapi import Operation, TimeoutWrapper, console_get, console_post
from agent.server.views.facade import Facade
from agent.server.views.output import reveal_backends
from agent.system.text import shell_word

MAX_DURATION_S = 366 * 86_400.0
# Covers the query and the command, which both wait for a silent node. Shorter than the API's request timeout.
COMMAND_TIMEOUT_S = 9.0


class DrainBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to start or end the draining of a load balancer backend."""

    member: str  # The backend's address and port, or only its address.
    end: bool = False  # End the drain, so that the backend receives requests while it is healthy.
    now: bool = False  # Move the backend's existing clients to other backends immediately.
    for_s: float | None = None  # Duration of the drain. None means until an operator ends it.


class RuleBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to enable or disable a load balancer rule."""

    on: bool
    for_s: float | None = None  # Duration of the override. None means until the rule is switched again.


class PurgeBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to purge the response cache of a pool."""

    pool: str


class _OtherPools(msgspec.Struct):
    others: list[PoolDetails] = []


class BalancerEndpoints:
    """Request handlers for the backend pools (`/v1/pools`) and the rules (`/v1/rules`) of load balancers."""

    def __init__(self, reports: Facade, core: CoreCommands) -> None:
        self._reports, self._core = reports, core

    def operations(self, with_timeout: TimeoutWrapper) -> tuple[Operation, ...]:
        """Return the API operations for load balancers."""
        return (
            console_get(
                "/v1/pools",
                with_timeout(self.list_pools),
                "List the backend pools of all load balancers",
                list[PoolReport],
            ),
            console_post(
                "/v1/pools/drain",
                with_timeout(self.drain),
                "Drain a backend, or end its drain",
                body=DrainBody,
            ),
            console_post(
                "/v1/pools/purge",
                with_timeout(self.purge_cache),
                "Discard the cached responses of a pool",
                body=PurgeBody,
            ),
            console_post(
                "/v1/rules/{name}",
                with_timeout(self.switch_rule),
                "Enable or disable a load balancer rule",
                body=RuleBody,
            ),
        )

    async def list_pools(self, request: Request) -> Response:
        """Respond with the status of the backend pools of all load balancers."""
        reports = await query_pools(self._core, self._reports.status())
        return to_json(list(map(reveal_backends, reports)) if wants_output(request) else reports)

    async def drain(self, request: Request) -> Response:
        """Start or end the draining of a backend on all nodes of every load balancer that uses the backend.

        Standby nodes are included, because any of them may be the next to serve clients.
        """
        body = decode(await read_body(request), DrainBody, 'send {"member": "10.0.3.21:8080"}')
        deadline = asyncio.get_running_loop().time() + COMMAND_TIMEOUT_S
        all_pools = await query_pools(self._core, self._reports.status())
        member = _find_backend(all_pools, body.member)
        arguments = {"name": member, "now": "yes" if body.now else "no"}
        affected = [pool for pool in all_pools if member in _backend_names(pool)]
        answer = await self._run_on_all_nodes(
            affected, "end-drain" if body.end else "drain", arguments, body.for_s, deadline=deadline
        )
        if answer.accepted and not body.end:
            text = "\n".join([answer.text, *_empty_pool_warnings(affected, member)])
            answer = msgspec.structs.replace(answer, text=text)
        return command_response(answer)

    async def switch_rule(self, request: Request) -> Response:
        """Enable or disable a load balancer rule on all nodes."""
        body = decode(await read_body(request), RuleBody, 'send {"on": true}')
        deadline = asyncio.get_running_loop().time() + COMMAND_TIMEOUT_S
        all_pools, name = await query_pools(self._core, self._reports.status()), request.path_params["name"]
        affected = [
            pool for pool in all_pools if any(name in details.rules for details in pool.nodes.values())
        ]
        if not affected:
            rules = sorted(
                {rule for pool in all_pools for details in pool.nodes.values() for rule in details.rules}
            )
            raise HttpError(
                404,
                f'no load balancer rule is named "{name[:60]}"',
                f"available rules: {', '.join(rules) or 'none'}",
            )
        arguments = {"name": name, "on": "yes" if body.on else "no"}
        return command_response(
            await self._run_on_all_nodes(affected, "rule", arguments, body.for_s, deadline=deadline)
        )

    async def purge_cache(self, request: Request) -> Response:
        """Purge a pool's cache on all nodes of every load balancer that serves the pool."""
        name = decode(await read_body(request), PurgeBody, 'send {"pool": "shop"}').pool
        deadline = asyncio.get_running_loop().time() + COMMAND_TIMEOUT_S
        all_pools = await query_pools(self._core, self._reports.status())
        affected = [pool for pool in all_pools if name in _cached_names([pool])]
        silent = ", ".join(pool.tag for pool in all_pools if not pool.nodes)
        if not affected and not silent:
            raise HttpError(
                404,
                f'no pool with a cache is named "{name[:60]}"',
                f"pools with a cache: {', '.join(_cached_names(all_pools)) or 'none'}",
            )
        if affected:
            answer = await self._run_on_all_nodes(affected, "purge", {"name": name}, None, deadline=deadline)
            if not silent or not answer.accepted:
                return command_response(answer)
        text = f"no node of {silent} responded, so the purge may be incomplete. Repeat the command later."
        return command_response(AnswerReport(accepted=False, text=text))

    async def _run_on_all_nodes(
        self,
        pool_reports: Sequence[PoolReport],
        verb: str,
        arguments: dict[str, str],
        for_s: float | None,
        *,
        deadline: float,
    ) -> AnswerReport:
        """Run a kit subcommand once on every node of each load balancer that serves one of the given pools.

        Return a rejection that names the failed nodes, unless those are only standbys that will catch up.
        """
        if for_s is not None:
            if not 0 < for_s <= MAX_DURATION_S:
                raise HttpError(
                    400,
                    "the duration (for_s) must be positive and at most one year",
                    "omit for_s to keep the setting until you change it",
                )
            arguments["for_s"] = str(for_s)
        arguments["version"] = str(round(time.time() * 1_000))
        commands = [
            AskKit(
                hierarchy=HierarchyId(pool.hierarchy),
                tag=Tag(pool.tag),
                node=NodeId(node),
                verb=verb,
                arguments=tuple(arguments.items()),
            )
            for pool in {report.tag: report for report in reversed(pool_reports)}.values()
            for node in (*pool.nodes, *pool.troubles)
        ]
        answers = await asyncio.gather(*(self._run_until(deadline, command) for command in commands))
        results = list(zip(commands, answers, strict=True))
        missed = {command.node: answer.text for command, answer in results if not answer.accepted}
        if not missed:
            return answers[0]
        failures = "; ".join(starmap(describe_node_error, missed.items()))
        stored = {command.tag: answer for command, answer in results if answer.accepted}
        if any(pool.tag not in stored or _nodes_with_clients(pool) & set(missed) for pool in pool_reports):
            done = ", ".join(
                sorted({str(command.node) for command in commands if command.node not in missed})
            )
            effect = f", but took effect on {done}" if done else ""
            text = f"the command failed on some nodes ({failures}){effect}. Repeat the command later."
            return AnswerReport(accepted=False, text=text)
        note = f"some nodes missed the command ({failures}). They will receive it from a peer."
        return AnswerReport(accepted=True, text=f"{next(iter(stored.values())).text}\n{note}")

    async def _run_until(self, deadline: float, command: AskKit) -> AnswerReport:
        """Run a kit subcommand, and report it as failed if there is no response by `deadline` (loop time)."""
        try:
            async with asyncio.timeout_at(deadline):
                return await self._core.command(command)
        except TimeoutError:
            return AnswerReport(accepted=False, text="the node did not respond in time")


def _nodes_with_clients(pool: PoolReport) -> set[str | None]:
    """Return the owner and, with self-balancing, each gateway that may still serve clients."""
    gateways = pool.nodes[pool.owner].gateways if pool.owner in pool.nodes else {}
    return {pool.owner, *(node for node, gateway in gateways.items() if gateway.state != DOWN)}


def _cached_names(pool_reports: Sequence[PoolReport]) -> list[str]:
    """Return the sorted names of the pools that have a cache on any node."""
    return sorted({view.pool for pool in pool_reports for view in pool.nodes.values() if view.cache_mib})


def _empty_pool_warnings(pool_reports: Sequence[PoolReport], member: str) -> list[str]:
    """Return a warning for each active pool in which no backend other than `member` is up."""
    served = [pool.nodes[pool.owner] for pool in pool_reports if pool.owner in pool.nodes]
    empty = {details.pool for details in served if _healthy_names(details) <= {member}}
    return [
        f"no other backend of {name} is up, so new clients receive an error. To undo the drain, run: "
        f"kage drain {shell_word(member)} --end"
        for name in sorted(empty)
    ]


def _healthy_names(details: PoolDetails) -> set[str]:
    return {member.name for member in details.members if member.state == "up"}


def _backend_names(pool: PoolReport) -> set[str]:
    return {member.name for details in pool.nodes.values() for member in details.members}


def _find_backend(pool_reports: Sequence[PoolReport], address: str) -> str:
    """Return the full name (address and port) of the backend with the given address.

    Raise `HttpError` unless exactly one backend matches.
    """
    names = {name for pool in pool_reports for name in _backend_names(pool)}
    matches = sorted(name for name in names if has_address(name, address))
    if len(matches) == 1:
        return matches[0]
    subject = "several backends have" if matches else "no backend has"
    candidates = ", ".join(matches or sorted(names)) or "none reported by any node"
    raise HttpError(404, f'{subject} the address "{address[:60]}"', f"backends to choose from: {candidates}")


async def query_pools(
    core: CoreCommands, status: StatusReport, only_node: str | None = None
) -> list[PoolReport]:
    """Query the load balancers on all nodes, or only on `only_node`, and return a report per backend pool."""
    queries = KitQueries(core)
    balancers = {
        (view.name, resource.tag): [node for node in view.nodes if only_node in {None, node}]
        for view in status.hierarchies
        for resource in view.resources
        if resource.kit in BALANCERS
    }
    targets = [(hierarchy, tag, node) for (hierarchy, tag), nodes in balancers.items() for node in nodes]
    answers = await asyncio.gather(*(queries.details(*target) for target in targets))
    results = {
        (tag, node): _parse_details(answer) for (_, tag, node), answer in zip(targets, answers, strict=True)
    }
    owners: Mapping[str, str | None] = {view.name: view.owner for view in status.hierarchies}
    reports = list[PoolReport]()
    for (hierarchy, tag), nodes in balancers.items():
        reported = {node: details for node in nodes if not isinstance(details := results[tag, node], str)}
        troubles = {node: error for node in nodes if isinstance(error := results[tag, node], str)}
        for by_node in _group_by_pool(reported):
            owner = owners[hierarchy]
            if owner in by_node and by_node[owner].gateways:
                by_node[owner] = sum_gateways(by_node[owner], by_node.values())
            up = _healthy_names(by_node[owner]) if owner in by_node else set()
            reports.append(
                PoolReport(
                    tag=tag,
                    hierarchy=hierarchy,
                    owner=owner,
                    nodes=by_node,
                    troubles=troubles,
                    last_backend=up.pop() if len(up) == 1 else msgspec.UNSET,
                )
            )
    return reports


def _group_by_pool(reported: Mapping[str, list[PoolDetails]]) -> list[dict[str, PoolDetails]]:
    """Regroup the pool details that each node reported into one mapping from node to details per pool.

    The load balancer's default pool comes first, followed by the pools to which rules route requests.
    """
    others = dict[str, dict[str, PoolDetails]]()
    for node, node_pools in reported.items():
        for details in node_pools[1:]:
            others.setdefault(details.pool, {})[node] = details
    return [{node: node_pools[0] for node, node_pools in reported.items()}, *others.values()]


def _parse_details(answer: AnswerReport) -> list[PoolDetails] | str:
    if not answer.accepted:
        return answer.text
    try:
        others = decode_json(answer.text, type=_OtherPools).others
        return [decode_json(answer.text, type=PoolDetails), *others]
    except msgspec.DecodeError as error:
        return f"the recovery kit returned details that this version cannot parse: {error}"
