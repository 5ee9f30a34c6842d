"""The page on limits says those of the code."""

from __future__ import annotations

import re

from agent.api import answers, history
from agent.config import load
from agent.runtime import applying, drillbook, noticelog, output, versions
from tests.docs.site import ROOT

LIMITS = {
    "nodes that vote": [load.MOST_VOTING],
    "hierarchies; pools": [load.MOST_HIERARCHIES],
    "resources of all hierarchies; of all pools": [load.MOST_RESOURCES],
    "`cluster.toml`": [load.MAX_BYTES],
    "a file for `kage config apply`": [applying.MOST_TEXT],
    "a request to the API": [answers.LARGEST_BODY_BYTES, answers.LARGEST_TEXT_BYTES],
    "events in one answer of the API": [history.LARGEST_LIMIT],
    "earlier configurations": [versions.MOST, versions.MOST_BYTES],
    "events on a node": [noticelog.KEPT],
    "reports of drills on a node": [drillbook.MOST],
    "what a script prints into the log": [output.LINES_PER_S, output.LINE_BYTES],
}


def figures(text: str) -> list[int]:
    found = re.findall(r"(\d[\d,]*)( MiB)?", text)
    return [int(digits.replace(",", "")) << (20 if mib else 0) for digits, mib in found]


def test_each_figure_is_the_codes() -> None:
    rows = re.findall(r"^\| (.+?) \| (\d.*?) \|", (ROOT / "docs/limits.md").read_text(), re.MULTILINE)
    assert {what: figures(most) for what, most in rows} == LIMITS
