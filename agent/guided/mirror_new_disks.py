"""Asks for a single confirmation to erase all disks of a new mirror that have unrecognised content.

A new encrypted EBS volume reads as random bytes, which cannot be distinguished from raw or encrypted data.

Invariants:
- A disk is erased only if the operator saw it in the prompt or named its node in `--erase-unrecognised`.
- The confirmation never covers a disk with a known signature, because the node checks again before erasing.
"""

import sys
from collections.abc import Collection, Mapping

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport
from agent.api.reports.mirrors import MirrorReport
from agent.guided.mirror_jobs import ReplicaOptions, await_job, print_mirror_response
from agent.terminal import exits
from agent.terminal.output import confirm_by_typing, print_error, print_line

NEW_VOLUME_NOTE = (
    "Unrecognised content is normal on a new encrypted volume, but may also be raw or encrypted data."
)
_CONFIRMATION = "erase"


def unrecognised_disks(mirror: MirrorReport) -> dict[str, str]:
    """Return the path of each disk with unrecognised content, by node."""
    return {
        node: replica.details.disk.path
        for node, replica in mirror.nodes.items()
        if replica.details is not None and replica.details.disk.state == "unrecognised"
    }


def erase_unrecognised(
    client: AgentClient, options: ReplicaOptions, disks: Mapping[str, str], named: Collection[str] | None
) -> int:
    """Erase those of `disks` that the operator confirms. Return 0 to continue, or the exit code to stop with.

    `named` holds the nodes given to `--erase-unrecognised`. If it is None and stdin is a terminal, the
    operator is prompted. An unconfirmed disk on another node does not stop the command, because the mirror
    can start without that replica.
    """
    if disks and named is None and sys.stdin.isatty():
        if not confirm_by_typing(_CONFIRMATION, _warning(disks)):
            option = f"--erase-unrecognised {','.join(disks)}"
            print_error(
                "not confirmed; nothing was changed", f"to continue, type {_CONFIRMATION}, or add {option}"
            )
            return exits.REFUSED
        named = disks
    confirmed = [node for node in disks if node in (named or ())]
    if options.node in disks and options.node not in confirmed:
        hint = f"If the data on these disks is not needed, add --erase-unrecognised {','.join(disks)}"
        refusal = AnswerReport(accepted=False, text=f"{_warning(disks)}\n{hint}")
        return print_mirror_response(options.tag, refusal, json=options.json)
    for node, path in disks.items():
        if node not in confirmed:
            print_error(
                f"{path} on {node} has unrecognised content, so it is not "
                f"used as a replica. {NEW_VOLUME_NOTE}",
                f"if the data on that disk is not needed, run: kage mirror wipe {options.tag} {node}",
            )
        elif failure := _erase(client, options, node):
            return print_mirror_response(
                options.tag,
                AnswerReport(accepted=False, text=f"{path} on {node}: {failure}"),
                json=options.json,
            )
        elif not options.json:
            print_line(f"Erased {path} on {node}.")
    return exits.OK


def _warning(disks: Mapping[str, str]) -> str:
    lines = (f"  {node}: {path}" for node, path in disks.items())
    return "\n".join(["these disks have unrecognised content and must be erased:", *lines, NEW_VOLUME_NOTE])


def _erase(client: AgentClient, options: ReplicaOptions, node: str) -> str:
    """Erase one disk and wait for the result. Return the reason for a failure, or ""."""
    response = client.ask_mirror(options.tag, "wipe", {"node": node, "only_unrecognised": True})
    if not response.accepted:
        return response.text
    result = await_job(client, options, node=node, verb="wipe")
    if result.timed_out:
        return "timed out waiting for the disk to be erased; run the command again"
    return "" if result.reached else result.text
