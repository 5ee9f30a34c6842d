"""`kage mirror convert` and `unconvert`: turn an existing filesystem into a mirror in place, and back.

Invariants:
- `convert` does not erase any other node's disk before a dry run has passed.
- A converted disk is brought in service only after its node has reported the conversion as done.
"""

from argparse import Namespace
from collections.abc import Mapping

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport
from agent.api.reports.mirrors import MirrorReport
from agent.cli.common.arguments import read_options
from agent.guided.mirror_creation import (
    FirstReplicaOptions,
    activate_first_replica,
    parse_node_list,
    prepare_disks,
)
from agent.guided.mirror_jobs import await_job, print_mirror_response
from agent.health.replicas import mismatched_filesystem
from agent.terminal import exits
from agent.terminal.output import print_error, print_json, print_line


def convert(arguments: Namespace) -> int:
    """Convert a node's filesystem into a mirror and bring the hierarchy in service on that node.

    The command is safe to repeat after an interruption.
    """
    options = read_options(FirstReplicaOptions, arguments)
    client, lose_writes_of = AgentClient(options.socket), parse_node_list(options.lose_writes_of)
    mirror = client.mirror(options.tag)
    _, mounted_type = mismatched_filesystem(client.config().text, mirror, "") or ("", None)
    body = {"node": options.node, "filesystem": mounted_type, "lose_writes_of": lose_writes_of}
    dry_run_result = _run_job(client, options, "convert", body, dry_run=True)
    if dry_run_result is None or not dry_run_result.accepted:
        return _report(options, dry_run_result)
    _warn_about_peers(options, mirror)
    if arguments.dry_run:
        return _report(options, dry_run_result)
    if code := prepare_disks(client, options, mirror, keep_own=True):
        return code
    result = _run_job(client, options, "convert", body, dry_run=False)
    if result is None or not result.accepted:
        return _report(options, result)
    if not options.json:
        print_line(result.text)
    return activate_first_replica(client, options, lose_writes_of)


def unconvert(arguments: Namespace) -> int:
    """Turn a node's converted mirror disk back into a plain filesystem."""
    options = read_options(FirstReplicaOptions, arguments)
    client = AgentClient(options.socket)
    body = {"node": options.node, "lose_writes_of": parse_node_list(options.lose_writes_of)}
    return _report(options, _run_job(client, options, "unconvert", body, dry_run=arguments.dry_run))


def _warn_about_peers(options: FirstReplicaOptions, mirror: MirrorReport) -> None:
    for node, replica in mirror.nodes.items():
        if node != options.node and replica.details is not None and replica.details.disk.state == "foreign":
            print_error(
                f"{replica.details.disk.path} on {node} contains other data, so it is not used as a replica",
                "if the existing data on that disk is not needed, run: "
                f"kage mirror wipe {options.tag} {node}",
            )


def _run_job(
    client: AgentClient, options: FirstReplicaOptions, verb: str, body: Mapping[str, object], *, dry_run: bool
) -> AnswerReport | None:
    """Start a conversion job in the mirror kit and wait for its result. Return None on timeout."""
    response = client.ask_mirror(options.tag, verb, {**body, "dry_run": dry_run})
    if not response.accepted:
        return response
    result = await_job(client, options, node=options.node, verb=f"{verb}-dry-run" if dry_run else verb)
    return None if result.timed_out else AnswerReport(accepted=result.reached, text=result.text)


def _report(options: FirstReplicaOptions, result: AnswerReport | None) -> int:
    """Print a job's result, or that it timed out, and return the exit code."""
    if result is not None:
        return print_mirror_response(options.tag, result, json=options.json)
    text = f"timed out waiting for {options.node} to report the result of the mirror conversion job"
    if options.json:
        print_json(AnswerReport(accepted=False, text=text))
    else:
        print_error(text, "run the same command again")
    return exits.TIMED_OUT
