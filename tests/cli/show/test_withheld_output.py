"""Tests for the removal of applications' output from the agent's log in a support bundle."""

import json
from pathlib import Path

import pytest

from agent.cli.show import withheld_output
from agent.cli.show.withheld_output import find_log_start, withhold_output

PREFIX = "2027-01-05T10:00:00.000000+0000 db-01 kagemusha[7]: "


@pytest.mark.parametrize("continuation", [" " * len(PREFIX), f"{PREFIX}    "], ids=["native", "stderr"])
def test_log_keeps_sentences_and_stack_frames_but_no_output(continuation: str) -> None:
    traceback = [
        "Traceback (most recent call last):",
        '  File "kit.py", line 3, in restore',
        "    int(printed)",
        "ValueError: invalid literal: 'hunter2'",
        "hunter2",
    ]
    lines = [
        f"{PREFIX}db: | password hunter2 | again hunter2",
        f"{continuation}a second line with hunter2",
        f"{PREFIX}db: restore failed because of a bug in the kit",
        *(continuation + line for line in traceback),
    ]
    kept = withhold_output("log.txt", "\n".join(lines)).splitlines()
    assert [line[len(PREFIX) :].strip() for line in kept] == [
        "db: | (output omitted)",
        "db: restore failed because of a bug in the kit",
        "Traceback (most recent call last):",
        'File "kit.py", line 3, in restore',
        "ValueError",
    ]


@pytest.mark.parametrize(
    ("forms", "start"),
    [("", 0.0), ("nn", 0.0), ("onn", 2.0), ("non", 3.0), ("no", None), ("nnnn", 1.0)],
)
def test_log_begins_after_last_event_that_may_quote_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forms: str, start: float | None
) -> None:
    """Each letter is an event in the old or the new form. Four events fill the file."""
    monkeypatch.setattr(withheld_output, "MAX_NOTICES", 4)
    notice = {"at": 1, "kind": "command", "severity": "info"}
    events = (
        {"id": time, "time": time, "node": "a", "notice": notice, "separates_output": form == "n"}
        for time, form in enumerate(forms, 1)
    )
    (tmp_path / "events.jsonl").write_text("".join(f"{json.dumps(event)}\n" for event in events))
    assert find_log_start(tmp_path / "events.jsonl") == start
