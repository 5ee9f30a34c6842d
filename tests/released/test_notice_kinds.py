"""Tests that a filter for a notice kind that the last release does not know counts as new syntax."""

from __future__ import annotations

import json
from pathlib import Path

from agent.config.additions import find_additions
from agent.core.effects import Kind


def test_exactly_the_unreleased_notice_kinds_require_a_newer_agent() -> None:
    offered = json.loads((Path(__file__).parent / "7f8967e2" / "offered.json").read_text())
    kinds = [kind.value for kind in Kind]
    unreleased = set(kinds).difference(offered["words"]["Kind"].values())
    assert "config-missed" in unreleased
    found = find_additions({"notify": {"operators": {"notices": kinds}}})
    assert set(found) == {f'notices = ["{kind}"]' for kind in unreleased}
