"""Waits for a job of the mirror kit, such as the creation, conversion or erasure of a replica."""

from dataclasses import dataclass

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport
from agent.api.reports.mirrors import MirrorReport
from agent.health.goals import Observation
from agent.terminal.output import print_response
from agent.terminal.waiting.polling import Waiter, WaitOptions, WaitResult

POLL_INTERVAL_S = 0.3


@dataclass(frozen=True, kw_only=True)
class ReplicaOptions(WaitOptions):
    """The options of a command that acts on one replica of a mirror."""

    tag: str  # The mirror.
    node: str  # The node of the replica.


def await_job(
    client: AgentClient, options: ReplicaOptions, *, node: str, verb: str, is_optional: bool = False
) -> WaitResult:
    """Wait until the job `verb` of the mirror `options.tag` has ended on `node`.

    A node that has no such job has lost it in an agent restart, which is a failure unless `is_optional`.
    """

    def evaluate(mirror: MirrorReport) -> Observation:
        replica = mirror.nodes.get(node)
        if replica is None:
            return Observation(failed=True, text=f"{mirror.tag} no longer has a replica on {node}")
        if replica.details is None:  # The job may keep the node too busy to respond.
            return Observation(text=f"waiting for {node} to respond")
        job = replica.details.job
        if job is None or job.verb != verb:
            text = f"{node} has no record of the job; its agent may have restarted. Run the command again."
            return Observation(reached=is_optional, failed=not is_optional, text=text)
        if job.state == "running":
            percent = "" if job.percent is None else f", {job.percent:.0f} %"
            return Observation(text=f"the {verb} job is running on {node}{percent}")
        if job.state == "done":
            return Observation(reached=True, text=job.text)
        return Observation(failed=True, text=job.text or f"the {verb} job failed on {node}")

    waiter = Waiter.from_options(options, "run the same command again to resume", interval_s=POLL_INTERVAL_S)
    result, _ = waiter.until(lambda: client.mirror(options.tag), evaluate)
    return result


def print_mirror_response(tag: str, response: AnswerReport, *, json: bool) -> int:
    """Print the agent's response to a mirror command and return the exit code."""
    hint = f"`kage mirror status {tag}` shows the current state"
    return print_response(response, hint, json=json)
