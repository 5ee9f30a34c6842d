"""The English texts of the phrases that say why a node cannot take over a hierarchy.

The core needs these texts for responses and for older peers, but cannot read the message catalogue. A test
keeps the two equal.
"""

from agent.core.messages import MAX_REASON_LENGTH, shorten_reason
from agent.core.text.phrases import Phrase, map_values

_MIN_QUOTATION_LENGTH = 40
TEXTS = {
    "unfit-unlisted": "the node is not in the hierarchy's list of nodes",
    "unfit-probing": "the node's agent is still checking which resources are running",
    "unfit-stuck": "a resource cannot be removed on the node",
    "unfit-maintenance": (
        "the node is in maintenance. To end the maintenance, run: kage maintenance off {node}"
    ),
    "unfit-superseded": (
        "the node missed a configuration change. Install and reload the current file, or to start the old "
        "resources, run on {node}: kage start {name} --use-local-config"
    ),
    "unfit-failed": "{tag} failed on {node}: {why}",
    "unfit-replica-blank": "the node's replica of {tag} is blank",
    "unfit-replica-foreign": "the node's replica of {tag} does not exist (the disk holds other data)",
    "unfit-replica-restored": (
        "the node's replica of {tag} was restored from a copy, and may lack writes. For the next step, run: "
        "kage mirror status"
    ),
    "unfit-replica-stale": "the node's replica is stale: {nodes} may have newer writes",
    "unfit-no-replica": "no replica of {tags} is in sync yet",
    "unfit-removed": "the node was removed from the cluster",
    "unfit-stopping": "the node's agent is stopping",
    "unfit-departing": (
        "the host is shutting down or has left (`kage leave`). If it stays up, run on that host: systemctl "
        "restart kagemusha"
    ),
    "unfit-clone": (
        "the host has none of the node's comm path addresses. Check whether it is a clone of the node"
    ),
    "unfit-first-start": "the node has no stored state yet, and is waiting for {nodes} to join",
    "unfit-store": "the node cannot write its state to disk: {why}",
    "unfit-rejoining": "the node's stored state is new or was lost, so it must first hear from {voters}",
    "unfit-arbiter": "the arbiter",
    "unfit-replacement": (
        "the node replaces an old host, and must wait until the votes that the old host cast have expired"
    ),
    "unfit-self-fenced": (
        "the node self-fenced because {tag} could not be removed. Fix the cause, then run: kage recover {tag}"
    ),
    "unfit-new": "{name} is new, and {peer} may run it under another name. Start {peer}",
    "unfit-renamed": (
        "the hierarchy is named {name} in the configuration of {peer}. Install the same configuration file "
        "on both nodes, then run on both: kage config reload"
    ),
    "unfit-diverged": (
        "the resources of {name} are configured differently on {peer} (see `kage config diff {peer}`)"
    ),
    "unfit-force-quorum": "{why}. If the unreachable voters are permanently lost, run: {command}",
    "unfit-voter-off": (
        "{why}. If {peer} is permanently off, run on {node}: kage start {name} --owner-is-off {peer}"
    ),
    "unfit-owner-off": (
        "{why}. If {peer} is powered off, run on {node}: kage start {name} --owner-is-off {peer}"
    ),
    "unfit-peer-off": (
        "{why}, or if it is powered off, run on {node}: kage start {name} --owner-is-off {peer}"
    ),
    "unfit-check-pending": "{tag}: the health check has no result yet",
    "unfit-check-negative": "{tag}: {why}",
    "unfit-check-error": "{tag}: {why}",
    "unfit-never-heard": "no heartbeat has been received from the node",
    "unfit-lost": "the node is lost (its heartbeats stopped)",
    "unfit-left": "the node's agent was stopped",
    "unfit-unreported": "the node has not reported its state yet",
}


def describe(reason: Phrase | None) -> str:
    """Return the English text of a reason, or "" if there is none."""
    return "" if reason is None else _render(reason)


def describe_briefly(reason: Phrase | None) -> str:
    """Return the English text of a reason for a report. A quotation is cut before the command after it."""
    text = describe(reason)
    if len(text) > MAX_REASON_LENGTH and reason is not None and (why := _render(reason.get("why", ""))):
        room = max(MAX_REASON_LENGTH - (len(text) - len(why)), _MIN_QUOTATION_LENGTH)
        text = _render({**reason, "why": shorten_reason(why, room)})
    return shorten_reason(text)


def shorten_values(reason: Phrase) -> Phrase:
    """Return a reason whose values are short enough for a report."""
    return Phrase(map_values(reason, shorten_reason))


def _render(value: object) -> str:
    if isinstance(value, dict):
        return TEXTS[value["id"]].format_map({name: _render(item) for name, item in value.items()})
    return ", ".join([_render(item) for item in value]) if isinstance(value, list) else str(value)
