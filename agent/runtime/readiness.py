"""Periodic checks of whether this node, as a standby, could run a hierarchy as well as its owner.

The standby fetches fingerprints of the files, programs, users and groups that the owner's kits rely on, and
compares them with its own. Differences are reported before a failover would expose them.

Invariants:
- A check changes nothing, and no failover decision depends on its result.
- A check costs the owner one request. It runs every `CHECK_INTERVAL_S`, and when an operator requests it.
- Items that cannot be compared are never reported as equal.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from agent.comm.rpc import EMPTY, Method, PeerRpc, PeerUnavailableError, json_of
from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.model import Hierarchy
from agent.core.node import Node
from agent.core.phrases import message
from agent.core.policy import reachability
from agent.core.reporting import arbiter_errors
from agent.executor.preflight import blocking_findings, unavailable_parts
from agent.runtime.fingerprint import ABSENT, KINDS, HostFacts, days_left
from agent.system.clock import boottime_ms
from recovery_kits.contract import CommandFailed, Kit, KitError, Run, Same

CHECK_INTERVAL_S = 300.0
INITIAL_DELAY_S = 60.0  # the delay between the agent's start and the first check
CACHE_TTL_S = 5.0  # A request within this time of the last check gets the cached result.
CERTIFICATE_WARNING_DAYS = 14  # A certificate that expires within this many days is reported.
OWNER_TIMEOUT_S = 4.0  # the time for the owner to return the fingerprints of its kits' dependencies
KIT_TIMEOUT_S = 2.0
PEER_CHECK_TIMEOUT_S = 9.0  # the time for a peer to run its checks at an operator's request
MIN_FREE_FRACTION = 0.05  # A disk is nearly full if less than this fraction and less than 1 GiB are free.
SUFFICIENT_FREE_BYTES = 1 << 30
COMPARE = "compare"  # the configuration key that lists additional files to compare

_log = logging.getLogger(__name__)

Kits = Callable[[], Mapping[Tag, Kit[Any]]]


class Shortfall(msgspec.Struct, frozen=True):
    """A problem that would impair a standby after a failover, with a suggested fix."""

    about: str  # a resource's tag, or a topic such as "disk" or "network"
    problem: str
    remedy: str


NO_ARBITER = Shortfall(
    "arbiter",
    "this standby cannot use the arbiter, so it will not have quorum if the owner fails",
    "run kage check on the standby to find the cause",
)


class StandbyCheck(msgspec.Struct, frozen=True):
    """The result of a standby's readiness check for one hierarchy."""

    hierarchy: str
    time: float
    shortfalls: list[Shortfall]
    compared_with: str = ""  # the owner, or "" if no comparison was possible
    why_not: str = ""  # the reason why no comparison was possible


class _Fingerprint(msgspec.Struct, frozen=True):
    """The fingerprint of a file, program, user or group on the owner of a hierarchy."""

    about: str  # the tag of the resource that relies on the item, or the configuration key that lists it
    kind: str
    name: str
    value: str
    stays: bool = False  # whether the item belongs to the host, rather than to a disk that moves on failover

    def item(self) -> Same:
        """Return the item that this fingerprint describes, so that the standby can compute its own."""
        return msgspec.convert({"kind": self.kind, "name": self.name}, Same)


# The request is the name of a hierarchy.
GET_FINGERPRINTS = Method("relied-on", json_of(str), json_of(list[_Fingerprint]), OWNER_TIMEOUT_S)
CHECK_READINESS = Method("readiness", EMPTY, json_of(list[StandbyCheck]), PEER_CHECK_TIMEOUT_S)


class Readiness:
    """Checks this node's readiness as a standby, and serves fingerprints to other standbys."""

    def __init__(
        self,
        node: Node,
        kits: Kits,
        files: Callable[[HierarchyId], Sequence[Path]],  # returns the configured files to compare
        *,
        run: Run,
        rpc: PeerRpc,
        state_dir: Path,
        emit: Callable[[Notice], None],
    ) -> None:
        self._node, self._kits, self._files = node, kits, files
        self._rpc, self._state_dir = rpc, state_dir
        self._facts, self._lock = HostFacts(run), asyncio.Lock()
        self._results, self._checked_at = dict[HierarchyId, StandbyCheck](), float("-inf")
        self._reported = dict[HierarchyId, frozenset[str]]()
        self._emit = emit
        rpc.register(GET_FINGERPRINTS, self._handle_fingerprints_request)
        rpc.register(CHECK_READINESS, self._handle_check_request)

    async def run(self) -> None:
        """Run the readiness checks every `CHECK_INTERVAL_S` until cancelled."""
        await asyncio.sleep(INITIAL_DELAY_S)
        while True:
            await self.check()
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def check(self) -> list[StandbyCheck]:
        """Check and return this node's readiness for each hierarchy of which it is a standby.

        Results are cached for `CACHE_TTL_S`. A notice is emitted when the problems of a hierarchy change.
        """
        async with self._lock:
            node = self._node
            if time.monotonic() - self._checked_at > CACHE_TTL_S:
                owners = [(spec, self._owner(node, spec)) for spec in node.state.cluster.hierarchies]
                standby = [
                    (spec, owner)
                    for spec, owner in owners
                    if node.state.me in spec.nodes and owner != node.state.me
                ]
                results = await asyncio.gather(*(self._check_hierarchy(node, *pair) for pair in standby))
                self._results = {
                    spec.name: result for (spec, _), result in zip(standby, results, strict=True)
                }
                self._checked_at = time.monotonic()
                for name, result in self._results.items():
                    self._report_change(name, result)
            return list(self._results.values())

    async def check_peer(self, node: NodeId) -> list[StandbyCheck]:
        """Return the results of a peer's readiness checks, or raise PeerUnavailableError."""
        return await self._rpc.call(node, CHECK_READINESS, None)

    async def _check_hierarchy(self, node: Node, spec: Hierarchy, owner: NodeId | None) -> StandbyCheck:
        """Check this node's readiness for one hierarchy, and compare its dependencies with those on `owner`.

        The caller passes `owner` in, because this node may itself become the owner during the check.
        """
        cluster, kits, files = node.state.cluster, self._kits(), self._files(spec.name)
        tags = [resource.tag for resource in spec.resources if resource.tag in kits]
        active = {tag for tag in kits if node.context.resource_is_active(tag)}
        found = await blocking_findings(cluster, kits, tags, active)
        shortfalls = [Shortfall(tag, finding.problem, finding.remedy) for tag, finding in found]
        shortfalls += await asyncio.to_thread(
            lambda: [*_full_disks(Path("/var"), self._state_dir), *_expiring_certificates(files)]
        )
        if cluster.needs_arbiter and spec.name in arbiter_errors(node.state):
            shortfalls.append(NO_ARBITER)
        if owner is None:
            reason = "the hierarchy has no owner to compare this standby with"
            return StandbyCheck(spec.name, time.time(), shortfalls, why_not=reason)
        if reachability.lead(node.context, spec.name, owner) > 0:
            difference = reachability.describe_difference(node.context, spec.name, owner)
            shortfalls.append(
                Shortfall(
                    "network", difference, "repair the connection from the standby to the unreachable targets"
                )
            )

        def elsewhere(about: str) -> bool:
            """Return whether a resource's files may be missing because their disk is mounted on the owner."""
            return about in tags and "files" in unavailable_parts(cluster, kits, Tag(about), active)

        try:
            shortfalls += await self._compare(owner, spec.name, elsewhere)
        except PeerUnavailableError as error:
            reason = f"cannot compare this standby with {owner}: {error}"
            return StandbyCheck(spec.name, time.time(), shortfalls, why_not=reason)
        return StandbyCheck(spec.name, time.time(), shortfalls, compared_with=owner)

    async def _compare(
        self, owner: NodeId, name: HierarchyId, is_on_owner_disk: Callable[[str], bool]
    ) -> list[Shortfall]:
        owner_facts = await self._fetch_fingerprints(owner, name)
        local_values = await self._facts.fingerprints(fact.item() for fact in owner_facts)
        return [
            _mismatch(fact, value, owner)
            for fact in owner_facts
            if (value := local_values.get(fact.item(), fact.value)) != fact.value
            and not (value == ABSENT and is_on_owner_disk(fact.about) and not fact.stays)
        ]

    async def _fetch_fingerprints(self, owner: NodeId, name: HierarchyId) -> list[_Fingerprint]:
        facts = await self._rpc.call(owner, GET_FINGERPRINTS, name)
        return [fact for fact in facts if fact.kind in KINDS]  # A newer agent may send unknown kinds.

    async def _handle_fingerprints_request(self, name: str) -> list[_Fingerprint]:
        """Handle a standby's request for fingerprints of the items that the hierarchy `name` relies on."""
        node, kits = self._node, self._kits()
        hierarchies = node.state.cluster.hierarchies
        tags = [
            resource.tag
            for spec in hierarchies
            if spec.name == name
            for resource in spec.resources
            if resource.tag in kits
        ]
        items = [(COMPARE, Same("file", str(path))) for path in self._files(HierarchyId(name))]
        for tag, kit_items in zip(
            tags, await asyncio.gather(*(_kit_dependencies(kits[tag]) for tag in tags)), strict=True
        ):
            items += [(tag, item) for item in kit_items]
        values = await self._facts.fingerprints(item for _, item in items)
        return [
            _Fingerprint(tag, item.kind, item.name, values[item], await self._facts.is_host_local(item))
            for tag, item in items
            if item in values
        ]

    async def _handle_check_request(self, _request: None) -> list[StandbyCheck]:
        """Handle a peer's request to run the readiness checks, which it makes on behalf of an operator."""
        return await self.check()

    def _report_change(self, name: HierarchyId, result: StandbyCheck) -> None:
        """Emit a notice if the readiness problems of a hierarchy have changed since the last notice.

        A check that could not compare with the owner is no evidence that a problem has been fixed.
        """
        # An unavailable arbiter has an alarm of its own.
        shortfalls = [shortfall for shortfall in result.shortfalls if shortfall != NO_ARBITER]
        previous, current = (
            self._reported.get(name, frozenset()),
            frozenset(shortfall.problem for shortfall in shortfalls),
        )
        if current == previous or (not result.compared_with and current <= previous):
            return
        self._reported[name] = current
        kind, severity, text = Kind.STANDBY_READY, Severity.INFO, message("ready")
        if current:
            kind, severity = Kind.STANDBY_NOT_READY, Severity.WARNING
            first, *others = shortfalls
            text = message("about", what=first.about, why=first.problem)
            text = message("not-ready", first=text, more=len(others), hierarchy=name) if others else text
        self._emit(notify(boottime_ms(), kind, severity, text, hierarchy=name).notice)

    @staticmethod
    def _owner(node: Node, spec: Hierarchy) -> NodeId | None:
        return node.context.authority.register(spec.name).owner


async def _kit_dependencies(kit: Kit[Any]) -> Iterable[Same]:
    """Return the files, programs, users and groups that a kit relies on, or nothing if the kit fails."""
    try:
        async with asyncio.timeout(KIT_TIMEOUT_S):
            return await kit.relies_on()
    except (KitError, CommandFailed, TimeoutError) as error:
        _log.info("Cannot list the host dependencies of %s: %s", kit.tools.tag, str(error) or "timed out")
    except Exception as error:  # noqa: BLE001 (a third-party kit can raise any exception)
        _log.warning(
            "Cannot list the host dependencies of %s: %s: %s", kit.tools.tag, type(error).__name__, error
        )
    return ()


def _mismatch(fact: _Fingerprint, local_value: str, owner: NodeId) -> Shortfall:
    if local_value == ABSENT:
        problem = f"the {fact.kind} {fact.name} is missing on this standby ({owner} has {fact.value})"
    else:
        problem = (
            f"the {fact.kind} {fact.name} differs: {local_value} on this standby, {fact.value} on {owner}"
        )
    return Shortfall(fact.about, problem, _remedy(fact, local_value, owner))


def _remedy(fact: _Fingerprint, local_value: str, owner: NodeId) -> str:
    number = fact.value.rpartition(" ")[2]
    match fact.kind:
        case "file":
            return f"copy the file from the owner: scp -p {owner}:{fact.name} {fact.name}"
        case "program":
            return f"install the same version on both nodes: {fact.value}"
        case "user" | "group":
            suffix, option = ("add", "--") if local_value == ABSENT else ("mod", "--")
            return f"{fact.kind}{suffix} {option}{fact.kind[0]}id {number} {fact.name}"
        case _:
            return "change the standby or the owner so that the reported item is the same on both nodes"


def _full_disks(*paths: Path) -> Iterator[Shortfall]:
    """Yield a problem for each filesystem of `paths` with too little space to start an application."""
    seen = set[int]()
    for path in sorted(paths):
        try:
            device, usage = path.stat().st_dev, shutil.disk_usage(path)
        except OSError:
            continue
        if device not in seen and usage.free < min(SUFFICIENT_FREE_BYTES, MIN_FREE_FRACTION * usage.total):
            yield Shortfall(
                "disk", f"{path} is nearly full", f"check df -h {path}, then delete or move unneeded files"
            )
        seen.add(device)


def _expiring_certificates(files: Iterable[Path]) -> Iterator[Shortfall]:
    """Yield a problem for each certificate in `files` that has expired or expires soon."""
    for path in files:
        if (days := days_left(path)) is not None and days < CERTIFICATE_WARNING_DAYS:
            expiry = f"expires in {days} days" if days > 0 else "has expired, or expires today"
            yield Shortfall(
                COMPARE, f"the certificate {path} {expiry}", "renew the certificate on every node"
            )
