"""What `kage mirror create` does, asked of the API: the command itself takes a while in a guest."""

from __future__ import annotations

from collections.abc import Callable

from agent.api.client import AgentClient
from tests.machines.machine import TimedOut

Wait = Callable[[Callable[[], object], str], None]  # until it holds; and what is waited for


def create(api: AgentClient, tag: str, node: str, mkfs: str, wait: Wait) -> None:
    """Make the first copy there with a filesystem, and have it counted; `api` is that of its agent."""
    create_disk(api, tag, node, mkfs, wait)
    begin(api, tag, node, wait)


def create_disk(api: AgentClient, tag: str, node: str, mkfs: str, wait: Wait) -> None:
    """Create the array and its filesystem on the node's disk; the array is stopped afterwards."""

    def made() -> bool:
        details = api.mirror(tag).nodes[node].details
        job = details.job if details is not None else None
        if job is not None and job.state == "failed":
            raise TimedOut(f"{tag} can't be created on {node}: {job.text}")
        return job is not None and job.state == "done"

    wait(lambda: api.ask_mirror(tag, "create", {"node": node, "mkfs": mkfs}).accepted, "it may be created")
    wait(made, "the filesystem is made")


def begin(api: AgentClient, tag: str, node: str, wait: Wait) -> None:
    """Declare the node's disk the first copy, which brings the hierarchy in service there."""
    # Refused as long as it finds out what runs there.
    wait(lambda: api.ask_mirror(tag, "begin", {"node": node}).accepted, "it may begin")
