"""The `kage mirror` subcommands that can destroy data: `create`, `wipe` and `force`.

Invariants:
- Data is discarded only after the operator has confirmed whose data it is, either by typing at a prompt or
  with a command-line option.
"""

from __future__ import annotations

import shlex
import sys
from argparse import Namespace
from collections.abc import Iterator

from agent.api.analysis.goals import in_service_on
from agent.api.analysis.replicas import describe_data_age, mismatched_filesystem, replica_set
from agent.api.client import AgentClient
from agent.api.reports import AnswerReport, MoveReport
from agent.api.reports.mirrors import JobDetails, MirrorReport
from agent.cli import exits
from agent.cli.operate.mirror import print_mirror_response
from agent.cli.operate.mirror_jobs import await_job
from agent.cli.operate.mirror_new_disks import NEW_VOLUME_NOTE, erase_unrecognised, unrecognised_disks
from agent.cli.operate.service import await_result
from agent.cli.ui.terminal import confirm_by_typing, print_error, print_json, print_line
from agent.core.enums import Holds


def create(options: Namespace) -> int:
    """Run `kage mirror create`: create a mirror's first replica and bring the hierarchy in service on it.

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
        body = {"node": options.node, "mkfs": options.mkfs, "overwrite": options.overwrite}
        body |= {"lose_writes_of": lose_writes_of} if lose_writes_of else {}
        response = client.ask_mirror(options.tag, "create", body)
        if not response.accepted:
            return print_mirror_response(options, response)
        _print_unless_json(options, response.text)
    result = await_job(client, options, node=options.node, verb="create", is_optional=True)
    if result.timed_out:
        return _report_timeout(options)
    if not result.reached:
        return print_mirror_response(options, AnswerReport(accepted=False, text=result.text))
    options.timeout = max(0, options.timeout - round(result.took_s * 1_000))
    return activate_first_replica(client, options, lose_writes_of)


def prepare_disks(client: AgentClient, options: Namespace, mirror: MirrorReport, *, keep_own: bool) -> int:
    """Offer to erase disks with unrecognised content before a mirror's first replica is created.

    Nothing is offered if the creation would be refused anyway. With `keep_own`, the disk of the node that
    gets the first replica is not offered. Return 0 to continue, or the exit code to stop with.
    """
    named, node = parse_node_list(options.erase_unrecognised), options.node
    for name in named:
        if code := _check_node(mirror, name):
            return code
    if node not in mirror.nodes or replica_set(mirror).rejection(
        "create", node, lose=parse_node_list(options.lose_writes_of)
    ):
        return exits.OK
    disks = unrecognised_disks(mirror)
    if keep_own:
        disks.pop(node, None)
    return erase_unrecognised(client, options, disks, None if options.erase_unrecognised is None else named)


def activate_first_replica(client: AgentClient, options: Namespace, lose_writes_of: list[str]) -> int:
    """Bring the hierarchy in service on a newly created replica, and return the exit code.

    The replica may have been created long ago, and other replicas may have received writes since then. It
    therefore replaces the in-sync replicas only if all of them are unusable and named in `lose_writes_of`.
    """
    node, mirror = options.node, client.mirror(options.tag)
    if node in mirror.in_sync:
        options.name = options.tag
        return await_result(
            client, options, client.bring_in_service(mirror.hierarchy, node), in_service_on(node)
        )
    for sibling in _hierarchy_mirrors(client, mirror):
        replicas = replica_set(sibling)
        if any(replica.is_current or replica.node not in lose_writes_of for replica in replicas.in_sync):
            reason = f"{sibling.tag}: {replicas.rejection('create', node, lose=lose_writes_of)}"
            return print_mirror_response(options, AnswerReport(accepted=False, text=reason))
    if mirror.in_sync:
        body = {"node": node, "lose_writes_of": list(dict.fromkeys([*mirror.in_sync, *lose_writes_of]))}
        return _activate_replica(client, options, "force", body)
    body = {"node": node} | ({"lose_writes_of": lose_writes_of} if lose_writes_of else {})
    return _activate_replica(client, options, "begin", body)


def _hierarchy_mirrors(client: AgentClient, mirror: MirrorReport) -> list[MirrorReport]:
    """Return all mirrors of the same hierarchy. A node's replicas of them are in sync or stale as a group."""
    return [other for other in client.mirrors() if other.hierarchy == mirror.hierarchy]


def wipe(options: Namespace) -> int:
    """Run `kage mirror wipe`: after confirmation, erase a node's replica so that it can be resynced."""
    client, node = AgentClient(options.socket), options.node
    mirror = client.mirror(options.tag)
    if code := _check_node(mirror, node):  # Reject an unknown node before prompting for confirmation.
        return code
    replicas = replica_set(mirror)
    if reason := replicas.rejection("wipe", node):
        return print_mirror_response(options, AnswerReport(accepted=False, text=reason))
    warning = f"All data in the replica of {options.tag} on {node} will be deleted."
    details = mirror.nodes[node].details
    if disk := unrecognised_disks(mirror).get(node):
        warning = f"{disk} on {node} has unrecognised content and will be erased.\n  {NEW_VOLUME_NOTE}"
    elif replicas.replica_on(node).holds is Holds.FOREIGN and details is not None and details.disk.why:
        warning += f"\n  {details.disk.why}"
    if replicas.replica_on(node).is_current:
        others = " or ".join(replicas.filesystem_on)
        warning += (
            "\n  This replica is in sync. Before erasing it, check that "
            f"the filesystem on {others} has your files."
        )
    if replicas.replica_on(node).holds is Holds.UNKNOWN and not any(
        replica.is_current for replica in replicas.replicas
    ):
        warning += "\n  The content of this replica is unknown; it may be the last complete replica."
    given = None if options.lose_copy_of is None else [options.lose_copy_of]
    if code := _confirm_data_loss(warning, expected=node, nodes=[node], given=given, option="--lose-copy-of"):
        return code
    return print_mirror_response(options, client.ask_mirror(options.tag, "wipe", {"node": node}))


def force(options: Namespace) -> int:
    """Run `kage mirror force`: after confirmation, start the hierarchy on a stale replica.

    Writes that the replica is missing are lost permanently.
    """
    client, node = AgentClient(options.socket), options.node
    mirror = client.mirror(options.tag)
    if code := _check_node(mirror, node):
        return code
    replicas = replica_set(mirror)
    if not mirror.in_sync and replicas.replica_on(node).holds is not Holds.WHOLE:
        print_error(
            f"{mirror.tag} has no in-sync replica yet",
            f"create the first replica: kage mirror create {mirror.tag} {node}",
        )
        return exits.REFUSED
    if (replica := replicas.replica_on(node)).is_current or (replica.in_sync and not replica.reachable):
        print_error(
            f"the replica on {node} is in sync, so `kage mirror force` is not needed to bring it in service",
            f"kage start {mirror.hierarchy} --node {node}",
        )
        return exits.REFUSED
    # Check as if the data loss had been accepted; the confirmation is requested below.
    if reason := replicas.rejection("force", node, lose=[*mirror.nodes, *mirror.in_sync]):
        return print_mirror_response(options, AnswerReport(accepted=False, text=reason))
    given = None if options.lose_writes_of is None else parse_node_list(options.lose_writes_of)
    others = [replica_set(other) for other in _hierarchy_mirrors(client, mirror) if other.tag != mirror.tag]
    rollbacks = (
        f"  The mirror {other.tag} will also be rolled back to its state "
        f"{describe_data_age(other.replica_on(node))}."
        for other in others
    )
    warning = "\n".join([*_data_loss_warning(mirror, node), *rollbacks])
    at_stake = {
        *mirror.in_sync,
        *(name for group in (replicas, *others) for name in group.nodes_at_risk(node)),
    }
    losers = [name for name in (*mirror.nodes, *replicas.removed_in_sync) if name in at_stake]
    if given and node in losers and node not in given:  # The in-sync set may still list a restored disk.
        given.append(node)
    if code := _confirm_data_loss(
        warning, expected=mirror.hierarchy, nodes=losers, given=given, option="--lose-writes-of"
    ):
        return code
    return _activate_replica(client, options, "force", {"node": node, "lose_writes_of": losers})


def parse_node_list(nodes: str | None) -> list[str]:
    return [node for node in (nodes or "").split(",") if node]


def _check_node(mirror: MirrorReport, node: str) -> int:
    """Return 0 if `node` is one of the mirror's nodes. Otherwise print an error and return the exit code."""
    if node in mirror.nodes:
        return exits.OK
    print_error(
        f'{mirror.tag} has no replica on node "{node}"',
        f"the mirror's nodes are {' and '.join(mirror.nodes)}",
    )
    return exits.REFUSED


def _data_loss_warning(mirror: MirrorReport, node: str) -> Iterator[str]:
    """Yield the lines of the warning that describes what forcing the replica on `node` would lose."""
    replicas = replica_set(mirror)
    replica, newer = replicas.replica_on(node), " and ".join(replicas.nodes_at_risk(node))
    yield (
        f"{mirror.hierarchy} will run on the replica on {node}. Writes that this replica is missing will be "
        "lost permanently:"
    )
    if replica.holds is Holds.WHOLE:
        yield f"  The mirror's data will be rolled back to its state {describe_data_age(replica)}."
    else:
        yield f"  It is unknown whether the replica on {node} is complete, and how old it is."
    if newer:
        yield (
            f"  {newer} may have acknowledged writes that {node} is "
            "missing. Those writes will be overwritten."
        )
    for other in replicas.replicas:
        if other.is_current:
            command = f"kage start {mirror.hierarchy} --node {other.node}"
            yield f"  {other.node} is reachable and in sync. To avoid any data loss, run instead: {command}"
    details = mirror.nodes[node].details if node in mirror.nodes else None
    if details is not None and details.disk.why:
        yield f"  Disk on {node}: {details.disk.why}"


def _confirm_data_loss(
    warning: str, *, expected: str, nodes: list[str], given: list[str] | None, option: str
) -> int:
    """Require the operator to confirm the loss of the data on `nodes`.

    `given` holds the nodes that were passed to the command-line option `option`, and must match `nodes`
    exactly. If `given` is None, `warning` is shown and the operator must type `expected` on a terminal.
    Return 0 if confirmed, or the exit code to stop with.
    """
    # If no replica is in sync, the list of nodes is empty and is quoted as ''.
    required = f"{option} {shlex.quote(','.join(nodes))}"
    if given is not None:
        if sorted(given) == sorted(nodes):
            return exits.OK
        print_error(
            f"{option} {','.join(given)} does not match the nodes whose data will be lost", f"use {required}"
        )
        return exits.USAGE
    if not sys.stdin.isatty():
        print_error(
            f"{warning}\nConfirmation is required, but standard input is not a terminal.",
            f"to accept the data loss, add {required}",
        )
        return exits.USAGE
    if confirm_by_typing(expected, warning):
        return exits.OK
    print_error("not confirmed; nothing was changed", f"to continue, type {expected}, or add {required}")
    return exits.REFUSED


def _activate_replica(client: AgentClient, options: Namespace, verb: str, body: dict[str, object]) -> int:
    """Send the command that makes a replica authoritative, then wait until the hierarchy runs on its node."""
    response = client.ask_mirror(options.tag, verb, body)
    options.name = options.tag
    return await_result(client, options, response, in_service_on(options.node))


def _creation_job(mirror: MirrorReport, node: str) -> JobDetails | None:
    replica = mirror.nodes.get(node)
    job = replica.details.job if replica is not None and replica.details is not None else None
    return job if job is not None and job.verb == "create" else None


def _report_timeout(options: Namespace) -> int:
    text, hint = (
        f"timed out; the replica on {options.node} is still being created",
        "run the same command again later to finish creating the mirror",
    )
    if options.json:
        print_json(MoveReport(accepted=True, reached=False, text=text, took_ms=options.timeout))
    else:
        print_error(text, hint)
    return exits.TIMED_OUT


def _print_unless_json(options: Namespace, text: str) -> None:
    if not options.json:
        print_line(text)
