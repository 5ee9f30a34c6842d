"""Is this node a standby as good as the owner? Looked at all the time, and told before it matters.

A standby asks the owner what its kits rely on there, and looks for the same here. Keeps: nothing is changed
and nothing decided by it; a look costs the owner one question and runs once in `EVERY_S`, unless an operator
asks; what can't be compared isn't called equal.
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
from agent.core.phrases import say
from agent.core.policy import reachability
from agent.core.reporting import arbiter_troubles
from agent.executor.preflight import absent, findings
from agent.runtime.fingerprint import ABSENT, KINDS, HostFacts, days_left
from agent.system.clock import boottime_ms
from recovery_kits.contract import CommandFailed, Kit, KitError, Run, Same

EVERY_S = 300.0
FIRST_S = 60.0  # after the start
FRESH_S = 5.0  # an operator who asks again so soon gets the same answer
CERTIFICATE_DAYS = 14  # one that ends sooner is told
OWNER_WITHIN_S = 4.0  # for it to look up what its kits rely on
KIT_WITHIN_S = 2.0
ANSWER_WITHIN_S = 9.0  # for another node's look, begun for an operator
LEAST_FREE = 0.05  # of a disk; a gigabyte is enough
ENOUGH_BYTES = 1 << 30
COMPARE = "compare"  # the key of the file that names more

_log = logging.getLogger(__name__)

Kits = Callable[[], Mapping[Tag, Kit[Any]]]


class Shortfall(msgspec.Struct, frozen=True):
    """What would make this node a worse owner."""

    about: str  # a resource's tag, or what it is
    problem: str
    remedy: str


NO_ARBITER = Shortfall(
    "arbiter",
    "the arbiter is unavailable here: if the owner dies, this node gets no majority",
    "kage check on this node says why",
)


class StandbyLook(msgspec.Struct, frozen=True):
    """What was found on a standby."""

    hierarchy: str
    time: float
    shortfalls: list[Shortfall]
    compared_with: str = ""  # the owner; "": nothing could be compared
    why_not: str = ""


class _Fact(msgspec.Struct, frozen=True):
    """What something is on the owner."""

    about: str  # the resource that relies on it, or the key of the file that names it
    kind: str
    name: str
    value: str
    stays: bool = False  # it is that machine's own, so it doesn't come with a disk

    def same(self) -> Same:
        """What to look for here."""
        return msgspec.convert({"kind": self.kind, "name": self.name}, Same)


RELIED_ON = Method("relied-on", json_of(str), json_of(list[_Fact]), OWNER_WITHIN_S)  # of a hierarchy
LOOKED = Method("readiness", EMPTY, json_of(list[StandbyLook]), ANSWER_WITHIN_S)


class Readiness:
    """This node's own looks at itself."""

    def __init__(
        self,
        node: Node,
        kits: Kits,
        files: Callable[[HierarchyId], Sequence[Path]],  # that the configuration wants compared
        *,
        run: Run,
        colleagues: PeerRpc,
        state_dir: Path,
        emit: Callable[[Notice], None],
    ) -> None:
        self._node, self._kits, self._files = node, kits, files
        self._colleagues, self._state_dir = colleagues, state_dir
        self._facts, self._one_at_a_time = HostFacts(run), asyncio.Lock()
        self._looks, self._looked_at = dict[HierarchyId, StandbyLook](), float("-inf")
        self._told = dict[HierarchyId, frozenset[str]]()
        self._emit = emit
        colleagues.register(RELIED_ON, self._relied_on)
        colleagues.register(LOOKED, self._answer)

    async def run(self) -> None:
        """Look now and then, until cancelled."""
        await asyncio.sleep(FIRST_S)
        while True:
            await self.look()
            await asyncio.sleep(EVERY_S)

    async def look(self) -> list[StandbyLook]:
        """What is found now, for each hierarchy that this node may run and doesn't."""
        async with self._one_at_a_time:
            node = self._node
            if time.monotonic() - self._looked_at > FRESH_S:
                owners = [(each, self._owner(node, each)) for each in node.state.cluster.hierarchies]
                standby = [
                    (each, owner)
                    for each, owner in owners
                    if node.state.me in each.nodes and owner != node.state.me
                ]
                looks = await asyncio.gather(*(self._look(node, *each) for each in standby))
                self._looks = {each.name: look for (each, _), look in zip(standby, looks, strict=True)}
                self._looked_at = time.monotonic()
                for name, look in self._looks.items():
                    self._tell_change(name, look)
            return list(self._looks.values())

    async def ask(self, node: NodeId) -> list[StandbyLook]:
        """What another node finds on itself; raises PeerUnavailableError."""
        return await self._colleagues.call(node, LOOKED, None)

    async def _look(self, node: Node, spec: Hierarchy, owner: NodeId | None) -> StandbyLook:
        """Beside that owner; meanwhile this node may become it."""
        cluster, kits, files = node.state.cluster, self._kits(), self._files(spec.name)
        tags = [each.tag for each in spec.resources if each.tag in kits]
        active = {tag for tag in kits if node.parts.resource_is_active(tag)}
        found = await findings(cluster, kits, tags, active)
        shortfalls = [Shortfall(tag, each.problem, each.remedy) for tag, each in found]
        shortfalls += await asyncio.to_thread(
            lambda: [*_full(Path("/var"), self._state_dir), *_ending(files)]
        )
        if cluster.needs_arbiter and spec.name in arbiter_troubles(node.state):
            shortfalls.append(NO_ARBITER)
        if owner is None:
            why_not = "no node owns it, so there is nothing to compare with"
            return StandbyLook(spec.name, time.time(), shortfalls, why_not=why_not)
        if reachability.lead(node.parts, spec.name, owner) > 0:
            less = reachability.difference(node.parts, spec.name, owner)
            shortfalls.append(
                Shortfall("network", less, "repair the connection from this node to what doesn't answer")
            )

        def elsewhere(about: str) -> bool:
            """What lies on a disk that is in service elsewhere can't be compared, and needn't be."""
            return about in tags and "files" in absent(cluster, kits, Tag(about), active)

        try:
            shortfalls += await self._compare(owner, spec.name, elsewhere)
        except PeerUnavailableError as silent:
            why_not = f"nothing could be compared with {owner}: {silent}"
            return StandbyLook(spec.name, time.time(), shortfalls, why_not=why_not)
        return StandbyLook(spec.name, time.time(), shortfalls, compared_with=owner)

    async def _compare(
        self, owner: NodeId, name: HierarchyId, elsewhere: Callable[[str], bool]
    ) -> list[Shortfall]:
        there = await self._ask_owner(owner, name)
        here = await self._facts.of(each.same() for each in there)
        return [
            _differs(fact, value, owner)
            for fact in there
            if (value := here.get(fact.same(), fact.value)) != fact.value
            and not (value == ABSENT and elsewhere(fact.about) and not fact.stays)
        ]

    async def _ask_owner(self, owner: NodeId, name: HierarchyId) -> list[_Fact]:
        facts = await self._colleagues.call(owner, RELIED_ON, name)
        return [each for each in facts if each.kind in KINDS]  # a later version may compare more

    async def _relied_on(self, name: str) -> list[_Fact]:
        """A standby asks what this node's kits rely on."""
        node, kits = self._node, self._kits()
        hierarchies = node.state.cluster.hierarchies
        tags = [
            one.tag for each in hierarchies if each.name == name for one in each.resources if one.tag in kits
        ]
        things = [(COMPARE, Same("file", str(path))) for path in self._files(HierarchyId(name))]
        for tag, its in zip(tags, await asyncio.gather(*(_things(kits[tag]) for tag in tags)), strict=True):
            things += [(tag, each) for each in its]
        values = await self._facts.of(each for _, each in things)
        return [
            _Fact(tag, each.kind, each.name, values[each], await self._facts.stays(each))
            for tag, each in things
            if each in values
        ]

    async def _answer(self, _request: None) -> list[StandbyLook]:
        """An operator asks on another node."""
        return await self.look()

    def _tell_change(self, name: HierarchyId, look: StandbyLook) -> None:
        """Once for each change; where nothing could be compared, nothing is known to be fixed."""
        shortfalls = [each for each in look.shortfalls if each != NO_ARBITER]  # that has an alarm of its own
        before, now = self._told.get(name, frozenset()), frozenset(each.problem for each in shortfalls)
        if now == before or (not look.compared_with and now <= before):
            return
        self._told[name] = now
        kind, severity, text = Kind.STANDBY_READY, Severity.INFO, say("ready")
        if now:
            kind, severity = Kind.STANDBY_NOT_READY, Severity.WARNING
            first, *others = shortfalls
            text = say("about", what=first.about, why=first.problem)
            text = say("not-ready", first=text, more=len(others), hierarchy=name) if others else text
        self._emit(notify(boottime_ms(), kind, severity, text, hierarchy=name).notice)

    @staticmethod
    def _owner(node: Node, spec: Hierarchy) -> NodeId | None:
        return node.parts.authority.register(spec.name).owner


async def _things(kit: Kit[Any]) -> Iterable[Same]:
    try:
        async with asyncio.timeout(KIT_WITHIN_S):
            return await kit.relies_on()
    except (KitError, CommandFailed, TimeoutError) as error:
        _log.info("%s can't list what it relies on: %s", kit.tools.tag, str(error) or "it took too long")
    except Exception as error:  # noqa: BLE001 (somebody else's code runs here: anything may come out)
        _log.warning("%s can't list what it relies on: %s: %s", kit.tools.tag, type(error).__name__, error)
    return ()


def _differs(fact: _Fact, here: str, owner: NodeId) -> Shortfall:
    if here == ABSENT:
        problem = f"the {fact.kind} {fact.name} isn't here; on {owner}: {fact.value}"
    else:
        problem = f"the {fact.kind} {fact.name} isn't the same as on {owner}: {here} here, {fact.value} there"
    return Shortfall(fact.about, problem, _remedy(fact, here, owner))


def _remedy(fact: _Fact, here: str, owner: NodeId) -> str:
    number = fact.value.rpartition(" ")[2]
    match fact.kind:
        case "file":
            return f"make it the same on both nodes: scp -p {owner}:{fact.name} {fact.name}"
        case "program":
            return f"install the same version on both nodes: {fact.value}"
        case "user" | "group":
            verb, option = ("add", "--") if here == ABSENT else ("mod", "--")
            return f"{fact.kind}{verb} {option}{fact.kind[0]}id {number} {fact.name}"
        case _:
            return "make it the same on both nodes"


def _full(*paths: Path) -> Iterator[Shortfall]:
    """Disks with too little room for an application to start."""
    seen = set[int]()
    for path in sorted(paths):
        try:
            device, usage = path.stat().st_dev, shutil.disk_usage(path)
        except OSError:
            continue
        if device not in seen and usage.free < min(ENOUGH_BYTES, LEAST_FREE * usage.total):
            yield Shortfall(
                "disk", f"{path} is nearly full", f"df -h {path}; delete or move what isn't needed"
            )
        seen.add(device)


def _ending(files: Iterable[Path]) -> Iterator[Shortfall]:
    """Certificates that end soon, or have ended."""
    for path in files:
        if (days := days_left(path)) is not None and days < CERTIFICATE_DAYS:
            ends = f"expires in {days} days" if days > 0 else "has expired, or expires today"
            yield Shortfall(COMPARE, f"the certificate {path} {ends}", "renew it, on every node")
