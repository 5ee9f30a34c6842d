"""Test that the limits in docs/reference/limits.md match the constants in the code."""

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
    "nodes that vote": [load.MAX_VOTING_NODES],
    "hierarchies; pools": [load.MAX_HIERARCHIES],
    "resources of all hierarchies; of all pools": [load.MAX_RESOURCES],
    "`cluster.toml`": [load.MAX_BYTES],
    "a file for `kage config apply`": [apply.MAX_TEXT_LENGTH],
    "a request to the API": [responses.MAX_BODY_BYTES, responses.MAX_CONFIG_BODY_BYTES],
    "events in one answer of the API": [event_filter.MAX_LIMIT],
    "earlier configurations": [versions.MAX_VERSIONS, versions.MAX_TOTAL_BYTES],
    "events on a node": [notice_log.MAX_NOTICES],
    "reports of drills on a node": [drill_store.MAX_STORED],
    "what a script prints into the log": [output.LINES_PER_S, output.LINE_BYTES],
}


def parse_numbers(text: str) -> list[int]:
    found = re.findall(r"(\d[\d,]*)( MiB)?", text)
    return [int(digits.replace(",", "")) << (20 if mib else 0) for digits, mib in found]


def test_documented_limits_match_constants_in_code() -> None:
    rows = re.findall(r"^\| (.+?) \| (\d.*?) \|", (ROOT / "docs/reference/limits.md").read_text(), re.MULTILINE)
    assert {what: parse_numbers(most) for what, most in rows} == LIMITS
