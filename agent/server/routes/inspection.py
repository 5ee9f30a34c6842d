"""HTTP endpoints for the details of a resource, and for samples of the metrics that the console charts.

Invariants:
- Only `/output` returns the log of a resource's scripts, and only `/parameters`, which requires an admin
  token on the console's socket, returns values that may be secret.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.lookup import hierarchy_of_resource
from agent.api.reports import StatusReport
from agent.api.reports.balancers import BALANCERS
from agent.api.reports.inspection import PoolSample, SampleReport
from agent.api.reports.mirrors import LegDetails
from agent.api.transport.responses import HttpError, to_json
from agent.decoding import convert
from agent.server.backend.inspection import Activity, Inspector, KitSample
from agent.server.openapi import Guard, Operation, TimeoutWrapper, console_get
from agent.server.views.facade import Facade

Parameters = dict[str, dict[str, str]]  # The values in TOML syntax, by node and key.


class ResourceDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The kit parameters of a resource, without secrets, and its most recent results on each node."""

    parameters: Parameters
    nodes: dict[str, Activity]  # In priority order.


class InspectionEndpoints:
    """Request handlers for the details of resources and for metric samples."""

    def __init__(self, reports: Facade, inspector: Inspector) -> None:
        self._reports, self._inspector = reports, inspector

    def operations(self, with_timeout: TimeoutWrapper, guard: Guard) -> tuple[Operation, ...]:
        """Return the API operations for resource details and metric samples."""
        get, resource = console_get, "/v1/resources/{tag:path}"
        return (
            get(
                f"{resource}/details",
                with_timeout(self.details),
                "Get a resource's parameters, without secrets, and its last results on each node",
                ResourceDetails,
            ),
            get(
                f"{resource}/output",
                with_timeout(self.details_with_output),
                "Get a resource's details together with the recent output of its scripts",
                ResourceDetails,
            ),
            get(
                f"{resource}/parameters",
                with_timeout(guard(self.parameters)),
                "Get a resource's parameters, including secrets",
                Parameters,
            ),
            get("/v1/sample", with_timeout(self.sample), "Sample the charted metrics", SampleReport),
        )

    async def details(self, request: Request) -> Response:
        """Respond with the details of a resource, without its output."""
        return to_json(await self._details(request.path_params["tag"], with_output=False))

    async def details_with_output(self, request: Request) -> Response:
        """Respond with the details of a resource, including its recent output."""
        return to_json(await self._details(request.path_params["tag"], with_output=True))

    async def parameters(self, request: Request) -> Response:
        """Respond with the unmasked parameters of a resource."""
        tag = request.path_params["tag"]
        self._require_nodes(tag)
        return to_json(self._reports.parameters(tag, "administrator"))

    async def sample(self, _request: Request) -> Response:
        """Respond with this node's round-trip times, and the metrics of the active balancers and mirrors."""
        status = self._reports.status(with_output=True)
        tags = _charted_tags(status)
        responses = await asyncio.gather(*(self._inspector.samples(node, tags[node]) for node in tags))
        samples = [
            (node, tag, sample)
            for node, response in zip(tags, responses, strict=True)
            for tag, sample in response.items()
        ]
        return to_json(
            SampleReport(
                pools=[pool for node, tag, sample in samples for pool in _pool_samples(node, tag, sample)],
                lag_bytes={tag: dict(_lags(sample)) for _, tag, sample in samples if sample.legs},
                rtt_ms={
                    node.name: {
                        path.name: path.rtt_ms
                        for path in node.paths
                        if path.state == "up" and path.rtt_ms is not None
                    }
                    for node in status.nodes
                    if node.paths
                },
            )
        )

    async def _details(self, tag: str, *, with_output: bool) -> ResourceDetails:
        nodes = self._require_nodes(tag)
        return ResourceDetails(
            parameters=self._reports.parameters(tag, "guest"),
            nodes=await self._inspector.activity(tag, nodes, with_output=with_output),
        )

    def _require_nodes(self, tag: str) -> list[str]:
        """Return the nodes that may run a resource. Raise `HttpError` if the tag is unknown."""
        if (hierarchy := hierarchy_of_resource(self._reports.status(), tag)) is None:
            hint = "run `kage status` to list the resource tags"
            raise HttpError(404, f'no resource has the tag "{tag}"', hint)
        return list(hierarchy.nodes)


def _charted_tags(status: StatusReport) -> dict[str, list[str]]:
    """Return the tags of the load balancers and mirrors, by the node that owns them."""
    tags = defaultdict[str, list[str]](list)
    for hierarchy in status.hierarchies:
        for resource in hierarchy.resources:
            if hierarchy.owner is not None and (resource.replicated or resource.kit in BALANCERS):
                tags[hierarchy.owner].append(resource.tag)
    return tags


def _pool_samples(node: str, tag: str, sample: KitSample) -> list[PoolSample]:
    return [
        PoolSample(
            tag=tag,
            pool=pool.pool,
            node=node,
            polled_ms=pool.polled_ms,
            requests=pool.requests,
            errors=pool.errors,
            answer_ms=pool.answer_ms,
        )
        for pool in (sample, *sample.others)
        if pool.polled_ms
    ]


def _lags(sample: KitSample) -> Iterator[tuple[str, int]]:
    """Yield each target of a mirror with the number of bytes that it lacks, if that is known."""
    with suppress(msgspec.ValidationError):
        for leg in convert(sample.legs, list[LegDetails]):
            if leg.lacks_bytes is not None:
                yield leg.node, leg.lacks_bytes
