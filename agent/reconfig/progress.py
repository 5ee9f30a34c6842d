"""The result of a configuration change for the operator, built from the responses of the nodes."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from msgspec.structs import astuple

from agent.api.reports.plans import TakenAddressView
from agent.config.model import Config
from agent.core.ids import NodeId
from agent.core.text.phrases import Text, message
from agent.i18n import in_english
from agent.reconfig.participant import ConfigResponse
from agent.reconfig.protocol import State, number_of
from agent.reconfig.reload import change_timeout_s
from agent.reconfig.rolling_restart import AGENT_RESTART_S, SETTLE_FACTOR
from agent.runtime.request_status import Status
from agent.runtime.result import Result, join_lines

_STATE_MESSAGES = {
    State.IDLE: message("apply-idle"),
    State.PREPARED: message("apply-prepared"),
    State.COMMITTING: message("apply-committing"),
    State.AWAITING_RESTART: message("restart-for-config"),
    State.ACTIVE: message("apply-active"),
    State.REJECTED: message("apply-idle"),
    State.CANCELLED: message("apply-idle"),
    State.UNKNOWN: message("apply-unknown"),
}


@dataclass(frozen=True)
class ChangeResult(Result):
    """The result of a cluster-wide change, with what a caller needs to follow it while it is pending."""

    change: str = ""  # the id of the change, or "" if it ended in the first phase
    states: Mapping[NodeId, State] = field(default_factory=dict)
    timeout_s: float = 0.0  # the longest time that the change can take without an operator's action
    notes: Text = ""  # the part of the message that still applies when the change has ended
    refusals: Mapping[NodeId, ConfigResponse] = field(default_factory=dict)  # those of the first phase
    taken_addresses: tuple[TakenAddressView, ...] = ()


def reasons_in(response: ConfigResponse) -> list[tuple[str, str, str]]:
    """Return the text, the resource tag and the finding's code of each reason that a refusal gives."""
    lines = response.words.splitlines()
    return [astuple(problem) for problem in response.problems] or [(line, "", "") for line in lines]


def summarize(
    status: Status,
    change: str,
    responses: Mapping[NodeId, ConfigResponse],
    config: Config,
    *,
    notes: Text,
    is_new: bool = True,
) -> ChangeResult:
    """Describe a change in or after its second phase. `is_new` is false if it creates no version."""
    states = {node: response.state for node, response in responses.items()}
    if State.CANCELLED in states.values():
        text: Text = message("apply-cancelled", number=number_of(change))
        return ChangeResult(status, text, change=change, states=states)
    if status is Status.REJECTED:
        failures = {node: response for node, response in responses.items() if states[node] is State.REJECTED}
        text = join_lines(format_responses(failures or responses), message("apply-unchanged"))
        return ChangeResult(status, text, change=change, states=states)
    text = join_lines(
        message("apply-version", number=number_of(change)) if is_new else "",
        format_responses(responses),
        notes,
        message("apply-pending", change=change) if status is Status.PENDING else "",
    )
    timeout_s = 0.0
    if status is Status.PENDING and State.COMMITTING in states.values():
        timeout_s = change_timeout_s(config) + _restart_timeout_s(config)
    elif status is Status.PENDING and State.REJECTED not in states.values():
        timeout_s = _restart_timeout_s(config)
    return ChangeResult(status, text, change=change, states=states, timeout_s=timeout_s, notes=notes)


def _restart_timeout_s(config: Config) -> float:
    """Return the longest time that a rolling restart of all agents takes if nothing blocks it."""
    settle_s = (SETTLE_FACTOR + 1) * config.cluster.heartbeat.dead_after_ms / 1_000
    return len(config.cluster.nodes) * (settle_s + AGENT_RESTART_S)


def format_responses(responses: Mapping[NodeId, ConfigResponse]) -> str:
    """Format the nodes' responses as "nodes: message" lines, grouping nodes that sent the same message."""
    nodes_by_message = defaultdict[str, list[str]](list)
    for node, response in responses.items():
        nodes_by_message[response.words or in_english(_STATE_MESSAGES[response.state])].append(node)
    return "\n".join(
        f"{', '.join(nodes)}: {line}"
        for text, nodes in nodes_by_message.items()
        for line in text.splitlines()
    )
