"""The HTTP endpoint that forces quorum. The web console's socket does not offer it."""

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.transport.caller import current_caller
from agent.api.transport.responses import command_response, decode, read_body
from agent.core.ids import NodeId
from agent.reconfig.forced_quorum import ForcedQuorum
from agent.server.backend.core_commands import answer_report
from agent.server.openapi import Operation, post


class ForceBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to continue without a majority that is permanently lost."""

    nodes_are_off: list[str]  # The nodes whose hosts the operator confirms to be permanently off.
    dry_run: bool = False


class QuorumEndpoints:
    """Request handlers for `/v1/quorum`."""

    def __init__(self, forced_quorum: ForcedQuorum) -> None:
        self._forced_quorum = forced_quorum

    def operations(self) -> tuple[Operation, ...]:
        """Return the API operations for quorum."""
        return (post("/v1/quorum/force", self.force, "Remove a lost majority of the voters", body=ForceBody),)

    async def force(self, request: Request) -> Response:
        """Force quorum on the reachable nodes, or describe the effects and the risk of doing so."""
        params = decode(await read_body(request), ForceBody, 'send {"nodes_are_off": ["NODE", …]}')
        nodes = [NodeId(node) for node in params.nodes_are_off]
        result = await self._forced_quorum.force(nodes, dry_run=params.dry_run, user=current_caller())
        return command_response(answer_report(result))
