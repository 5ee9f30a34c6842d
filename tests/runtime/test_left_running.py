"""The note for the agent's next life says what was noted last, or nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from agent.core.messages import Register
from agent.runtime.self_fencing import LeftRunning
from tests.support.inside import ME, NAME

LEFT = (Register(hierarchy=NAME, term=3, owner=ME, unattended=True),)


def test_each_life_reads_what_the_one_before_has_noted(tmp_path: Path) -> None:
    found = []
    for registers in (LEFT, LEFT, (), ()):
        note = LeftRunning(tmp_path / "note")
        found.append(note.read())
        note.note(registers)
    assert found == [(), LEFT, LEFT, ()]


@pytest.mark.parametrize("content", [b"", b'[{"hierarchy": "app", "ow', b'[{"hierarchy": "\xff"}]', b"[1]"])
def test_a_damaged_one_says_nothing(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "note").write_bytes(content)
    assert LeftRunning(tmp_path / "note").read() == ()


def test_one_that_cant_be_written_is_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    LeftRunning(tmp_path / "missing" / "note").note(LEFT)
    assert "the next agent can't be told" in caplog.text
