"""Tests of the source analysis that finds alarm kinds, and of the operator action that each alarm names."""

import ast

import pytest

from agent.core.effects import Kind
from agent.i18n import texts
from tests.docs.alarms import alarm_kinds, alarm_kinds_in


def test_every_alarm_kind_names_an_operator_action() -> None:
    assert [kind for kind in alarm_kinds() if texts().notice[kind.value].left == "Nothing."] == []


def alarm_kinds_in_source(source: str) -> set[Kind]:
    return set(alarm_kinds_in(ast.parse(source)))


def test_analysis_finds_positional_keyword_and_conditional_alarms() -> None:
    assert alarm_kinds_in_source("def f(): tell(Kind.PAUSED, Severity.ALARM, '')") == {Kind.PAUSED}
    assert alarm_kinds_in_source("def f(): tell(kind=Kind.PAUSED, severity=Severity.ALARM if x else y)") == {
        Kind.PAUSED
    }
    assert alarm_kinds_in_source(
        "def f():\n s = Severity.ALARM if x else Severity.INFO\n tell(Kind.PAUSED, s)"
    ) == {Kind.PAUSED}
    assert alarm_kinds_in_source("def f(): tell(Kind.PAUSED, Severity.WARNING)") == set()
    with pytest.raises(ValueError, match="without a Kind"):
        alarm_kinds_in_source("def f(): tell(kind, Severity.ALARM)")
