"""Test that the limits in docs/limits.md match the constants in the code."""

from __future__ import annotations

import re

from agent.api.analysis import event_filter
from agent.api.transport import responses
from agent.config import load
from agent.process import output
from agent.reconfig import apply
from agent.reconfig import history as versions
from agent.services import drill_store
from agent.storage import notice_log
from tests.docs.site import ROOT

LIMITS = {
    "nodes that vote": [load.MOST_VOTING],
    "hierarchies; pools": [load.MOST_HIERARCHIES],
    "resources of all hierarchies; of all pools": [load.MOST_RESOURCES],
    "`cluster.toml`": [load.MAX_BYTES],
    "a file for `kage config apply`": [apply.MOST_TEXT],
    "a request to the API": [responses.LARGEST_BODY_BYTES, responses.LARGEST_TEXT_BYTES],
    "events in one answer of the API": [event_filter.LARGEST_LIMIT],
    "earlier configurations": [versions.MOST, versions.MOST_BYTES],
    "events on a node": [notice_log.KEPT],
    "reports of drills on a node": [drill_store.MOST],
    "what a script prints into the log": [output.LINES_PER_S, output.LINE_BYTES],
}


def figures(text: str) -> list[int]:
    found = re.findall(r"(\d[\d,]*)( MiB)?", text)
    return [int(digits.replace(",", "")) << (20 if mib else 0) for digits, mib in found]


def test_documented_limits_match_constants_in_code() -> None:
    rows = re.findall(r"^\| (.+?) \| (\d.*?) \|", (ROOT / "docs/limits.md").read_text(), re.MULTILINE)
    assert {what: figures(most) for what, most in rows} == LIMITS
