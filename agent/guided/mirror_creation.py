"""Creates the first replica of a mirror, and brings the hierarchy in service on it.

Invariants:
- Data is discarded only after the operator has confirmed whose data it is, either by typing at a prompt or
  with an option.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport, MoveReport
from agent.api.reports.mirrors import JobDetails, MirrorReport
from agent.guided.mirror_jobs import ReplicaOptions, await_job, print_mirror_response
from agent.guided.mirror_new_disks import erase_unrecognised, unrecognised_disks
from agent.health.goals import in_service_on
from agent.health.replicas import mismatched_filesystem, replica_set
from agent.terminal import exits
from agent.terminal.output import print_error, print_json, print_line
from agent.terminal.waiting.goal_steps import Step, run_steps


@dataclass(frozen=True, kw_only=True)
class FirstReplicaOptions(ReplicaOptions):
    """The options that the creation and the conversion of a first replica share."""

    socket: Path
    timeout: int
    # The nodes, separated by commas, whose disks may be erased if their content is unrecognised. With None,
    # the operator is asked on a terminal.
    erase_unrecognised: str | None = None
    lose_writes_of: str | None = None  # The nodes, separated by commas, whose replicas may be replaced.


@dataclass(frozen=True, kw_only=True)
class CreationOptions(FirstReplicaOptions):
    """The options for the creation of a mirror."""

    mkfs: str | None = None  # The type of the filesystem to create on the mirror.
    overwrite: bool = False  # Overwrite existing data on the disk of `node`.


def create_mirror(options: CreationOptions) -> int:
    """Create a mirror's first replica and bring the hierarchy in service on it.

    If the command is repeated, it resumes where it stopped.
    """
    client, lose_writes_of = AgentClient(options.socket), parse_node_list(options.lose_writes_of)
    mirror = client.mirror(options.tag)
    if options.mkfs and (mismatch := mismatched_filesystem(client.config().text, mirror, options.mkfs)):
        filesystem, kind = mismatch
        print_error(
            f'{filesystem} has type = "{kind}" and cannot mount {options.mkfs}; nothing was changed',
            f"use --mkfs {kind}, or first change the type of the filesystem resource in the configuration",
        )
        return exits.REFUSED
    job = _creation_job(mirror, options.node)
    recreate = options.overwrite or (
        options.node in mirror.nodes and replica_set(mirror).replica_on(options.node).is_invalid
    )
    if job is None or job.state == "failed" or (job.state == "done" and recreate):
        if code := prepare_disks(client, options, mirror, keep_own=options.overwrite):
            return code
        body: dict[str, object] = {"node": options.node, "mkfs": options.mkfs, "overwrite": options.overwrite}
        body |= {"lose_writes_of": lose_writes_of} if lose_writes_of else {}
        response = client.ask_mirror(options.tag, "create", body)
        if not response.accepted:
            return print_mirror_response(options.tag, response, json=options.json)
        _print_unless_json(options, response.text)
    result = await_job(client, options, node=options.node, verb="create", is_optional=True)
    if result.timed_out:
        return _report_timeout(options)
    if not result.reached:
        return print_mirror_response(
            options.tag, AnswerReport(accepted=False, text=result.text), json=options.json
        )
    remaining_ms = max(0, options.timeout - round(result.took_s * 1_000))
    return activate_first_replica(client, replace(options, timeout=remaining_ms), lose_writes_of)


def prepare_disks(
    client: AgentClient, options: FirstReplicaOptions, mirror: MirrorReport, *, keep_own: bool
) -> int:
    """Offer to erase disks with unrecognised content before a mirror's first replica is created.

    Nothing is offered if the creation would be refused anyway. With `keep_own`, the disk of the node that
    gets the first replica is not offered. Return 0 to continue, or the exit code to stop with.
    """
    named, node = parse_node_list(options.erase_unrecognised), options.node
    for name in named:
        if code := check_node(mirror, name):
            return code
    if node not in mirror.nodes or replica_set(mirror).rejection(
        "create", node, lose=parse_node_list(options.lose_writes_of)
    ):
        return exits.OK
    disks = unrecognised_disks(mirror)
    if keep_own:
        disks.pop(node, None)
    return erase_unrecognised(client, options, disks, None if options.erase_unrecognised is None else named)


def activate_first_replica(client: AgentClient, options: ReplicaOptions, lose_writes_of: list[str]) -> int:
    """Bring the hierarchy in service on a newly created replica, and return the exit code.

    The replica may have been created long ago, and other replicas may have received writes since then. It
    therefore replaces the in-sync replicas only if all of them are unusable and named in `lose_writes_of`.
    """
    node, mirror = options.node, client.mirror(options.tag)
    if node in mirror.in_sync:
        return _await_service(client, options, client.bring_in_service(mirror.hierarchy, node))
    for sibling in hierarchy_mirrors(client, mirror):
        replicas = replica_set(sibling)
        if any(replica.is_current or replica.node not in lose_writes_of for replica in replicas.in_sync):
            reason = f"{sibling.tag}: {replicas.rejection('create', node, lose=lose_writes_of)}"
            return print_mirror_response(
                options.tag, AnswerReport(accepted=False, text=reason), json=options.json
            )
    if mirror.in_sync:
        body = {"node": node, "lose_writes_of": list(dict.fromkeys([*mirror.in_sync, *lose_writes_of]))}
        return activate_replica(client, options, "force", body)
    body = {"node": node} | ({"lose_writes_of": lose_writes_of} if lose_writes_of else {})
    return activate_replica(client, options, "begin", body)


def hierarchy_mirrors(client: AgentClient, mirror: MirrorReport) -> list[MirrorReport]:
    """Return all mirrors of the same hierarchy. A node's replicas of them are in sync or stale as a group."""
    return [other for other in client.mirrors() if other.hierarchy == mirror.hierarchy]


def parse_node_list(nodes: str | None) -> list[str]:
    return [node for node in (nodes or "").split(",") if node]


def check_node(mirror: MirrorReport, node: str) -> int:
    """Return 0 if `node` is one of the mirror's nodes. Otherwise print an error and return the exit code."""
    if node in mirror.nodes:
        return exits.OK
    print_error(
        f'{mirror.tag} has no replica on node "{node}"',
        f"the mirror's nodes are {' and '.join(mirror.nodes)}",
    )
    return exits.REFUSED


def activate_replica(
    client: AgentClient, options: ReplicaOptions, verb: str, body: Mapping[str, object]
) -> int:
    """Send the command that makes a replica authoritative, then wait until the hierarchy runs on its node."""
    return _await_service(client, options, client.ask_mirror(options.tag, verb, body))


def _await_service(client: AgentClient, options: ReplicaOptions, response: AnswerReport) -> int:
    return run_steps(client, options, [Step(options.tag, lambda: response, in_service_on(options.node))])


def _creation_job(mirror: MirrorReport, node: str) -> JobDetails | None:
    replica = mirror.nodes.get(node)
    job = replica.details.job if replica is not None and replica.details is not None else None
    return job if job is not None and job.verb == "create" else None


def _report_timeout(options: CreationOptions) -> int:
    text, hint = (
        f"timed out; the replica on {options.node} is still being created",
        "run the same command again later to finish creating the mirror",
    )
    if options.json:
        print_json(MoveReport(accepted=True, reached=False, text=text, took_ms=options.timeout))
    else:
        print_error(text, hint)
    return exits.TIMED_OUT


def _print_unless_json(options: ReplicaOptions, text: str) -> None:
    if not options.json:
        print_line(text)
