"""Tests for the field that carries the output of applications, scripts and checks."""

from agent.core.text.output import attach_output, drop_output, find_output, reveal_output, with_output
from agent.core.text.phrases import message
from agent.i18n import LANGUAGES, in_english, texts
from agent.pools.messages import WorkerReport

REASON = attach_output(message("about", what="db", why="start exited with code 1"), "bad {password}")
FAILOVER = message("failing-over", to="b", why=REASON)


def test_phrase_is_rendered_without_output_until_it_is_revealed() -> None:
    for language in LANGUAGES:
        assert "password" not in texts(language).render(FAILOVER)
        assert "code 1: bad {password}" in texts(language).render(reveal_output(FAILOVER))


def test_output_is_found_and_dropped_at_any_depth() -> None:
    nested = message("clauses", clauses=["first", FAILOVER])
    assert find_output(nested) == "bad {password}"
    assert "password" not in str(drop_output(nested))
    assert in_english(drop_output(nested)) == in_english(nested)


def test_node_with_the_name_of_the_field_is_kept() -> None:
    report = {"nodes": {"output": {"state": "OSF", "output": "hunter2"}}}
    assert drop_output(report) == {"nodes": {"output": {"state": "OSF"}}}


def test_plain_text_carries_output() -> None:
    assert with_output("it failed", "") == "it failed"
    assert in_english(reveal_output(with_output("it failed", "no disk"))) == "it failed: no disk"


def test_failure_from_worker_of_0_7_0_counts_as_output() -> None:
    why = {"shop": "exited: hunter2"}
    older = WorkerReport(node="w", digest="", why=why)
    assert older.describe_failure("shop") == ("the kit reports a problem", "exited: hunter2")
    current = WorkerReport(node="w", digest="", why={"shop": "exited"}, output={"shop": ""})
    assert current.describe_failure("shop") == ("exited", "")
    assert older.describe_failure("wiki") == ("", "")
