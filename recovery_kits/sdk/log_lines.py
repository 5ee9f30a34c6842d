"""Finds the line of an application's log that explains a failure.

The rule knows no product. It grades each line by the conventions that logs share, such as severity labels,
the system's error texts and stack traces, and selects the first line of the highest grade. Later errors are
usually consequences of that line.

Invariants:
- The work is bounded by `MAX_LINES` and `MAX_GRADED_CHARS`.
- A line is not cut within the length of a reason, so that a secret in it can still be recognized and masked.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from enum import IntEnum
from itertools import islice, takewhile

from agent.system.quotations import replace_bodies

MAX_LINES = 300
MAX_READ_CHARS = 8_192
MAX_GRADED_CHARS = 300
FINAL_LINES = 5  # Before a crash, an ordinary error counts only among this many last lines.
SHOWN_CHARS = 100  # A heartbeat carries about this much of the output that a reason quotes.
_BANNER_LINES = 3  # The details that follow a heading such as "*** FATAL ERROR ***".

_TIME = r"\d\d:\d\d:\d\d(?:[.,]\d+)?(?:Z| ?[+-]\d\d:?\d\d| [A-Z]{1,3}[SD]?T\b| UTC\b)?"
_DATE = r"\d{4}[-/]\d\d[-/]\d\d|\d\d?[- /]\w{3}[- /]\d{4}|(?:\w{3} )?\w{3} [ \d]?\d|\d{6}"
# The timestamps, process IDs and thread numbers with which a line begins, around an optional severity.
_STAMP = re.compile(rf"(?:\d+:[A-Z] )?\[?(?:time=\"?)?(?:(?:{_DATE})[ T:]+)?\d?{_TIME}(?: \d{{4}}\b)?[\]\"]?")
_SHORT_STAMP = re.compile(rf"(?:{_DATE}) +\d:\d\d:\d\d|\d{{10}}:")
_IDS = re.compile(
    r"(?:\s*(?:\[(?:pid )?\d+(?::tid \d+|-\d+)?\]:?|\(\d+\) :|\d+#\d+:(?: \*\d+)?|\d+(?= \[)))+"
)
_LABEL = re.compile(r"\s*(?:[\w.-]+: )?\[[\w:]+\]")

# A line that has been sanitized has a replacement character in place of its escape character.
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[\d;?]*[A-Za-z]|\ufffd\[[\d;]*[mK]")
_JSON_SEVERITY = re.compile(r'"(?:level|levelname|log\.level|lvl|severity|s)": ?"([A-Za-z]+)"')
_SEVERITIES = {"D": "DEBUG", "I": "INFO", "W": "WARNING", "E": "ERROR", "F": "FATAL"}

_HARMLESS = re.compile(
    r"^(?:\w[\w.-]*: )?\W*(?:\w+:)?(?i:warn(?:ing)?|notice|note|info|debug|hint|detail|statement|context)\b"
    r"|\b(?:WARN(?:ING)?|INFO|DEBUG|HINT|DETAIL|STATEMENT|CONTEXT)\b|level=(?:warn|info|debug)|\wWarning: "
    r"|^\W*(?:警告|情報)"
)
_FATAL = re.compile(
    r"\b(?:FATAL|PANIC|CRITICAL|EMERG|ALERT)\b|(?i:[\[:=](?:emerg|alert|crit|fatal)\b|^(?:fatal|panic)\b)"
    r"| panicked at |致命的"
)
_ERROR = re.compile(r"\b(?:ERROR|SEVERE)\b|(?i:[\[:=]error\b|\berror:)")
_EXCEPTION = re.compile(
    r"(?:Exception in thread .*? |Caused by: )?(?:[\w$]+\.)*\w+(?:Error|Exception)(?::|$)"
)
_EXHAUSTION = re.compile(
    r"(?i)no space left|disk (?:is )?full|quota exceeded|read-only file ?system|out of memory"
    r"|cannot allocate memory|input/output error|too many open files"
    r"|空き領域がありません|読み込み専用ファイルシステム|メモリを確保できません"
)
# The reasons that say what is wrong with a setting, a file or an address.
SPECIFIC_REASON = re.compile(
    r"(?i)syntax error|\b(?:unknown|unrecognized|invalid|bad|unexpected) (?:\w+ )?"
    r"(?:directive|parameter|option|keyword|variable|value|command|line|argument|permissions|setting)"
    r"|permission denied|operation not permitted|no such file|(?:address already|connection) in use"
    r"|cannot assign requested address|command not found|has expired|(?:wrong|invalid) ownership"
    r"|構文エラー|許可がありません|そのようなファイルやディレクトリはありません|アドレスは既に使用中"
)
_COMPLAINT = re.compile(
    r"(?i)(?<!\b0 )(?<!\bno )\b(?:could ?not|couldn't|cannot|can't|unable to|failed|failure|error|invalid"
    r"|refused|denied|not found|missing|does not exist|must be|corrupt\w*|damaged|malformed|mismatch"
    r"|bad|wrong|illegal|incompatible|unexpected|short read)\b|エラー|失敗|ません"
)
# These lines only report that something else has failed, or they concern a single client's request.
_SECONDARY = re.compile(
    r"(?i)exited with (?:status|code|error)|\] aborting$|\btest failed|^job for |^see \"|action '.*' failed"
    r"|could not start server|may have more information|^\S+@\S+ (?:ERROR|FATAL): "
)
_ABOUT_CLIENT = re.compile(r"(?i)\b(?:client|connection|authentication|user|role)\b")
# A line that only says where in a file the previous message has arisen.
_LOCATION = re.compile(r"\s*(?:\w+: )?((?:at |in |on )?line \d+ of .*\bfile\b.*)")
_TRACEBACK = "Traceback (most recent call last):"
_CHAINS = ("During handling of the above", "The above exception was")


class Grade(IntEnum):
    """The degree to which a line explains a failure."""

    NONE = 0
    COMPLAINT = 1  # Its words describe a problem, but it has no severity.
    ERROR = 2
    DECISIVE = 3  # It is fatal, ends a stack trace or gives a specific reason.


def find_decisive_line(
    lines: Sequence[str], *, is_start: bool = True, minimum: Grade = Grade.COMPLAINT
) -> str:
    """Return the line that best explains a failure, without its timestamp and PID, or "" if none does.

    `lines` is the output of one start or, if `is_start` is false, that of the last seconds before a crash.
    A running application also logs errors that it survives, so those lines need a higher grade.
    """
    texts = [strip_prefix(make_plain(line)) for line in lines[-MAX_LINES:] if line.strip()]
    best = ""
    best_grade = minimum - 1
    for index, grade, text in _grade_lines(texts):
        is_final = grade is Grade.ERROR and index >= len(texts) - FINAL_LINES
        if grade > best_grade and (is_start or is_final or grade is Grade.DECISIVE):
            best = text
            best_grade = grade
    return best.strip()


def find_grave_line(lines: Sequence[str]) -> str:
    """Return the first line in which a running application reports an exhausted resource or a fatal error.

    An error about one client, or about a setting that a reload has rejected, leaves the application working.
    """
    for line in lines[-MAX_LINES:]:
        text = strip_prefix(make_plain(line))
        head = text[:MAX_GRADED_CHARS]
        is_fatal = _FATAL.search(head) and not (SPECIFIC_REASON.search(head) or _ABOUT_CLIENT.search(head))
        if (is_fatal or _EXHAUSTION.search(head)) and _grade(head) is Grade.DECISIVE:
            return text.strip()
    return ""


def lead_with(line: str, tail: str) -> str:
    """Put a decisive line in front of the last lines of an output, unless those show it early."""
    is_shown = " ".join(line.split()) in " ".join(tail.split())[: max(SHOWN_CHARS, len(line))]
    return tail if is_shown else f"{line} ({tail})"


def make_plain(line: str) -> str:
    """Return the text of a line as a terminal would show it, with the message in place of each document.

    The result may reveal a secret that the line had escaped, so the caller must mask it afterwards.
    """
    # A file that is truncated while its writer keeps it open begins with zero bytes.
    line = line.lstrip("\0").rstrip().rpartition("\r")[2]
    line = _ESCAPE_SEQUENCE.sub("", line[:MAX_READ_CHARS])
    text = replace_bodies(line)
    if text != line and line.startswith("{") and (found := _JSON_SEVERITY.search(line)):
        severity = found[1].upper()
        return f"{_SEVERITIES.get(severity, severity)}: {text}"
    return text


def strip_prefix(line: str) -> str:
    """Remove the timestamp and the process ID from the start of a line, and keep its severity."""
    line = line.rstrip()
    if stamp := _STAMP.match(line) or _SHORT_STAMP.match(line):
        line = line[stamp.end() :].removeprefix(" # ").removeprefix(": ").removeprefix(" ")
    if ids := _IDS.match(line):
        line = line[ids.end() :].lstrip()
    if (label := _LABEL.match(line)) and (ids := _IDS.match(line, label.end())):
        line = label[0] + line[ids.end() :]
    return re.sub(r"^([A-Z]+:) +", r"\1 ", line)


def _grade_lines(texts: Sequence[str]) -> Iterator[tuple[int, Grade, str]]:
    """Yield the position, the grade and the text of each message, which may span several lines."""
    index = 0
    while index < len(texts):
        text = texts[index]
        if text.endswith(_TRACEBACK):
            index = _find_end_of_traceback(texts, index)
            yield index, Grade.DECISIVE, texts[index]
        elif _EXCEPTION.match(text[:MAX_GRADED_CHARS]):
            trace = list(takewhile(_continues_trace, texts[index + 1 :]))
            roots = [line.removeprefix("Caused by: ") for line in trace if line.startswith("Caused by: ")]
            # A trace beneath a warning describes an exception that the application has handled.
            is_handled = index > 0 and re.search(r"\bWARN", texts[index - 1][:MAX_GRADED_CHARS])
            index += len(trace)
            yield index, Grade.NONE if is_handled else Grade.DECISIVE, [text, *roots][-1]
        elif location := _find_location(text, texts[index + 1 : index + 2]):
            yield index, Grade.DECISIVE, f"{text} ({location})"
        else:
            grade = _grade(text[:MAX_GRADED_CHARS])
            yield index, grade, _add_details(text, texts[index + 1 : index + 1 + _BANNER_LINES])
        index += 1


def _grade(text: str) -> Grade:
    if _HARMLESS.search(text) and not re.match(r"\W*(?:FATAL|PANIC|ERROR)\b", text):
        return Grade.NONE
    if _EXHAUSTION.search(text):
        return Grade.DECISIVE
    if SPECIFIC_REASON.search(text):
        return Grade.NONE if re.match(r"\S+@\S+ ", text) else Grade.DECISIVE
    if _SECONDARY.search(text) or text[:1].isspace():
        return Grade.NONE
    if _FATAL.search(text):
        return Grade.DECISIVE
    if _ERROR.search(text):
        return Grade.ERROR
    return Grade.COMPLAINT if _COMPLAINT.search(text) else Grade.NONE


def _find_location(text: str, following: Sequence[str]) -> str:
    """Return the place in a file that the next line gives for a message other than a warning, or ""."""
    found = _LOCATION.match("".join(following)[:MAX_GRADED_CHARS])
    return found[1] if found and not _HARMLESS.search(text[:MAX_GRADED_CHARS]) else ""


def _add_details(text: str, following: Sequence[str]) -> str:
    """Join a heading with the lines that it introduces."""
    if text.endswith(":"):
        return " ".join([text, *(line.strip() for line in islice(following, 1))])
    if text.endswith("***") and following:
        details = takewhile(lambda line: not line.endswith("***"), following)
        return f"{text.strip('* ')}: {'; '.join(line.strip('> ') for line in details)}"
    return text


def _find_end_of_traceback(texts: Sequence[str], start: int) -> int:
    """Return the position of the exception with which a Python traceback, or a chain of them, ends."""
    end = start
    for index in range(start + 1, len(texts)):
        text = texts[index]
        if text[:1].isspace() or text.endswith(_TRACEBACK) or text.startswith(_CHAINS):
            continue
        end = index
        if not "".join(texts[index + 1 : index + 2]).startswith(_CHAINS):
            break
    return end


def _continues_trace(text: str) -> bool:
    return text.lstrip().startswith(("at ", "... ", "Caused by: ", "Suppressed: "))
