"""The standby's side: polls the owner, installs its proved changes, and reports those that cannot follow.

Invariants:
- A set is installed only on a standby with the owner's packages and code, and each path that it newly names.
- A set that adds an address that only the owner has, or a name from only its /etc/hosts, is not installed.
- An offered file replaces or removes only a file that is a setting on this node, too.
- Nothing is copied during the maintenance of the hierarchy or of this node.
- A hierarchy without `follow` causes no request and no disk access.
"""

import asyncio
import math
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from agent.api.requests.files import Change, FileContent
from agent.api.requests.follow import Listing, Proof, Query
from agent.comm.rpc import PeerUnavailableError
from agent.core.effects import Kind
from agent.core.enums import Phase
from agent.core.ids import HierarchyId, NodeId
from agent.core.text.phrases import message
from agent.readiness.application_files import ApplicationFiles
from agent.readiness.comparison.differences import Held
from agent.readiness.comparison.history import Verdict
from agent.readiness.comparison.versions import MISSING
from agent.readiness.files.descriptions import describe_error
from agent.readiness.follow import bindings, plan
from agent.readiness.follow.methods import CATCH_UP, CATCH_UP_S, GET_FILE, GET_LISTING, GET_PROOF
from agent.readiness.follow.obstacles import (
    UNPROVED_GRACE_S,
    Obstacle,
    find_binding,
    find_lack,
    find_package_gap,
    select_replaceable,
)
from agent.readiness.follow.staging import StagedSets, list_paths
from agent.runtime.context import ServiceContext
from agent.system.blocking import DiskRunner
from recovery_kits.contract import CommandFailed

POLL_INTERVAL_S = 10.0
MIN_PAUSE_S = 1.0
# A round reads all files, so it is repeated less often once the same files have been held for a while.
BACK_OFF_AFTER_S = 120.0
BACK_OFF_INTERVAL_S = 40.0
DISK_TIMEOUT_S = 10.0
MAX_SET_BYTES = 16 << 20
_ERRORS = (CommandFailed, OSError, ValueError)


class _Round(NamedTuple):
    """The last completed round of a hierarchy."""

    basis: object  # the owner's run and the configuration
    token: str
    since_s: float  # the time of the first round with this token
    repeat_at_s: float  # infinite if nothing was left to copy


class _OutdatedError(Exception):
    """The owner's files or the cluster have changed during a round, which the next round repeats."""


class SettingsFollower:
    """Keeps this standby's settings like the owner's, for each hierarchy with `follow`."""

    def __init__(self, context: ServiceContext, readiness: ApplicationFiles, staging: StagedSets) -> None:
        self._context = context
        self._files = readiness
        self._staging = staging
        self._disk = DiskRunner(DISK_TIMEOUT_S)
        self._rounds = dict[HierarchyId, _Round]()
        self._held_since = dict[HierarchyId, float]()
        self._awaiting_check = set[HierarchyId]()
        self._requests = dict[HierarchyId, asyncio.Event]()  # Each is set after the hierarchy's next round.
        self._wake = asyncio.Event()
        readiness.differences.is_following = lambda name: self._source_of(name) is not None
        context.rpc.register(CATCH_UP, self._handle_catch_up)

    async def run(self) -> None:
        """Complete the interrupted sets, and then poll the owners until cancelled."""
        interrupted = set[HierarchyId]()
        with suppress(OSError):  # The store check reports the disk, and each round completes its own set.
            interrupted = await self._staging.find_interrupted()
        poll_at = 0.0
        while True:
            self._wake.clear()
            requests = self._requests
            self._requests = {}
            names = set(requests)
            if time.monotonic() >= poll_at:
                names.update(interrupted, self._context.config.follow, self._held_since)
                poll_at = time.monotonic() + POLL_INTERVAL_S
            for name in sorted(names, key=lambda name: (name not in requests, name)):
                self._awaiting_check.discard(name)
                with suppress(PeerUnavailableError, _OutdatedError):
                    await self._poll(name, is_interrupted=name in interrupted)
                if name in requests:
                    requests[name].set()
            interrupted -= names
            with suppress(TimeoutError):
                async with asyncio.timeout(max(poll_at - time.monotonic(), MIN_PAUSE_S)):
                    await self._wake.wait()

    async def catch_up(self, name: HierarchyId) -> None:
        """Give a hierarchy's standbys up to `CATCH_UP_S` to copy a recent change before a planned move."""
        context = self._context
        if name in context.config.follow:
            peers = [peer for peer in context.peers if not context.rpc.unavailable_reason(peer)]
            await asyncio.gather(self._handle_catch_up(name), context.rpc.call_all(peers, CATCH_UP, name))

    async def _handle_catch_up(self, hierarchy: str) -> None:
        """Poll the owner now, and again for as long as a change lacks only the application's next check."""
        name = HierarchyId(hierarchy)
        with suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_S):
                while self._source_of(name) is not None:
                    if name in self._held_since:
                        self._rounds.pop(name, None)
                    polled = self._requests.setdefault(name, asyncio.Event())
                    self._wake.set()
                    await polled.wait()
                    if name not in self._awaiting_check:
                        return
                    await asyncio.sleep(MIN_PAUSE_S)

    def _source_of(self, name: HierarchyId) -> NodeId | None:
        """Return the owner if this node should now follow it, or else None."""
        context = self._context
        cluster = context.cluster
        owner = cluster.owner_of(name)
        if owner is None or not self._is_standby(name) or cluster.phase_on(owner, name) is not Phase.RUNNING:
            return None
        return None if cluster.hierarchy_maintenance(name) or cluster.node_maintenance(context.me) else owner

    def _is_standby(self, name: HierarchyId) -> bool:
        context = self._context
        if name not in context.config.follow or context.cluster.owner_of(name) == context.me:
            return False
        return any(
            spec.name == name and context.me in spec.nodes for spec in context.config.cluster.hierarchies
        )

    async def _poll(self, name: HierarchyId, *, is_interrupted: bool) -> None:
        try:
            if is_interrupted:
                await self._staging.discard(name)
            await self._staging.complete(name)
            if (owner := self._source_of(name)) is not None:
                await self._follow(name, owner)
            elif not self._is_standby(name):
                self._rounds.pop(name, None)
                self._report(name, None)
        except _ERRORS as error:
            self._rounds.pop(name, None)
            self._report(name, Obstacle(message("follow-error", why=describe_error(error)), POLL_INTERVAL_S))

    async def _follow(self, name: HierarchyId, owner: NodeId) -> None:
        context = self._context
        basis = (owner, context.cluster.incarnation_of(owner), context.config.digest)
        now_s = time.monotonic()
        last = self._rounds.get(name)
        token = last.token if last and last.basis == basis and now_s < last.repeat_at_s else ""
        listing = await context.rpc.call(owner, GET_LISTING, Query(name, token))
        if listing.error:
            raise ValueError(f"{owner}: {listing.error}")
        if listing.token in {"", token}:
            return
        self._rounds.pop(name, None)
        obstacle, paths = await self._copy_changes(name, owner, listing)
        since_s = last.since_s if last and last.token == listing.token else now_s
        pause_s = BACK_OFF_INTERVAL_S if now_s - since_s > BACK_OFF_AFTER_S else 0.0
        self._rounds[name] = _Round(basis, listing.token, since_s, now_s + pause_s if obstacle else math.inf)
        self._report(name, obstacle, paths)

    async def _copy_changes(
        self, name: HierarchyId, owner: NodeId, listing: Listing
    ) -> tuple[Obstacle | None, list[str]]:
        """Copy the owner's changes. Return the obstacle that has prevented it, and the files concerned."""
        offered = listing.offered or {}
        paths = [*listing.covered, *listing.needed, *offered]
        verdicts = await self._files.history.compare(owner, name, paths)
        changes = {path: verdict.change for path, verdict in verdicts.items()}
        covered = set(listing.covered)
        if agreed := plan.select_agreed(offered, verdicts):
            scope = self._files.scope(name)
            covered.update(await self._disk.run(lambda: select_replaceable(agreed, scope)))
        copies, conflicts, uncovered = plan.choose(changes, covered, set(listing.needed))
        changed = sorted(path for path in {*paths} if changes.get(path) is Change.OWNER)
        if conflicts:
            return Obstacle(message("follow-conflict", items=list_paths(conflicts))), [*conflicts, *changed]
        if uncovered:
            return Obstacle(message("follow-uncovered", items=list_paths(uncovered))), changed or uncovered
        if not copies:
            return None, []
        try:
            return await self._pull(owner, Query(name, listing.token, copies), verdicts), copies
        except _ERRORS as error:
            return Obstacle(message("follow-error", why=describe_error(error)), POLL_INTERVAL_S), copies

    async def _pull(self, owner: NodeId, query: Query, verdicts: Mapping[str, Verdict]) -> Obstacle | None:
        name = query.hierarchy
        digest = self._context.config.digest
        proof = await self._context.rpc.call(owner, GET_PROOF, query)
        if obstacle := await self._find_obstacle(owner, query, proof):
            return obstacle
        sources = await self._fetch(owner, query, verdicts)
        scope = self._files.scope(name)
        hierarchies = self._context.config.cluster.hierarchies
        managed = bindings.list_managed(hierarchies) if proof.addresses or proof.own_words else set[str]()
        if obstacle := await self._disk.run(lambda: find_binding(sources, proof, managed, scope, name=name)):
            return obstacle

        def may_commit() -> bool:
            return self._source_of(name) == owner and self._context.config.digest == digest

        await self._staging.install(name, owner, sources, verdicts=verdicts, may_commit=may_commit)
        if not may_commit():
            raise _OutdatedError
        return None

    async def _fetch(
        self, owner: NodeId, query: Query, verdicts: Mapping[str, Verdict]
    ) -> dict[str, FileContent]:
        """Return the owner's files in the state that was proved."""
        name = query.hierarchy
        sources = dict[str, FileContent]()
        size = 0
        for path in query.paths:
            sources[path] = FileContent()
            if verdicts[path].owner.digest != MISSING:
                sources[path] = await self._context.rpc.call(
                    owner, GET_FILE, Query(name, query.token, [path])
                )
            if (size := size + len(sources[path].content)) > MAX_SET_BYTES:
                raise ValueError(f"the changed files exceed {MAX_SET_BYTES >> 20} MiB")
        if (await self._context.rpc.call(owner, GET_LISTING, Query(name, query.token))).token != query.token:
            raise _OutdatedError
        for path, source in sources.items():
            if source.error:
                raise ValueError(f"{owner}: {path}: {source.error}")
        return sources

    async def _find_obstacle(self, owner: NodeId, query: Query, proof: Proof) -> Obstacle | None:
        if proof.error:
            raise ValueError(f"{owner}: {proof.error}")
        if not proof.is_current:
            raise _OutdatedError
        if proof.lacks is not None:
            if proof.lacks["id"] == "follow-unchecked":
                self._awaiting_check.add(query.hierarchy)
            # An operator who has reloaded the application believes that the change is complete.
            return Obstacle(proof.lacks, 0.0 if proof.lacks["id"] == "follow-untested" else UNPROVED_GRACE_S)
        if obstacle := await find_package_gap(self._files.packages, proof):
            return obstacle
        code = await self._files.essentials.find_differing_code(owner, query.hierarchy)
        if uncovered := sorted(set(code).difference(query.paths)):  # The settings were proved with that code.
            return Obstacle(message("follow-uncovered", items=list_paths(uncovered)))
        scope = self._files.scope(query.hierarchy)
        return await self._disk.run(lambda: find_lack(proof, query.paths, query.paths, scope))

    def _report(self, name: HierarchyId, obstacle: Obstacle | None, paths: Sequence[str] = ()) -> None:
        """Publish the result of a round as a readiness finding, and as a condition after the grace period."""
        context = self._context
        held = self._files.differences.held
        if obstacle is None:
            self._held_since.pop(name, None)
            context.conditions.clear(Kind.SETTINGS_HELD, name)
            if held.pop(name, None):
                self._files.check_soon(name)
            return
        text = message("settings-held", hierarchy=name, node=context.me, why=obstacle.reason)
        held[name] = Held(text, paths, obstacle.remedy)
        now_s = time.monotonic()
        if now_s - self._held_since.setdefault(name, now_s) >= obstacle.grace_s:
            if context.conditions.get(Kind.SETTINGS_HELD, name) is None:
                self._files.check_soon(name)
            context.conditions.set(Kind.SETTINGS_HELD, name, text, hierarchy=name)
