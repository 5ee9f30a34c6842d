"""JSON output, error messages, the progress line, and typed confirmations of irreversible actions."""

import json
import os
import sys
import time
from contextlib import suppress
from functools import cache
from io import BufferedReader, TextIOWrapper
from pathlib import Path
from typing import TextIO

import msgspec

from agent.system.text import PROGRESS_VARIABLE, escape_json, one_line, sanitize
from agent.terminal import exits
lazy from agent.api.reports import AnswerReport
lazy from agent.api.reports.run_record import PHRASE_SUFFIX
lazy from agent.terminal.sentences import to_line

SPINNER = "|/-\\"


def print_line(text: str) -> None:
    """Print `text` and a newline to stdout, with unprintable characters replaced, and flush."""
    sys.stdout.write(sanitize(text) + "\n")
    sys.stdout.flush()


def print_json(report: object) -> None:
    """Print a report to stdout as indented JSON."""
    try:
        text = msgspec.json.format(msgspec.json.encode(report, enc_hook=_encode_sentence), indent=2).decode()
    except UnicodeEncodeError:  # A file name is not UTF-8. Its bytes appear as escaped surrogates.
        text = json.dumps(msgspec.to_builtins(report, enc_hook=_encode_sentence), indent=2)
    sys.stdout.write(escape_json(text) + "\n")


def print_text(text: str, *, json: bool) -> int:
    """Print `text` to stdout unchanged, or as `{"text": ...}` if `json` is set. Return the exit code 0."""
    if json:
        print_json({"text": text})
    else:
        sys.stdout.write(text)
    return exits.OK


def print_json_line(report: object) -> None:
    """Print a report to stdout as a single line of JSON, and flush."""
    sys.stdout.write(escape_json(msgspec.json.encode(report, enc_hook=_encode_sentence).decode()) + "\n")
    sys.stdout.flush()


def _encode_sentence(value: object) -> str:
    """Convert an instance of a subclass of `str`, which msgspec does not encode itself."""
    if not isinstance(value, str):
        raise NotImplementedError
    return str(value)


def print_error(text: str, hint: str = "") -> None:
    """Print an error or a warning to stderr, followed by the suggested next step `hint` if there is one."""
    sys.stderr.write(f"kage: {sanitize(text)}\n" + (f"  hint: {sanitize(hint)}\n" if hint else ""))


def describe_refusal(response: AnswerReport, prefix: str = "refused: ") -> str:
    """Return the error for a command that was not accepted. A timeout is no refusal, so it gets no prefix."""
    return response.text if response.timed_out is True else prefix + response.text


def print_response(
    response: AnswerReport, hint: str, *, json: bool, refusal_prefix: str = "refused: "
) -> int:
    """Print the agent's response to a command and return the exit code.

    A refusal is printed to stderr, with `refusal_prefix` before it and `hint` as the next step.
    """
    if json:
        print_json(response)
    elif response.accepted:
        print_line(response.text)
    else:
        print_error(describe_refusal(response, refusal_prefix), hint)
    return exits.OK if response.accepted else exits.REFUSED


def supports_escape_sequences(stream: TextIO) -> bool:
    """Return whether a stream is a terminal that can move its cursor and show colours."""
    return stream.isatty() and os.environ.get("TERM") != "dumb"


def erase_progress_line() -> None:
    """Erase the current line of stderr, if a progress line can be shown there."""
    if supports_escape_sequences(sys.stderr):
        sys.stderr.write("\r\x1b[K")
        sys.stderr.flush()


class ProgressLine:
    """A context manager that shows a spinner and a status text on one line of stderr, and clears it on exit.

    Nothing is shown unless `enabled` is true and stderr supports escape sequences. If Ctrl-C interrupts the
    wait, `interrupt_hint` is printed to tell the user how to follow the operation, which the agents continue.
    """

    def __init__(self, *, enabled: bool, interrupt_hint: str = "") -> None:
        self._visible = enabled and supports_escape_sequences(sys.stderr)
        self._interrupt_hint = interrupt_hint
        self._started_at = time.monotonic()
        self._frame = 0

    def update(self, text: str) -> None:
        """Replace the status text on the progress line and advance the spinner."""
        _publish_progress(text)
        if self._visible:
            self._frame += 1
            elapsed_s = time.monotonic() - self._started_at
            line = f"{SPINNER[self._frame % len(SPINNER)]} {elapsed_s:5.1f} s  {one_line(text)}"
            sys.stderr.write(f"\r\x1b[K{line[:79]}")
            sys.stderr.flush()

    def clear(self) -> None:
        """Erase the progress line, so that other output can follow."""
        if self._visible:
            erase_progress_line()

    def __enter__(self) -> ProgressLine:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        _publish_progress("")
        self.clear()
        if kind is KeyboardInterrupt and self._interrupt_hint:
            print_error("stopped waiting; the operation continues on the cluster", self._interrupt_hint)


def _publish_progress(text: str) -> None:
    if path := os.environ.get(PROGRESS_VARIABLE):
        # Only a command that the console has started needs the message catalogues here.
        with suppress(OSError):  # The command must not fail for lack of a progress report.
            Path(path + PHRASE_SUFFIX).write_bytes(msgspec.json.encode(to_line(text)))
            Path(path).write_bytes(one_line(text).encode(errors="replace"))


def confirm_by_typing(expected: str, warning: str) -> bool:
    """Print `warning` to stderr, prompt for confirmation, and return whether the user typed `expected`."""
    sys.stderr.write(f"{sanitize(warning)}\nType {expected} to continue: ")
    sys.stderr.flush()
    return read_line().strip() == expected


def read_line() -> str:
    """Read one line from stdin, with its line ending as a newline. Return "" at the end of the input.

    A pipe or a file may have a byte order mark, CRLF line endings or the encoding UTF-16. Undecodable bytes
    become `UNREADABLE`.
    """
    if isinstance(sys.stdin, TextIOWrapper):
        _configure_decoding(sys.stdin)
    return sys.stdin.readline()


@cache  # A stream's encoding can be set only before the first read.
def _configure_decoding(stream: TextIOWrapper) -> None:
    encoding = "utf-8"
    if isinstance(stream.buffer, BufferedReader) and not stream.isatty():
        encoding = json.detect_encoding(stream.buffer.peek())
    # Without a sign of another encoding, the locale's encoding remains.
    stream.reconfigure(encoding=None if encoding == "utf-8" else encoding, errors="replace", newline=None)
