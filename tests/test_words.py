"""Each language says the same: the same texts under the same ids, with the same values in them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.core.effects import Kind
from agent.words import LANGUAGES, file, texts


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
    scripts = (Path(__file__).parents[1] / "agent/console/static").glob("*.js")
    named = {id_ for each in scripts for id_ in re.findall(r'\bt\("([^"]+)"[,)]', each.read_text())}
    assert "nodes" in named
    assert named - texts().page.keys() == set()


def test_several_things_are_listed_as_people_list_them() -> None:
    assert texts().fill("{a}", {"a": ["db-01"]}) == "db-01"
    assert texts().fill("{a}", {"a": ["db-01", "db-02", "db-03"]}) == "db-01, db-02 and db-03"
    assert texts("ja").fill("{a}", {"a": ["db-01", "db-02"]}) == "db-01、db-02"
