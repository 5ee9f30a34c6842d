"""Tests that docs/development/protocol.md covers every report field and every fallback for enum values."""

import re
from dataclasses import fields

import pytest

from agent.core.messages import HierarchyReport, Register, ReplicaReport, Report, ResourceReport
from agent.core.protocol_version import UNKNOWN_VALUE_FALLBACKS
from tests.docs.site import ROOT

PAGE = (ROOT / "docs/development/protocol.md").read_text()
# The page describes these fields in prose or in table rows of their own, not by name.
EXEMPT_FIELDS = {"hierarchies", "hierarchy", "register", "stance", "resources", "copies", "tag"}


@pytest.mark.parametrize("part", [Report, HierarchyReport, Register, ResourceReport, ReplicaReport])
def test_protocol_page_names_every_report_field(part: type) -> None:
    named = set(re.findall(r"`(\w+)`", PAGE))
    assert {each.name for each in fields(part)} - EXEMPT_FIELDS <= named


def test_protocol_page_lists_every_fallback_for_unknown_enum_values() -> None:
    table = PAGE.partition("| Field of a report |")[2].partition("\n\n")[0]
    rows = [line.split(" | ")[0] for line in table.splitlines()[2:]]
    assert {name for row in rows for name in re.findall(r"`(\w+)`", row)} == set(UNKNOWN_VALUE_FALLBACKS)
