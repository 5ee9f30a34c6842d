"""The steps of `kage mirror create` as direct API calls, because the command is slow to start in a guest."""

from collections.abc import Callable

from agent.api.client import AgentClient
from tests.machines.machine import WaitTimeoutError

# Waits for a condition; the string describes it in a timeout error.
Wait = Callable[[Callable[[], object], str], None]


def create(api: AgentClient, tag: str, node: str, mkfs: str, wait: Wait) -> None:
    """Create a mirror with a filesystem on `node`, and bring it in service. `api` is a client of that
    node.
    """
    create_disk(api, tag, node, mkfs, wait)
    activate_first_replica(api, tag, node, wait)


def create_disk(api: AgentClient, tag: str, node: str, mkfs: str, wait: Wait) -> None:
    """Create the array and its filesystem on the node's disk; the array is stopped afterwards."""

    def made() -> bool:
        details = api.mirror(tag).nodes[node].details
        job = details.job if details is not None else None
        if job is not None and job.state == "failed":
            raise WaitTimeoutError(f"cannot create mirror {tag} on {node}: {job.text}")
        return job is not None and job.state == "done"

    wait(lambda: api.ask_mirror(tag, "create", {"node": node, "mkfs": mkfs}).accepted, "create is accepted")
    wait(made, "the filesystem is created")


def activate_first_replica(api: AgentClient, tag: str, node: str, wait: Wait) -> None:
    """Declare the node's disk the first in-sync replica, which brings the hierarchy in service on that
    node.
    """
    # The agent rejects the request until it has probed which resources are running on the node.
    wait(lambda: api.ask_mirror(tag, "begin", {"node": node}).accepted, "begin is accepted")
