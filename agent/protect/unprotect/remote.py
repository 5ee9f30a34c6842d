"""Has another node's agent run `kage unprotect` or `kage cluster destroy --this-node`."""

import secrets
from contextlib import suppress

import msgspec

from agent.api.client import AgentClient
from agent.api.requests.hosts import Delegate
from agent.decoding import decode_json
from agent.guided import host
from agent.guided.steps import StepError
from agent.health.goals import Observation
from agent.protect.unprotect.report import Report
from agent.terminal.waiting.polling import Waiter

POLL_INTERVAL_S = 1.0
TIMEOUT_S = 24 * 3_600.0  # The command may have to copy a large mirror.
_HINT = "the other node continues; run the same command again to get the result"


class PlannedStep(msgspec.Struct):
    """A step in the plan that the other node has printed."""

    summary: str
    done: bool
    detail: str


class Result(Report, kw_only=True):
    """The plan and the report that the other node has printed."""

    steps: list[PlannedStep] = []  # noqa: RUF012 (msgspec copies the default)


def new_attempt() -> str:
    """Return the id for a new run of a delegated command."""
    return secrets.token_hex(8)


def run(client: AgentClient, node: str, request: Delegate) -> Result:
    """Run a command on `node`, and wait for its result. Raise StepError if it ends without one."""
    waited, report = Waiter(timeout_s=TIMEOUT_S, interval_s=POLL_INTERVAL_S, interrupt_hint=_HINT).until(
        lambda: host.require_success(node, client.host(node, request)),
        lambda report: Observation(reached=report.exit_code is not None),
    )
    if not waited.reached:
        raise StepError(f"{node} has not finished", _HINT, waited.exit_code)
    lines = report.output.splitlines()
    with suppress(ValueError, msgspec.DecodeError):  # A command that fails prints no report.
        plan, result = (decode_json(line, type=Result) for line in lines if line.startswith("{"))
        result.steps = [step for step in plan.steps if not step.done]
        return result
    text, _, hint = "\n".join(line for line in lines if not line.startswith("{")).partition("\n  hint: ")
    raise StepError(f"{node}: {text.removeprefix('kage: ') or 'the command was interrupted'}", hint)
