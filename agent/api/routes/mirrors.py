"""What may be asked of replicated data over HTTP, and the body that each request takes.

Keeps: nothing is asked of a kit or of the core for a name that doesn't exist, nor with a body that isn't
wholly understood; nor what `agent.core.policy.replica_rules` refuses. The node that carries it out judges it
again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta
from starlette.requests import Request
from starlette.responses import Response

from agent.api.analysis.lookup import hierarchy_of_resource
from agent.api.analysis.replicas import copies, mirrors_known
from agent.api.reports import AnswerReport, HierarchyView
from agent.api.reports.mirrors import MirrorReport
from agent.api.routes.core_commands import CoreCommands
from agent.api.routes.kit_queries import all_mirrors
from agent.api.routes.openapi import Guard, Operation, Within, console_get, console_post
from agent.api.transport.responses import HttpError, decode, read_body, to_answer, to_json
from agent.api.views.facade import Facade
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit, Command, TrustReplica
from agent.core.policy.replica_rules import Copies


class _Nothing(msgspec.Struct, forbid_unknown_fields=True):
    pass


class _OneNode(msgspec.Struct, forbid_unknown_fields=True):
    node: str


class _Wipe(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    only_unrecognised: bool = False  # refuse a disk that has a known signature or a copy


class _Throttle(msgspec.Struct, forbid_unknown_fields=True):
    bytes_per_s: Annotated[int, Meta(ge=0, le=2**53)]  # 0: no limit


class _Create(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    mkfs: Literal["xfs", "ext4"] | None = None
    overwrite: bool = False  # what the disk holds is of no use
    lose_writes_of: list[str] = []  # nodes whose copies count, can't be asked, and are lost for good


class _Convert(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    dry_run: bool = False
    filesystem: Literal["xfs", "ext4"] | None = None  # refuse a filesystem of another type
    lose_writes_of: list[str] = []


class _Unconvert(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    dry_run: bool = False
    lose_writes_of: list[str] = []  # nodes that may have newer writes


class _Begin(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    lose_writes_of: list[str] = []


class _Force(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    lose_writes_of: list[str]  # all nodes whose copies count


class _Mirror(NamedTuple):
    """One replicated resource, and where it is."""

    tag: str
    hierarchy: HierarchyView
    copies: Copies

    def kit_on(self, node: str | None, verb: str, /, **arguments: str) -> AskKit:
        """A question to its kit; on node None: where it is in service."""
        return AskKit(
            hierarchy=HierarchyId(self.hierarchy.name),
            tag=Tag(self.tag),
            node=None if node is None else NodeId(node),
            verb=verb,
            arguments=tuple(arguments.items()),
        )

    def trust(self, verb: str, wanted: _Begin | _Force) -> Wanted:
        """Have that node's copy be the truth; whether it can be is known there, and here a moment later."""
        node, lose = _node(self, wanted.node), wanted.lose_writes_of
        return self.copies.unnamed(verb, node, lose) or TrustReplica(
            hierarchy=HierarchyId(self.hierarchy.name),
            node=NodeId(node),
            first=verb == "begin",
            lose_writes_of=tuple(map(NodeId, lose)),
        )


class MirrorEndpoints:
    """One method for each route."""

    def __init__(self, reports: Facade, core: CoreCommands, *, believed: bool) -> None:
        """A caller that is not `believed` to be root may use only some of the subcommands."""
        self._reports, self._core = reports, core
        self._verbs = BODIES if believed else {verb: BODIES[verb] for verb in (*HARMLESS, *LOSING)}

    def operations(self, within: Within, guard: Guard) -> tuple[Operation, ...]:
        """Return the operations of this module."""
        return (
            console_get("/v1/mirrors", within(self.all), "all replicated data", list[MirrorReport]),
            console_get("/v1/mirrors/{tag}", within(self.one), "one mirror", MirrorReport),
            console_post(
                "/v1/mirrors/{tag}/{verb}",
                guard(within(self.ask), LOSING),
                "run one of its commands",
                verbs=self._verbs,
            ),
        )

    async def all(self, _request: Request) -> Response:
        """Every mirror."""
        return to_json(await all_mirrors(self._reports, self._core))

    async def one(self, request: Request) -> Response:
        """The mirror of that tag."""
        (report,) = await all_mirrors(self._reports, self._core, self._mirror(request).tag)
        return to_json(report)

    async def ask(self, request: Request) -> Response:
        """Do what an operator wants."""
        verb: str = request.path_params["verb"]
        if verb not in self._verbs:
            raise HttpError(
                404, f'a mirror has no command "{verb[:40]}"', f"the commands are {', '.join(self._verbs)}"
            )
        body, mirror = await read_body(request), self._mirror(request)
        if verb == "encrypt":
            decode(body, _Nothing, "send nothing")
            return to_answer(await self._encrypt(mirror))
        if verb == "convert":
            wanted = await self._convert(mirror, body)
        elif verb == "wipe":
            wanted = await self._wipe(mirror, body)
        else:
            wanted = _VERBS[verb](mirror, verb, body)
        if isinstance(wanted, str):
            return to_answer(AnswerReport(accepted=False, text=wanted))
        return to_answer(await self._core.command(wanted))

    async def _convert(self, mirror: _Mirror, body: bytes) -> Wanted:
        """Apply the rules of `create`, and give the kit the sizes of the other nodes' disks."""
        wanted = decode(body, _Convert, 'send {"node": "NAME", "dry_run": false}')
        node, lose = _node(mirror, wanted.node), wanted.lose_writes_of
        if why := mirror.copies.why_not("convert", node, lose=lose):
            return why
        (report,) = await all_mirrors(self._reports, self._core, mirror.tag)
        sizes = (
            f"{peer}={on.details.disk.size_bytes}"
            for peer, on in report.nodes.items()
            if peer != node and on.details is not None and on.details.disk.size_bytes is not None
        )
        arguments = {
            "dry_run": "yes" if wanted.dry_run else "",
            "filesystem": wanted.filesystem or "",
            "lose_writes_of": ",".join(lose),
            "disk_bytes": ",".join(sizes),
        }
        return mirror.kit_on(node, "convert", **{name: value for name, value in arguments.items() if value})

    async def _wipe(self, mirror: _Mirror, body: bytes) -> Wanted:
        """Apply the rules of `wipe`. Before refusing, ask the kits whether a copy was converted back."""
        wanted = decode(body, _Wipe, 'send {"node": "NAME"}')
        node, known = _node(mirror, wanted.node), mirror.copies
        arguments = {"only_unrecognised": "yes"} if wanted.only_unrecognised else {}
        if known.why_not("wipe", node) and known.owner is None:
            (report,) = await all_mirrors(self._reports, self._core, mirror.tag)
            known = copies(report)
            arguments["filesystem_on"] = ",".join(known.filesystem_on)
        return known.why_not("wipe", node) or mirror.kit_on(node, "wipe", **arguments)

    async def _encrypt(self, mirror: _Mirror) -> AnswerReport:
        """One node after the other, the source last: it follows the others, and then holds to it.

        Nobody is asked unless all can: a node of an older version would be refused by the others.
        """
        (report,) = await all_mirrors(self._reports, self._core, mirror.tag)
        encrypted = {node: on.details and on.details.encrypted for node, on in report.nodes.items()}
        if unable := [node for node, how in encrypted.items() if how is None]:
            why = f"{' and '.join(unable)} can't yet: start its agent, or install this version there"
            return AnswerReport(accepted=False, text=why)
        clear = [node for node, how in encrypted.items() if not how]
        for node in sorted(clear, key=lambda node: node == report.owner):
            answer = await self._core.command(mirror.kit_on(node, "encrypt"))
            if not answer.accepted:
                return AnswerReport(accepted=False, text=f"{node}: {answer.text}")
        return AnswerReport(accepted=True, text="everything is copied encrypted from now on")

    def _mirror(self, request: Request) -> _Mirror:
        status, tag = self._reports.status(), request.path_params["tag"]
        hierarchy = hierarchy_of_resource(status, tag)
        if hierarchy is None or not any(each.tag == tag and each.replicated for each in hierarchy.resources):
            there = [each.tag for view in status.hierarchies for each in view.resources if each.replicated]
            raise HttpError(404, f'no mirror has the tag "{tag}"', f"there is {', '.join(there) or 'none'}")
        (known,) = mirrors_known(status, tag)
        return _Mirror(tag, hierarchy, copies(known))


Wanted = Command | str  # what the agent is asked, or why it isn't


def _of_a_node(mirror: _Mirror, verb: str, body: bytes) -> Wanted:
    """Something that the source does about one target."""
    node = _node(mirror, decode(body, _OneNode, 'send {"node": "NAME"}').node)
    return _of_source(mirror, verb, node=node)


def _whole_mirror(mirror: _Mirror, verb: str, body: bytes) -> Wanted:
    decode(body, _Nothing, "send nothing")
    return _of_source(mirror, verb)


def _throttle(mirror: _Mirror, verb: str, body: bytes) -> Wanted:
    limit = decode(body, _Throttle, 'send {"bytes_per_s": 50000000}; 0: no limit').bytes_per_s
    return _of_source(mirror, verb, bytes_per_s=str(limit))


def _of_source(mirror: _Mirror, verb: str, /, **arguments: str) -> Wanted:
    name = mirror.hierarchy.name
    if mirror.hierarchy.owner is None:
        return f"{name} isn't in service on any node, so nothing is mirrored; first: kage in-service {name}"
    return mirror.kit_on(None, verb, **arguments)


def _create(mirror: _Mirror, verb: str, body: bytes) -> Wanted:
    wanted = decode(body, _Create, 'send {"node": "NAME", "mkfs": "xfs", "overwrite": false}')
    node, lose = _node(mirror, wanted.node), wanted.lose_writes_of
    if why := mirror.copies.why_not(verb, node, lose=lose):
        return why
    arguments: dict[str, str] = {"mkfs": wanted.mkfs} if wanted.mkfs else {}
    arguments |= {"overwrite": "yes"} if wanted.overwrite else {}
    arguments |= {"lose_writes_of": ",".join(lose)} if lose else {}
    return mirror.kit_on(node, verb, **arguments)


def _unconvert(mirror: _Mirror, verb: str, body: bytes) -> Wanted:
    wanted = decode(body, _Unconvert, 'send {"node": "NAME", "dry_run": false}')
    node, name = _node(mirror, wanted.node), mirror.hierarchy.name
    if mirror.hierarchy.owner is not None:
        return f"{name} is in service on {mirror.hierarchy.owner}; first: kage out-of-service {name}"
    lose = wanted.lose_writes_of
    arguments = {"dry_run": "yes"} if wanted.dry_run else {}
    arguments |= {"lose_writes_of": ",".join(lose)} if lose else {}
    return mirror.copies.why_not(verb, node, lose=lose) or mirror.kit_on(node, verb, **arguments)


def _begin(mirror: _Mirror, verb: str, body: bytes) -> Wanted:
    return mirror.trust(verb, decode(body, _Begin, 'send {"node": "NAME"}'))


def _force(mirror: _Mirror, verb: str, body: bytes) -> Wanted:
    return mirror.trust(verb, decode(body, _Force, 'send {"node": "NAME", "lose_writes_of": ["NAME"]}'))


BODIES: dict[str, type[msgspec.Struct]] = {
    **dict.fromkeys(("pause", "resume", "resync", "full-resync"), _OneNode),
    **dict.fromkeys(("verify", "grow", "rebuild-bitmap", "encrypt"), _Nothing),
    "throttle": _Throttle,
    "wipe": _Wipe,
    "create": _Create,
    "convert": _Convert,
    "unconvert": _Unconvert,
    "begin": _Begin,
    "force": _Force,
}
HARMLESS = ("pause", "resume")  # what an operator can undo with a click
LOSING = ("force", "wipe")  # what an administrator alone asks for in the console
_VERBS: dict[str, Callable[[_Mirror, str, bytes], Wanted]] = {
    "pause": _of_a_node,
    "resume": _of_a_node,
    "resync": _of_a_node,
    "full-resync": _of_a_node,
    "verify": _whole_mirror,
    "grow": _whole_mirror,
    "rebuild-bitmap": _whole_mirror,
    "throttle": _throttle,
    "create": _create,
    "unconvert": _unconvert,
    "begin": _begin,  # the copy of that node counts as the first, and is brought in service
    "force": _force,
}


def _node(mirror: _Mirror, name: str) -> str:
    nodes = mirror.hierarchy.nodes
    if name in nodes:
        return name
    raise HttpError(
        400, f'{mirror.tag} has no copy on a node called "{name}"', f"it has on {' and '.join(nodes)}"
    )
