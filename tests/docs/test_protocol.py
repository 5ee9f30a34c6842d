"""The page on the protocol names whatever a report carries."""

from __future__ import annotations

import re
from dataclasses import fields

import pytest

from agent.core.messages import CopyReport, HierarchyReport, Register, Report, ResourceReport
from agent.core.protocol_version import HEARD
from tests.docs.site import ROOT

PAGE = (ROOT / "docs/protocol.md").read_text()
PARTS = {"hierarchies", "hierarchy", "register", "stance", "resources", "copies", "tag"}  # have words or rows


@pytest.mark.parametrize("part", [Report, HierarchyReport, Register, ResourceReport, CopyReport])
def test_every_field_of_a_report_is_named(part: type) -> None:
    named = set(re.findall(r"`(\w+)`", PAGE))
    assert {each.name for each in fields(part)} - PARTS <= named


def test_the_page_says_what_each_unknown_word_is_taken_for() -> None:
    table = PAGE.partition("| heard in a report |")[2].partition("\n\n")[0]
    rows = [line.split(" | ")[0] for line in table.splitlines()[2:]]
    assert {name for row in rows for name in re.findall(r"`(\w+)`", row)} == set(HEARD)
