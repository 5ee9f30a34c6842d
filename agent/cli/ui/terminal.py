"""JSON output, error messages, the progress line, and typed confirmations of irreversible actions."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING

import msgspec

from agent.cli import exits
from agent.system.text import escaped, one_line, plain

if TYPE_CHECKING:
    from agent.api.reports import AnswerReport

SPINNER = "|/-\\"


def say(text: str) -> None:
    """Say on stdout what was answered, in its lines."""
    sys.stdout.write(plain(text) + "\n")
    sys.stdout.flush()


def print_json(report: object) -> None:
    """One report, indented."""
    sys.stdout.write(escaped(msgspec.json.format(msgspec.json.encode(report), indent=2).decode()) + "\n")


def print_text(text: str, *, json: bool) -> int:
    """A text as it is, for a file or a program; with `json` the same as a string. The exit code."""
    if json:
        print_json({"text": text})
    else:
        sys.stdout.write(text)
    return exits.OK


def print_json_line(report: object) -> None:
    """One report on one line, at once."""
    sys.stdout.write(escaped(msgspec.json.encode(report).decode()) + "\n")
    sys.stdout.flush()


def complain(text: str, hint: str = "") -> None:
    """Say on stderr what went wrong and what to do next."""
    sys.stderr.write(f"kage: {plain(text)}\n" + (f"  hint: {plain(hint)}\n" if hint else ""))


def tell_answer(answer: AnswerReport, hint: str, *, json: bool, refused: str = "refused: ") -> int:
    """Say what was answered, and after a refusal what to do next: the exit code."""
    if json:
        print_json(answer)
    elif answer.accepted:
        say(answer.text)
    else:
        complain(f"{refused}{answer.text}", hint)
    return exits.OK if answer.accepted else exits.REFUSED


class ProgressLine:
    """One line on a terminal's stderr, written over as things go on; nothing where nobody watches.

    Entered, it leaves no trace at its end. `without_us` says how to follow what the agents go on with after
    Ctrl-C has ended the waiting.
    """

    def __init__(self, *, wanted: bool, without_us: str = "") -> None:
        self._shown, self._without_us = wanted and sys.stderr.isatty(), without_us
        self._since = time.monotonic()
        self._turns = 0

    def tell(self, text: str) -> None:
        """Write over the line."""
        if self._shown:
            self._turns += 1
            took_s = time.monotonic() - self._since
            line = f"{SPINNER[self._turns % len(SPINNER)]} {took_s:5.1f} s  {one_line(text)}"
            sys.stderr.write(f"\r\x1b[K{line[:79]}")
            sys.stderr.flush()

    def __enter__(self) -> ProgressLine:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._shown:
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()
        if kind is KeyboardInterrupt and self._without_us:
            complain("stopped waiting; the agents continue", self._without_us)


def is_typed(word: str, warning: str) -> bool:
    """Say what it means on stderr, and read a line."""
    sys.stderr.write(f"{plain(warning)}\ntype {word} to continue: ")
    sys.stderr.flush()
    return sys.stdin.readline().strip() == word
