"""Nobody gets in by a token that wasn't made with the cluster's key, was changed, or is over."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.api.transport import tokens

OLD, NEW = b"o" * 32, b"n" * 32


def test_a_token_says_who_may_do_what_on_every_node_and_through_a_rotation() -> None:
    token = tokens.make("session", "m.sato", "operator")
    assert tokens.read(tokens.write(token, OLD), [OLD]) == token
    assert tokens.read(tokens.write(token, OLD), [NEW, OLD]) == token


def test_another_clusters_token_lets_nobody_in() -> None:
    assert tokens.read(tokens.write(tokens.make("session", "x", "guest"), OLD), [NEW]) is None


def test_a_token_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    token = tokens.make("link", "m.sato", "operator")
    written = tokens.write(token, OLD)
    monkeypatch.setattr("time.time", lambda: token.until)
    assert tokens.read(written, [OLD]) is None


WRITTEN = tokens.write(tokens.make("session", "m.sato", "guest"), OLD)


@given(
    st.integers(0, len(WRITTEN) - 2), st.characters(codec="utf-8")
)  # of the last one, some bits don't count
def test_a_changed_token_lets_nobody_in(at: int, other: str) -> None:
    changed = WRITTEN[:at] + other + WRITTEN[at + 1 :]
    assert (tokens.read(changed, [OLD]) is None) == (changed != WRITTEN)


@given(st.text())
def test_garbage_lets_nobody_in(text: str) -> None:
    assert tokens.read(text, [OLD]) is None
