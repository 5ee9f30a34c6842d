"""Tests that console tokens are rejected if they are signed with another key, modified or expired."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.api.transport import tokens

OLD, NEW = b"o" * 32, b"n" * 32


def test_token_round_trips_and_survives_key_rotation() -> None:
    token = tokens.make("session", "m.sato", "operator")
    assert tokens.read(tokens.write(token, OLD), [OLD]) == token
    assert tokens.read(tokens.write(token, OLD), [NEW, OLD]) == token


def test_token_signed_with_other_key_is_rejected() -> None:
    assert tokens.read(tokens.write(tokens.make("session", "x", "guest"), OLD), [NEW]) is None


def test_expired_token_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    token = tokens.make("link", "m.sato", "operator")
    written = tokens.write(token, OLD)
    monkeypatch.setattr("time.time", lambda: token.until)
    assert tokens.read(written, [OLD]) is None


WRITTEN = tokens.write(tokens.make("session", "m.sato", "guest"), OLD)


# The last character is excluded, because some of its bits are base64 padding.
@given(st.integers(0, len(WRITTEN) - 2), st.characters(codec="utf-8"))
def test_modified_token_is_rejected(at: int, other: str) -> None:
    changed = WRITTEN[:at] + other + WRITTEN[at + 1 :]
    assert (tokens.read(changed, [OLD]) is None) == (changed != WRITTEN)


@given(st.text())
def test_arbitrary_text_is_rejected_as_token(text: str) -> None:
    assert tokens.read(text, [OLD]) is None
