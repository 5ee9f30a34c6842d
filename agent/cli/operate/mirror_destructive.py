"""The `kage mirror` subcommands that can destroy data: `create`, `wipe` and `force`.

Invariants:
- Data is discarded only after the operator has confirmed whose data it is, either by typing at a prompt or
  with a command-line option.
"""

import shlex
import sys
from argparse import Namespace
from collections.abc import Iterator

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport
from agent.api.reports.mirrors import MirrorReport
from agent.cli.common.arguments import read_options
from agent.core.enums import Holds
from agent.guided.mirror_creation import (
    CreationOptions,
    activate_replica,
    check_node,
    create_mirror,
    hierarchy_mirrors,
    parse_node_list,
)
from agent.guided.mirror_jobs import ReplicaOptions, print_mirror_response
from agent.guided.mirror_new_disks import NEW_VOLUME_NOTE, unrecognised_disks
from agent.health.replicas import describe_data_age, replica_set
from agent.terminal import exits
from agent.terminal.output import confirm_by_typing, print_error


def create(options: Namespace) -> int:
    """Run `kage mirror create`: create a mirror's first replica and bring the hierarchy in service on it."""
    return create_mirror(read_options(CreationOptions, options))


def wipe(options: Namespace) -> int:
    """Run `kage mirror wipe`: after confirmation, erase a node's replica so that it can be resynced."""
    client, node = AgentClient(options.socket), options.node
    mirror = client.mirror(options.tag)
    if code := check_node(mirror, node):  # Reject an unknown node before prompting for confirmation.
        return code
    replicas = replica_set(mirror)
    if reason := replicas.rejection("wipe", node):
        return print_mirror_response(
            options.tag, AnswerReport(accepted=False, text=reason), json=options.json
        )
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
    return print_mirror_response(
        options.tag, client.ask_mirror(options.tag, "wipe", {"node": node}), json=options.json
    )


def force(options: Namespace) -> int:
    """Run `kage mirror force`: after confirmation, start the hierarchy on a stale replica.

    Writes that the replica is missing are lost permanently.
    """
    client, node = AgentClient(options.socket), options.node
    mirror = client.mirror(options.tag)
    if code := check_node(mirror, node):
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
        return print_mirror_response(
            options.tag, AnswerReport(accepted=False, text=reason), json=options.json
        )
    given = None if options.lose_writes_of is None else parse_node_list(options.lose_writes_of)
    others = [replica_set(other) for other in hierarchy_mirrors(client, mirror) if other.tag != mirror.tag]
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
    body = {"node": node, "lose_writes_of": losers}
    return activate_replica(client, read_options(ReplicaOptions, options), "force", body)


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
