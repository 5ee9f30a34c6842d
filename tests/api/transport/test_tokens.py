"""Tests that console tokens are rejected if they are signed with another key, modified or expired."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.api.transport import tokens

OLD, NEW = b"o" * 32, b"n" * 32


def test_token_round_trips_and_survives_key_rotation() -> None:
    token = tokens.issue_token("session", "m.sato", "operator")
    assert tokens.verify_token(tokens.encode_token(token, OLD), [OLD]) == token
    assert tokens.verify_token(tokens.encode_token(token, OLD), [NEW, OLD]) == token


def test_token_signed_with_other_key_is_rejected() -> None:
    assert (
        tokens.verify_token(tokens.encode_token(tokens.issue_token("session", "x", "guest"), OLD), [NEW])
        is None
    )


def test_expired_token_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    token = tokens.issue_token("link", "m.sato", "operator")
    written = tokens.encode_token(token, OLD)
    monkeypatch.setattr("time.time", lambda: token.until)
    assert tokens.verify_token(written, [OLD]) is None


ENCODED_TOKEN = tokens.encode_token(tokens.issue_token("session", "m.sato", "guest"), OLD)


# The last character is excluded, because some of its bits are base64 padding.
@given(st.integers(0, len(ENCODED_TOKEN) - 2), st.characters(codec="utf-8"))
def test_modified_token_is_rejected(at: int, other: str) -> None:
    changed = ENCODED_TOKEN[:at] + other + ENCODED_TOKEN[at + 1 :]
    assert (tokens.verify_token(changed, [OLD]) is None) == (changed != ENCODED_TOKEN)


@given(st.text())
def test_arbitrary_text_is_rejected_as_token(text: str) -> None:
    assert tokens.verify_token(text, [OLD]) is None
