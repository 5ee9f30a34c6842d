"""Tests of the source analysis that finds alarm kinds, and of the operator action that each alarm names."""

from __future__ import annotations

import ast

import pytest

from agent.core.effects import Kind
from agent.i18n import texts
from tests.docs.alarms import raised, raised_in


def test_every_alarm_kind_names_an_operator_action() -> None:
    assert [kind for kind in raised() if texts().notice[kind.value].left == "Nothing."] == []


def kinds(source: str) -> set[Kind]:
    return set(raised_in(ast.parse(source)))


def test_analysis_finds_positional_keyword_and_conditional_alarms() -> None:
    assert kinds("def f(): tell(Kind.PAUSED, Severity.ALARM, '')") == {Kind.PAUSED}
    assert kinds("def f(): tell(kind=Kind.PAUSED, severity=Severity.ALARM if x else y)") == {Kind.PAUSED}
    assert kinds("def f():\n s = Severity.ALARM if x else Severity.INFO\n tell(Kind.PAUSED, s)") == {
        Kind.PAUSED
    }
    assert kinds("def f(): tell(Kind.PAUSED, Severity.WARNING)") == set()
    with pytest.raises(ValueError, match="without a Kind"):
        kinds("def f(): tell(kind, Severity.ALARM)")
