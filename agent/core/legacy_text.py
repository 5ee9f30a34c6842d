"""Recognition of the English sentences that earlier releases send to their peers or have stored.

Current agents attach a `Phrase` or a field to anything that a program must recognize, so their wording may
change. Call these functions only if that information is absent.

Invariants:
- No other module takes a decision from the wording of the product's own messages.
- The strings in this module are frozen: they are those of the releases, and do not follow the catalogue.
"""

from __future__ import annotations

from agent.core.enums import GROWTH_REASON

_WRONG_RESPONSES = ("the status is", "the body of the response does not contain the text")
# A fragment of each finding that has had a code since 0.5.0.
_FINDING_CODES = {
    " (add the line AUTO -all to ": "auto-assembly",
    " is not a directory (mkdir -p ": "missing-mount-point",
    " is not a directory on this node (": "missing-source",
    " contains files, which the mount ": "hidden-files",
    " (systemctl disable ": "starts-at-boot",
}


def is_growth_reason(why: str) -> bool:
    """Return whether `kage protect` has begun a maintenance mode in a cluster with an agent before 0.6.0."""
    return why == GROWTH_REASON


def identify_warning(text: str, reporter: str) -> tuple[str, str, str]:
    """Return the node, kind and subject of a status warning of 0.3.0 or earlier, as far as they matter."""
    if text.startswith("the arbiter is unavailable"):
        return reporter, "arbiter-trouble", "arbiter"
    place, is_stray, _ = text.partition(", which is a standby for ")
    for verb in (" is running on ", " passes on ") if is_stray else ():
        tag, _, node = place.removeprefix("The check of ").partition(verb)
        if node:
            return node, "stray-resource", tag
    return reporter, "other", ""


def tracked_check_reason(why_not: str, tag: str) -> str:
    """Return the result of the `track` resource `tag` if that makes a 0.3.0 node ineligible, or ""."""
    subject, _, reason = why_not.partition(": ")
    return reason if subject == tag else ""


def is_negative_check(reason: str, target: str, *, is_http: bool) -> bool:
    """Return whether 0.3.0 reports a failed health check of `target`. An HTTP server must have responded."""
    prefix = f"the health check of {target} failed: "
    return reason.startswith(tuple(prefix + text for text in _WRONG_RESPONSES) if is_http else prefix)


def failed_tag(why_not: str, tags: list[str]) -> str | None:
    """Return the resource whose failure a release up to 0.3.0 gives as the cause of ineligibility."""
    return next((tag for tag in tags if why_not.startswith(f"{tag} failed")), None)


def change_notes(text: str, nodes: list[str]) -> list[str]:
    """Return the lines of a pending configuration change of 0.3.0 that do not describe its progress."""
    prefixes = tuple(node + separator for node in nodes for separator in (", ", ": "))
    return [
        line for line in text.splitlines() if not line.startswith(prefixes) and "kage config wait" not in line
    ]


def pool_of_event(text: str) -> str:
    """Return the pool that a `pool-down` or `pool-up` event without a phrase is about."""
    return text.partition(" ")[0].rstrip(":")


def identify_finding(line: str) -> tuple[str, str]:
    """Return the tag and the code of a finding in a refusal of 0.4.0 or earlier, or "" for either."""
    tag, is_finding, text = line.partition(": ")
    if not is_finding or " " in tag:
        return "", ""
    text = text.partition(" (systemctl disable --now ")[0]  # This remedy is for another unit.
    return tag, next((code for fragment, code in _FINDING_CODES.items() if fragment in text), "")


def split_refusals(text: str, nodes: list[str]) -> list[tuple[str, str]]:
    """Return each node and line of the refusals in the text of a rejected change of 0.4.0 or earlier."""
    lines = (line.partition(": ") for line in text.splitlines())
    return [(node, line) for prefix, _, line in lines for node in prefix.split(", ") if node in nodes]
