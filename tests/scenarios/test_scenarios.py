"""Tests that each scenario transcript matches the current behaviour. `python -m tests.scenarios` updates
them.
"""

from pathlib import Path

import pytest

from tests.scenarios.player import duration_ms, replay_transcript

FILES = sorted(Path(__file__).parent.glob("*.txt"))
SLOW = ("nowhere-to-go", "remove-hangs", "restore-fails")  # These simulate many minutes of retries.


@pytest.mark.parametrize(
    "file",
    [pytest.param(file, id=file.stem, marks=pytest.mark.slow if file.stem in SLOW else ()) for file in FILES],
)
def test_replay_matches_recorded_transcript(file: Path) -> None:
    text = file.read_text()
    assert replay_transcript(text) == text


def test_scenario_files_are_found() -> None:
    assert len(FILES) >= 12


def test_replay_detects_altered_transcript() -> None:
    text = FILES[0].read_text()
    assert replay_transcript(text.replace("in-service", "in-disguise")) != text.replace(
        "in-service", "in-disguise"
    )


def test_unknown_command_raises_value_error() -> None:
    with pytest.raises(ValueError, match="no such command: fly db-01"):
        replay_transcript("> fly db-01\n")


@pytest.mark.parametrize(("text", "ms"), [("250ms", 250), ("2s", 2_000), ("5min", 300_000)])
def test_duration_is_parsed_to_milliseconds(text: str, ms: int) -> None:
    assert duration_ms(text) == ms
