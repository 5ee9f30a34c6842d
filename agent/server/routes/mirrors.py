"""HTTP endpoints for the status and the subcommands of mirrors, with the request body of each subcommand.

Invariants:
- No command reaches a kit or the core if it names an unknown mirror or node, or if its body is invalid or has
  unknown fields.
- No command that `agent.core.policy.replicas.replica_rules` rejects is forwarded. The node that executes a
  command validates it again.
"""

import asyncio
from collections.abc import Callable
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta
from starlette.requests import Request
from starlette.responses import Response

from agent.api.lookup import hierarchy_of_resource
from agent.api.reports import AnswerReport, HierarchyView
from agent.api.reports.mirrors import MirrorReport
from agent.api.reports.run_record import Failure
from agent.api.transport.mistakes import describe_mistake, reject_mistakes
from agent.api.transport.responses import HttpError, command_response, decode, read_body, to_json
from agent.config.toml.spelling import trim
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit, Command, TrustReplica
from agent.core.policy.replicas.replica_rules import ReplicaSet
from agent.core.text.phrases import message
from agent.health.replicas import mirrors_from_status, mismatched_filesystem, replica_set
from agent.server.backend.core_commands import CoreCommands
from agent.server.backend.kit_queries import all_mirrors
from agent.server.openapi import Guard, Operation, TimeoutWrapper, console_get, console_post
from agent.server.parameters import read_number
from agent.server.views.facade import Facade

MAX_PEER_TIMEOUT_MS = 6_000
_CREATE_HINT = 'send {"node": "NAME", "mkfs": "xfs", "overwrite": false}'


class _Nothing(msgspec.Struct, forbid_unknown_fields=True):
    pass


class _OneNode(msgspec.Struct, forbid_unknown_fields=True):
    node: str


class _Wipe(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    only_unrecognised: bool = False  # Refuse to wipe a disk that has a known signature or a replica.
    confirmation: str | None = None  # The NODE:DISK that the operator has typed.


class _Throttle(msgspec.Struct, forbid_unknown_fields=True):
    bytes_per_s: Annotated[int, Meta(ge=0, le=2**53)]  # 0 means unlimited.


class _RebuildBitmap(msgspec.Struct, forbid_unknown_fields=True):
    kind: Literal["fine", "coarse"] | None = None  # None keeps the current kind.


class _Create(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    mkfs: Literal["xfs", "ext4"] | None = None
    overwrite: bool = False  # The disk's current contents may be destroyed.
    lose_writes_of: list[str] = []  # Unreachable nodes with in-sync replicas whose data is permanently lost.
    confirmation: str | None = None  # The NODE:DISK that the operator has typed.


class _Convert(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    dry_run: bool = False
    filesystem: Literal["xfs", "ext4"] | None = None  # Refuse to convert a filesystem of another type.
    lose_writes_of: list[str] = []


class _Unconvert(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    dry_run: bool = False
    lose_writes_of: list[str] = []  # Nodes that may have newer writes.


class _Begin(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    lose_writes_of: list[str] = []


class _Force(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    lose_writes_of: list[str]  # Must list all nodes with in-sync replicas.


class _Mirror(NamedTuple):
    """The mirror that a request refers to, with its hierarchy and the state of its replicas."""

    tag: str
    hierarchy: HierarchyView
    replicas: ReplicaSet

    def kit_command(self, node: str | None, verb: str, /, **arguments: str) -> AskKit:
        """Build the command that runs a subcommand in the mirror's kit on `node`, or on the owner if None."""
        return AskKit(
            hierarchy=HierarchyId(self.hierarchy.name),
            tag=Tag(self.tag),
            node=None if node is None else NodeId(node),
            verb=verb,
            arguments=tuple(arguments.items()),
        )

    def trust_command(self, verb: str, params: _Begin | _Force) -> CommandOrRejection:
        """Build the command that makes one node's replica authoritative, for `begin` and `force`.

        Return a rejection message instead if the request does not list every node whose writes may be lost.
        The chosen node checks whether its replica is usable, because this node's information may lag behind.
        """
        node, lose = _require_node(self, params.node), params.lose_writes_of
        return self.replicas.unconfirmed_loss(verb, node, lose) or TrustReplica(
            hierarchy=HierarchyId(self.hierarchy.name),
            node=NodeId(node),
            first=verb == "begin",
            lose_writes_of=tuple(map(NodeId, lose)),
        )


class MirrorEndpoints:
    """Request handlers for the status and the subcommands of mirrors (`/v1/mirrors`)."""

    def __init__(self, reports: Facade, core: CoreCommands, *, privileged: bool) -> None:
        """Offer all subcommands to `privileged` (root) callers, and a subset to the web console."""
        self._reports, self._core, self._privileged = reports, core, privileged
        self._subcommands = (
            BODIES
            if privileged
            else {verb: BODIES[verb] for verb in (*REVERSIBLE_SUBCOMMANDS, *DESTRUCTIVE_SUBCOMMANDS)}
        )

    def operations(self, with_timeout: TimeoutWrapper, guard: Guard) -> tuple[Operation, ...]:
        """Return the API operations for mirrors."""
        return (
            console_get(
                "/v1/mirrors",
                with_timeout(self.list_mirrors),
                "List all mirrors",
                list[MirrorReport],
                query=("peer_timeout_ms",),
            ),
            console_get(
                "/v1/mirrors/{tag}",
                with_timeout(self.get_mirror),
                "Get the status of one mirror",
                MirrorReport,
            ),
            console_post(
                "/v1/mirrors/{tag}/{verb}",
                guard(with_timeout(self.run_subcommand), DESTRUCTIVE_SUBCOMMANDS),
                "Run a mirror subcommand",
                verbs=self._subcommands,
            ),
        )

    async def list_mirrors(self, request: Request) -> Response:
        """Respond with the status of every mirror. `peer_timeout_ms` limits the wait for a dead node."""
        timeout_ms = read_number(
            request, "peer_timeout_ms", default=0, minimum=0, maximum=MAX_PEER_TIMEOUT_MS
        )
        return to_json(
            await all_mirrors(self._reports, self._core, peer_timeout_s=timeout_ms / 1_000 or None)
        )

    async def get_mirror(self, request: Request) -> Response:
        """Respond with the status of the mirror whose tag is in the request path."""
        (report,) = await all_mirrors(self._reports, self._core, self._find_mirror(request).tag)
        return to_json(report)

    async def run_subcommand(self, request: Request) -> Response:
        """Validate and run the mirror subcommand named in the request path."""
        verb: str = request.path_params["verb"]
        if verb not in self._subcommands:
            raise HttpError(
                404,
                f'unknown mirror subcommand "{verb[:40]}"',
                f"available subcommands: {', '.join(self._subcommands)}",
            )
        body, mirror = await read_body(request), self._find_mirror(request)
        if verb == "encrypt":
            decode(body, _Nothing, "send an empty body")
            return command_response(await self._encrypt(mirror))
        if verb in {"create", "wipe"} and (mistakes := await self._check_confirmation(mirror, verb, body)):
            return reject_mistakes(mistakes, "nothing was changed")
        if verb == "convert":
            command = await self._convert(mirror, body)
        elif verb == "wipe":
            command = await self._wipe(mirror, body)
        elif verb == "create" and not self._privileged:  # `kage mirror create` makes this check itself.
            command = await self._check_filesystem(mirror, body) or _create(mirror, verb, body)
        else:
            command = _COMMAND_BUILDERS[verb](mirror, verb, body)
        if isinstance(command, str):
            return command_response(AnswerReport(accepted=False, text=command))
        return command_response(await self._core.command(command))

    async def _check_confirmation(self, mirror: _Mirror, verb: str, body: bytes) -> list[Failure]:
        """Return a mistake if a request has a typed name that is not that of the node's disk."""
        hint = 'send {"node": "NAME"}'
        params = decode(body, _Wipe, hint) if verb == "wipe" else decode(body, _Create, _CREATE_HINT)
        if params.confirmation is None:
            return []
        node = _require_node(mirror, params.node)
        (report,) = await all_mirrors(self._reports, self._core, mirror.tag)
        details = report.nodes[node].details
        expected = f"{node}:{details.disk.path}" if details and details.disk.path else node
        if trim(params.confirmation) == expected:
            return []
        return [describe_mistake("confirmation", message("mistake-typed-disk", disk=expected))]

    async def _check_filesystem(self, mirror: _Mirror, body: bytes) -> str:
        """Return a rejection if the mirror's filesystem resource cannot mount what `create` would make."""
        mkfs = decode(body, _Create, 'send {"node": "NAME", "mkfs": "xfs"}').mkfs
        (report,), text = mirrors_from_status(self._reports.status(), mirror.tag), self._reports.config().text
        mismatch = await asyncio.to_thread(mismatched_filesystem, text, report, mkfs) if mkfs else None
        return f'{mismatch[0]} has type = "{mismatch[1]}" and cannot mount {mkfs}' if mismatch else ""

    async def _convert(self, mirror: _Mirror, body: bytes) -> CommandOrRejection:
        """Build the `convert` command, or return the reason why the replica rules reject it.

        The rules are those of `create`. The command passes the sizes of the other nodes' disks to the kit.
        """
        params = decode(body, _Convert, 'send {"node": "NAME", "dry_run": false}')
        node, lose = _require_node(mirror, params.node), params.lose_writes_of
        if rejection := mirror.replicas.rejection("convert", node, lose=lose):
            return rejection
        (report,) = await all_mirrors(self._reports, self._core, mirror.tag)
        sizes = (
            f"{peer}={status.details.disk.size_bytes}"
            for peer, status in report.nodes.items()
            if peer != node and status.details is not None and status.details.disk.size_bytes is not None
        )
        arguments = {
            "dry_run": "yes" if params.dry_run else "",
            "filesystem": params.filesystem or "",
            "lose_writes_of": ",".join(lose),
            "disk_bytes": ",".join(sizes),
        }
        return mirror.kit_command(
            node, "convert", **{name: value for name, value in arguments.items() if value}
        )

    async def _wipe(self, mirror: _Mirror, body: bytes) -> CommandOrRejection:
        """Build the `wipe` command, or return the reason why the replica rules reject it.

        Before rejecting the command for a stopped mirror, ask the kits whether a replica was converted back
        to a plain filesystem, in which case the data is safe.
        """
        params = decode(body, _Wipe, 'send {"node": "NAME"}')
        node, replicas = _require_node(mirror, params.node), mirror.replicas
        arguments = {"only_unrecognised": "yes"} if params.only_unrecognised else {}
        if replicas.rejection("wipe", node) and replicas.owner is None:
            (report,) = await all_mirrors(self._reports, self._core, mirror.tag)
            replicas = replica_set(report)
            arguments["filesystem_on"] = ",".join(replicas.filesystem_on)
        return replicas.rejection("wipe", node) or mirror.kit_command(node, "wipe", **arguments)

    async def _encrypt(self, mirror: _Mirror) -> AnswerReport:
        """Enable encrypted replication on each of the mirror's nodes in turn.

        The source comes last: it adapts to the targets, and requires encryption once it is switched itself.
        No node is switched unless every node has reported its state.
        """
        (report,) = await all_mirrors(self._reports, self._core, mirror.tag)
        encrypted = {
            node: status.details and status.details.encrypted for node, status in report.nodes.items()
        }
        if unable := [node for node, enabled in encrypted.items() if enabled is None]:
            rejection = (
                f"cannot enable encryption: the agent on {' and '.join(unable)} is unreachable. "
                "Start the agent, then retry."
            )
            return AnswerReport(accepted=False, text=rejection)
        unencrypted = [node for node, enabled in encrypted.items() if not enabled]
        for node in sorted(unencrypted, key=lambda node: node == report.owner):
            answer = await self._core.command(mirror.kit_command(node, "encrypt"))
            if not answer.accepted:
                return AnswerReport(accepted=False, text=f"{node}: {answer.text}", timed_out=answer.timed_out)
        return AnswerReport(accepted=True, text="all replication traffic of this mirror is now encrypted")

    def _find_mirror(self, request: Request) -> _Mirror:
        status, tag = self._reports.status(), request.path_params["tag"]
        hierarchy = hierarchy_of_resource(status, tag)
        if hierarchy is None or not any(
            resource.tag == tag and resource.replicated for resource in hierarchy.resources
        ):
            tags = [
                resource.tag
                for view in status.hierarchies
                for resource in view.resources
                if resource.replicated
            ]
            raise HttpError(
                404, f'no mirror has the tag "{tag}"', f"configured mirrors: {', '.join(tags) or 'none'}"
            )
        (report,) = mirrors_from_status(status, tag)
        return _Mirror(tag, hierarchy, replica_set(report))


CommandOrRejection = Command | str  # A command for the core, or the reason why the request is rejected.


def _target_command(mirror: _Mirror, verb: str, body: bytes) -> CommandOrRejection:
    """Build a command that the mirror's source runs for the one target node named in the request body."""
    node = _require_node(mirror, decode(body, _OneNode, 'send {"node": "NAME"}').node)
    return _source_command(mirror, verb, node=node)


def _mirror_command(mirror: _Mirror, verb: str, body: bytes) -> CommandOrRejection:
    decode(body, _Nothing, "send an empty body")
    return _source_command(mirror, verb)


def _rebuild_bitmap(mirror: _Mirror, verb: str, body: bytes) -> CommandOrRejection:
    kind = decode(body, _RebuildBitmap, 'send an empty body, or {"kind": "fine"}').kind
    return _source_command(mirror, verb, **({"kind": kind} if kind else {}))


def _throttle(mirror: _Mirror, verb: str, body: bytes) -> CommandOrRejection:
    limit = decode(body, _Throttle, 'send {"bytes_per_s": 50000000}; 0 means unlimited').bytes_per_s
    return _source_command(mirror, verb, bytes_per_s=str(limit))


def _source_command(mirror: _Mirror, verb: str, /, **arguments: str) -> CommandOrRejection:
    name = mirror.hierarchy.name
    if mirror.hierarchy.owner is None:
        return (
            f"{name} is not in service on any node, so replication is not running. "
            f"Start it first: kage start {name} --hierarchy"
        )
    return mirror.kit_command(None, verb, **arguments)


def _create(mirror: _Mirror, verb: str, body: bytes) -> CommandOrRejection:
    params = decode(body, _Create, _CREATE_HINT)
    node, lose = _require_node(mirror, params.node), params.lose_writes_of
    if rejection := mirror.replicas.rejection(verb, node, lose=lose):
        return rejection
    arguments: dict[str, str] = {"mkfs": params.mkfs} if params.mkfs else {}
    arguments |= {"overwrite": "yes"} if params.overwrite else {}
    arguments |= {"lose_writes_of": ",".join(lose)} if lose else {}
    return mirror.kit_command(node, verb, **arguments)


def _unconvert(mirror: _Mirror, verb: str, body: bytes) -> CommandOrRejection:
    params = decode(body, _Unconvert, 'send {"node": "NAME", "dry_run": false}')
    node, name = _require_node(mirror, params.node), mirror.hierarchy.name
    if mirror.hierarchy.owner is not None:
        return (
            f"{name} is in service on {mirror.hierarchy.owner}. Stop it first: kage stop {name} --hierarchy"
        )
    lose = params.lose_writes_of
    arguments = {"dry_run": "yes"} if params.dry_run else {}
    arguments |= {"lose_writes_of": ",".join(lose)} if lose else {}
    return mirror.replicas.rejection(verb, node, lose=lose) or mirror.kit_command(node, verb, **arguments)


def _begin(mirror: _Mirror, verb: str, body: bytes) -> CommandOrRejection:
    return mirror.trust_command(verb, decode(body, _Begin, 'send {"node": "NAME"}'))


def _force(mirror: _Mirror, verb: str, body: bytes) -> CommandOrRejection:
    return mirror.trust_command(
        verb, decode(body, _Force, 'send {"node": "NAME", "lose_writes_of": ["NAME"]}')
    )


BODIES: dict[str, type[msgspec.Struct]] = {
    **dict.fromkeys(("pause", "resume", "resync", "full-resync"), _OneNode),
    **dict.fromkeys(("verify", "grow", "encrypt", "advance-generation"), _Nothing),
    "rebuild-bitmap": _RebuildBitmap,
    "throttle": _Throttle,
    "wipe": _Wipe,
    "create": _Create,
    "convert": _Convert,
    "unconvert": _Unconvert,
    "begin": _Begin,
    "force": _Force,
}
REVERSIBLE_SUBCOMMANDS = (
    "pause",
    "resume",
)  # Subcommands that a console user with the operator role may run.
DESTRUCTIVE_SUBCOMMANDS = (
    "create",
    "begin",
    "force",
    "wipe",
)  # Subcommands that can destroy data. In the console, they need an administrator.
_COMMAND_BUILDERS: dict[str, Callable[[_Mirror, str, bytes], CommandOrRejection]] = {
    "pause": _target_command,
    "resume": _target_command,
    "resync": _target_command,
    "full-resync": _target_command,
    "verify": _mirror_command,
    "grow": _mirror_command,
    "advance-generation": _mirror_command,
    "rebuild-bitmap": _rebuild_bitmap,
    "throttle": _throttle,
    "create": _create,
    "unconvert": _unconvert,
    "begin": _begin,  # Makes the node's replica the first in-sync replica, and brings it in service.
    "force": _force,
}


def _require_node(mirror: _Mirror, name: str) -> str:
    nodes = mirror.hierarchy.nodes
    if name in nodes:
        return name
    raise HttpError(
        400,
        f'{mirror.tag} has no replica on a node named "{name}"',
        f"its replicas are on {' and '.join(nodes)}",
    )
