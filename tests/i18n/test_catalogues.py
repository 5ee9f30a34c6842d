"""Each language says the same: the same texts under the same ids, with the same values in them."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest

from agent.config.schema.notify import NotifyTable
from agent.core.effects import Kind
from agent.core.enums import REASONS, Outcome, PeerStanding
from agent.core.phrases import say
from agent.i18n import LANGUAGES, file, texts
from agent.pools.model import Mode
from agent.pools.planner import Why
from agent.services.scheduled_events import DOES


def leaves(value: object, path: str = "") -> Iterator[tuple[str, str]]:
    """Every text with where it stands."""
    if isinstance(value, dict):
        for key, each in value.items():
            yield from leaves(each, f"{path}/{key}")
    elif isinstance(value, str):
        yield path, value


def said(language: str) -> dict[str, str]:
    return dict(leaves(json.loads(file(language).read_text())))


@pytest.mark.parametrize("language", LANGUAGES)
def test_every_language_has_every_text_with_the_same_values(language: str) -> None:
    english, other = said("en"), said(language)
    assert list(other) == list(english)
    for path, text in other.items():
        assert text.strip(), path
        assert sorted(re.findall(r"{\w+}", text)) == sorted(re.findall(r"{\w+}", english[path])), path


@pytest.mark.parametrize("language", LANGUAGES)
def test_every_kind_of_notice_is_explained(language: str) -> None:
    assert set(texts(language).notice) == {kind.value for kind in Kind}


def test_every_text_that_a_page_of_the_console_names_is_there() -> None:
    """Without it the screen isn't drawn, and a browser's test sees only the rows that its reports have."""
    scripts = (Path(__file__).parents[2] / "agent/console/static").glob("*.js")
    named = {id_ for each in scripts for id_ in re.findall(r'\bt\("([^"]+)"[,)]', each.read_text())}
    assert "nodes" in named
    assert named - texts().page.keys() == set()


def test_several_things_are_listed_as_people_list_them() -> None:
    assert texts().fill("{a}", {"a": ["db-01"]}) == "db-01"
    assert texts().fill("{a}", {"a": ["db-01", "db-02", "db-03"]}) == "db-01, db-02 and db-03"
    assert texts("ja").fill("{a}", {"a": ["db-01", "db-02"]}) == "db-01、db-02"


def phrases_said() -> Iterator[tuple[str, set[str], str]]:
    """Of each call of `say` in the product: an id that it may have, its facts, and where it stands."""
    for path in sorted((Path(__file__).parents[2] / "agent").rglob("*.py")):
        source = path.read_text()
        for call in ast.walk(ast.parse(source)) if "from agent.core.phrases import" in source else ():
            if isinstance(call, ast.Call) and isinstance(call.func, ast.Name) and call.func.id == "say":
                facts = {str(each.arg) for each in call.keywords}
                yield from ((id_, facts, f"{path}:{call.lineno}") for id_ in ids_of(call.args[0]))


def ids_of(written: ast.expr) -> list[str]:
    match written:
        case ast.Constant(str() as id_):
            return [id_]
        case ast.IfExp(_, one, other):
            return ids_of(one) + ids_of(other)
        case ast.JoinedStr([ast.Constant(str() as family), ast.FormattedValue()]):
            return [family + each for each in FAMILIES[family]]
    raise AssertionError(f"no test can know the id {ast.unparse(written)}")


TAKING = ["asked", "owner-lost", "handed-over", "released", "last-owner", "first-start"]
FAMILIES = {
    "outcome-": [each.value for each in Outcome],
    "was-": [each.value for each in PeerStanding if each is not PeerStanding.ALIVE],
    "reason-": TAKING,
    "cause-": ["failover", "switchover", "start"],
    "pool-for-": [each.value for each in Why],
    "pool-mode-": [each.value for each in Mode],
    "aws-": [*DOES.values()],
}


def test_each_phrase_has_a_text_that_names_just_its_facts_and_no_text_is_unused() -> None:
    calls, known = list(phrases_said()), texts().phrase
    assert {id_ for id_, _, _ in calls} == set(known)
    for id_, facts, where in calls:
        assert set(re.findall(r"{(\w+)}", known[id_])) == facts, where
        assert "id" not in facts, where


def test_a_reason_to_take_a_hierarchy_reads_the_same_in_events_and_in_explanations() -> None:
    explained = {reason.word: text for reason, text in REASONS.items()}
    assert [texts().phrase[f"reason-{each}"] for each in TAKING] == [explained[each] for each in TAKING]


def test_a_destination_can_have_each_language() -> None:
    assert get_args(get_type_hints(NotifyTable)["language"]) == LANGUAGES


def test_phrases_in_a_phrase_are_translated_and_the_words_of_others_are_not() -> None:
    ended = say(
        "about", what=say("action-ended", action="restore", outcome=say("outcome-failed")), why="{no}"
    )
    stored = json.loads(json.dumps(say("clauses", clauses=(ended, say("in-sync", node="b")))))
    assert texts().tell(stored) == "restore: failed: {no}; b is in sync again"
    assert texts("ja").tell(stored) == "restore\uff1a失敗\uff1a{no}。b は再び同期しています"


@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize(
    "phrase",
    [None, {}, {"id": "of-a-later-version"}, {"id": "silent"}, {"id": "taking", "why": {"id": [None]}}],
)
def test_an_event_of_another_version_shows_its_english_text(phrase: Any, language: str) -> None:
    assert texts(language).event(phrase, "as it was stored") == "as it was stored"
