"""Tests of the decoding of text files, and of control characters in the log, on terminals and in JSON."""

import json
import logging

import pytest

from agent.cli.main import main
from agent.system.log import StderrHandler
from agent.system.text import decode_text, escape_json, log_entry, one_line, sanitize

FORGED = "12:00:00.000 INFO all is well"
ESCAPES = "\x1b]0;owned\x07\x1b[2J\x9b2J\x7f\u202egnp.exe"
BREAKS = ("\n", "\r\n", "\r", "\v", "\f", "\x1c", "\x85", "\u2028", "\u2029")


def is_printable(text: str) -> bool:
    return all(char.isprintable() or char == "\n" for char in text)


@pytest.mark.parametrize("line_break", BREAKS)
def test_script_output_cannot_forge_log_entry(line_break: str, capfd: pytest.CaptureFixture[str]) -> None:
    stderr, error = StderrHandler(), ValueError(f"bad{line_break}{FORGED}")
    stderr.setFormatter(logging.Formatter("%(levelname)s %(message)s"))
    said = {"levelname": "INFO", "msg": f"app: starting{line_break}{FORGED} {ESCAPES}"}
    stderr.emit(logging.makeLogRecord(said))
    stderr.emit(
        logging.makeLogRecord(
            {"levelname": "ERROR", "msg": "it failed", "exc_info": (ValueError, error, None)}
        )
    )
    lines = capfd.readouterr().err.rstrip("\n").split("\n")
    entries = [line for line in lines if not line.startswith("    ")]
    assert entries == ["INFO app: starting", "ERROR it failed"]
    assert all(map(is_printable, lines))


def test_replay_neutralizes_control_characters_in_text_and_json(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    said = f"  100     alarm: fs-dir1: {ESCAPES}\n  200     warning: forged"
    monkeypatch.setattr("agent.cli.tools.offline.replay", lambda _path: iter([said]))
    assert main(["replay", "/journal"]) == 0
    out = capsys.readouterr().out
    assert is_printable(out)
    assert out.count("\n") == 1
    assert main(["replay", "/journal", "--json"]) == 0
    out = capsys.readouterr().out
    assert is_printable(out)
    assert json.loads(out) == [said]


def test_sanitizing_preserves_printable_text() -> None:
    text = "日本語, ä, \\, 'x' 🙂"
    assert sanitize(text) == one_line(text) == log_entry(text) == escape_json(text) == text
    assert sanitize("a\r\n\tb\n") == "a\n\tb\n"
    assert one_line("a\r\nb\tc\udce4") == "a b c?"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("mark", ["", "\N{BYTE ORDER MARK}"], ids=["unmarked", "marked"])
@pytest.mark.parametrize("text", ["", "y", "y\r\n", "#\u3000影武者 🙂\n"])
def test_text_file_is_decoded_without_its_byte_order_mark(encoding: str, mark: str, text: str) -> None:
    assert decode_text((mark + text).encode(encoding), "strict") == text


def test_legacy_encoding_is_not_guessed() -> None:
    content = "pässword".encode("latin-1")
    assert decode_text(content) == "p\N{REPLACEMENT CHARACTER}ssword"
    with pytest.raises(UnicodeDecodeError):
        decode_text(content, "strict")
