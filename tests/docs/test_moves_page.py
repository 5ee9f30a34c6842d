"""Tests that docs/reference/moves.md shows the table of checks that the agent uses."""

from agent.moves.move_checks import MOVE_CHECKS, Check, MoveCause
from tests.docs.moves_page import TERMS, with_table
from tests.docs.reference import FOLDER

PAGE = FOLDER / "moves.md"


def test_every_cause_has_a_row_and_the_page_is_up_to_date() -> None:
    assert set(MOVE_CHECKS) == set(MoveCause)
    assert PAGE.read_text() == with_table(PAGE.read_text()), "run: make reference"


def test_page_defines_every_check() -> None:
    terms = {term for check in Check for term in TERMS[check]}
    assert [term for term in terms if f"\n| {term.lower()} |" not in PAGE.read_text().lower()] == []
