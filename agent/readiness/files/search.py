"""Searches the standbys of many hierarchies for the differences in files that are only notes.

Invariants:
- A search runs only on request. Each host reads a surveyed file once for all hierarchies of that request.
- A search uses no survey of an earlier one, so it sees every change that precedes the request.
- A hierarchy that was not searched in time gets a note that says so.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from agent.api.requests.files import TIMEOUT_S, FileReport, FileRequest, Manifest, Survey
from agent.comm.rpc import Method, PeerUnavailableError, compressed, json_of
from agent.core.ids import HierarchyId, NodeId
from agent.readiness.comparison.scope import Scope
from agent.readiness.files import survey
from agent.readiness.files.descriptions import describe_report
from agent.readiness.files.surveyor import Surveyor
from agent.runtime.context import ServiceContext

MANIFEST_TIMEOUT_S = 30.0
REPLY_MARGIN_S = 1.0  # A standby ends its search this much before the caller's deadline.
_MAX_REPLY_BYTES = 64 << 20
_OUT_OF_TIME = "the time is up; run the command for this hierarchy alone"


class SearchRequest(msgspec.Struct, frozen=True):
    """The request to a standby for the notes on the files of some hierarchies."""

    search_id: str
    hierarchies: list[str]
    budget_s: float


class SharedManifestRequest(msgspec.Struct, frozen=True):
    """The request to an owner for a manifest that belongs to a search."""

    search_id: str
    hierarchy: str
    has_etc: bool  # The standby has the survey of /etc from another hierarchy with the same exclusions.


class SharedManifest(msgspec.Struct, frozen=True):
    """A manifest whose survey omits the files that are in the survey of /etc."""

    manifest: Manifest
    etc: Survey | None = None


SEARCH = Method(
    "file-notes",
    json_of(SearchRequest),
    compressed(json_of(dict[str, list[str]]), _MAX_REPLY_BYTES),
    TIMEOUT_S,
)
GET_SHARED_MANIFEST = Method(
    "shared-manifest",
    json_of(SharedManifestRequest),
    compressed(json_of(SharedManifest), _MAX_REPLY_BYTES, is_bulky=True),
    MANIFEST_TIMEOUT_S,
)


@dataclass
class _Search:
    """A search on a standby, with the surveys of /etc that it has received by owner and exclusions."""

    search_id: str
    received: dict[tuple[NodeId, tuple[str, ...]], Survey] = field(default_factory=dict)


_current: ContextVar[_Search | None] = ContextVar("search", default=None)


class FileSearch:
    """The parts of the caller, the standby and the owner in a search."""

    def __init__(
        self,
        context: ServiceContext,
        surveyor: Surveyor,
        *,
        scope_of: Callable[[str], Scope],
        submit: Callable[[NodeId, FileRequest], Awaitable[FileReport]],
        build_manifest: Callable[[str], Awaitable[Manifest]],
        list_reported: Callable[[str], Collection[str]] = lambda _name: (),  # see `describe_report`
    ) -> None:
        self._context = context
        self._surveyor = surveyor
        self.scope_of = scope_of
        self._list_reported = list_reported
        self._submit = submit
        self._build_manifest = build_manifest
        context.rpc.register(SEARCH, self._handle_search_request)
        context.rpc.register(GET_SHARED_MANIFEST, self._handle_manifest_request)

    async def find_notes(
        self, hierarchies: Mapping[NodeId, list[str]], budget_s: float
    ) -> dict[NodeId, dict[str, list[str]]]:
        """Return the notes by standby and hierarchy, given the hierarchies of each standby."""
        search_id = secrets.token_hex(8)
        searches = (
            self._search_node(node, SearchRequest(search_id, names, budget_s - REPLY_MARGIN_S))
            for node, names in hierarchies.items()
        )
        return dict(zip(hierarchies, await asyncio.gather(*searches), strict=True))

    async def fetch_manifest(
        self, owner: NodeId, name: HierarchyId, whole: Method[str, Manifest]
    ) -> Manifest:
        """Return the owner's manifest, with the method `whole` unless the call is part of a search."""
        search = _current.get()
        if search is None:
            return await self._context.rpc.call(owner, whole, name)
        key = owner, survey.exclusions_of(survey.ETC, self.scope_of(name))
        request = SharedManifestRequest(search.search_id, name, has_etc=key in search.received)
        reply = await self._context.rpc.call(owner, GET_SHARED_MANIFEST, request)
        if reply.etc is not None:
            search.received[key] = reply.etc
        if (rest := reply.manifest.survey) is None or key not in search.received:
            return reply.manifest
        return replace(reply.manifest, survey=replace(rest, files=search.received[key].files | rest.files))

    async def _search_node(self, node: NodeId, request: SearchRequest) -> dict[str, list[str]]:
        context = self._context
        if node == context.me:
            return await self._handle_search_request(request)
        try:
            async with asyncio.timeout(request.budget_s + REPLY_MARGIN_S):
                return await context.rpc.call(node, SEARCH, request)
        except (PeerUnavailableError, TimeoutError) as error:
            report = FileReport(error=str(error) or _OUT_OF_TIME)
            return {name: describe_report(name, report) for name in request.hierarchies}

    async def _compare_each(self, request: SearchRequest) -> dict[str, list[str]]:
        notes = {name: describe_report(name, FileReport(error=_OUT_OF_TIME)) for name in request.hierarchies}
        with suppress(TimeoutError):
            async with asyncio.timeout(request.budget_s):
                for name in request.hierarchies:
                    report = await self._submit(self._context.me, FileRequest("compare", name))
                    notes[name] = describe_report(name, report, self._list_reported(name))
        return notes

    async def _handle_search_request(self, request: SearchRequest) -> dict[str, list[str]]:
        token = _current.set(_Search(request.search_id))
        try:
            with self._surveyor.sharing(request.search_id):
                return await self._compare_each(request)
        finally:
            _current.reset(token)

    async def _handle_manifest_request(self, request: SharedManifestRequest) -> SharedManifest:
        with self._surveyor.sharing(request.search_id):
            manifest = await self._build_manifest(request.hierarchy)
            if (whole := manifest.survey) is None:
                return SharedManifest(manifest)
            etc = await self._surveyor.take((), self.scope_of(request.hierarchy))
        rest = {path: state for path, state in whole.files.items() if etc.files.get(path) != state}
        manifest = replace(manifest, survey=replace(whole, files=rest))
        return SharedManifest(manifest, None if request.has_etc else etc)
