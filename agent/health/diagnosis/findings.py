"""Selects the cause of a resource's failure from the collected findings. There is no I/O.

Invariants:
- A fact is a cause only if it concerns the resource. A filesystem that the resource does not depend on, and a
  port, need an error in the resource's own output that points to them.
- A fact about a dependency yields to an error that names a different, specific reason.
- A connection that this host has aborted is never a cause, because a failover resets those of its address.
- Secrets must be masked before the findings are passed in, because quotations are cut here.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from agent.api.reports import causes
from agent.api.reports.causes import Cause
from agent.core.messages import shorten_reason
from agent.core.text.output import join_output
from agent.system.files.free_space import Space
from agent.system.text import one_line
from recovery_kits.linux.sockets import PortHolder
from recovery_kits.sdk.log_lines import (
    MAX_GRADED_CHARS,
    SPECIFIC_REASON,
    Grade,
    find_decisive_line,
    find_grave_line,
    strip_prefix,
)

FULL_BYTES = 1 << 20  # With less free space, a filesystem counts as full even if no error says so.
MAX_PATHS = 4
NO_SPACE = re.compile(
    r"(?i)no space left|disk (?:is )?full|\bENOSPC\b|\b(?:errno|errcode|error):? 28\b"
    r"|空き領域がありません"
)
READ_ONLY = re.compile(
    r"(?i)read-only file ?system|\bEROFS\b|\b(?:errno|errcode|error number):? 30\b"
    r"|読み込み専用ファイルシステム"
)
_IN_USE = re.compile(
    r"(?i)(?:address already|connection) in use|\bEADDRINUSE\b|port \d+ (?:is|was) already"
    r"|アドレスは既に使用中"
)
# systemd reports an unknown account with the error ESRCH, whose text is misleading.
_NO_ACCOUNT = re.compile(r"Failed to determine (user|group) credentials: No such process")
_ABORTED = re.compile(r"(?i)software caused connection abort|\bECONNABORTED\b")
_PORT = re.compile(r"(?:\S:|\bport:? |', )(\d{1,5})\b")
_PATH = re.compile(r"(?<![\w./])/[\w.@+/-]+")
# The parts of a message that differ between two attempts: a PID, and the request that a web server appends.
_VOLATILE = re.compile(r"(?i) ?[(\[]pid[ :=]*\d+[)\]]|, client: .*")

_Fact = tuple[str, dict[str, str]]  # The ID and the values of a cause.


@dataclass(frozen=True, kw_only=True)
class Filesystem:
    """The state of a filesystem that the resource depends on, or that its output points to."""

    path: str
    is_dependency: bool  # The resource provides it, or depends on the resource that does.
    is_named: bool = False  # An error names a file on it.
    is_read_only: bool = False  # It is mounted read-only, although a dependency is not configured so.
    space: Space | None = None


@dataclass(kw_only=True)
class Findings:
    """Everything that is known about one failure. It grows as the diagnosis proceeds."""

    detail: str  # The reason that the kit has given.
    is_start: bool  # `lines` covers a start, rather than the last seconds of a run.
    has_failed: bool = True  # False for an inconclusive action, which needs a fact or a grave error.
    output: str = ""  # The output that explains `detail`.
    lines: list[str] = field(default_factory=list)
    answer: str = ""  # The failure of the latest health check.
    answer_output: str = ""  # The output of that check's command.
    responds: bool = False  # That failure is a response, so the application is running.
    hangs: bool = False  # That failure is the timeout of an HTTP request.
    expired_target: str = ""  # The target of a health check that has met an expired certificate.
    out_of_memory: str = ""  # The unit or process that was killed for lack of memory.
    exit: str = ""  # The supervisor's statement about the application's abnormal end.
    is_killed: bool = False  # That end was a SIGKILL.
    has_oom_kills: bool = False  # Since the start, the kernel has killed some process for lack of memory.
    names_oom_victims: bool = False  # The kernel's log says which processes those were.
    filesystems: list[Filesystem] = field(default_factory=list)
    port_holders: dict[int, PortHolder] = field(default_factory=dict)

    @property
    def is_silent(self) -> bool:
        """Return whether the latest health check got no response."""
        return bool(self.answer) and not self.responds

    def search(self, error: re.Pattern[str]) -> list[str]:
        """Return the lines of the output and the kit's reason that contain `error`."""
        return [text for text in (*self.lines, join_output(self.detail, self.output)) if error.search(text)]

    def list_named_paths(self) -> list[str]:
        """Return the first absolute paths in the errors about a full or read-only filesystem."""
        texts = (*self.search(NO_SPACE), *self.search(READ_ONLY))
        paths = (path for text in texts for path in _PATH.findall(text))
        # A program puts its own path in front of its errors.
        return list(dict.fromkeys(path for path in paths if "bin/" not in path))[:MAX_PATHS]

    def list_contested_ports(self) -> list[int] | None:
        """Return the ports in and after the first error about an address in use, or None without one."""
        texts = [*map(strip_prefix, self.lines), join_output(self.detail, self.output)]
        for index, text in enumerate(texts):
            if _IN_USE.search(text):
                numbers = _PORT.findall(" ".join(texts[index : index + 2]))
                return list(dict.fromkeys(map(int, numbers)))
        return None


def select_cause(findings: Findings) -> Cause | None:
    """Return the most decisive cause, without its node and resource, or None if nothing has failed."""
    cause = _select(findings)
    is_answer = findings.answer and (findings.responds or not findings.detail)
    reason = f"its health check of {findings.answer}" if is_answer else findings.exit or findings.detail
    return cause and replace(cause, reason=_quote(reason))


def _select(findings: Findings) -> Cause | None:
    line = _quote(_find_line(findings))
    answer = _quote(join_output(findings.answer, findings.answer_output))
    facts = list(_list_shown_facts(findings))
    if not (findings.is_killed or SPECIFIC_REASON.search(line)):
        facts += _list_unusable_dependencies(findings)
    if facts:
        id_, values = facts[0]
        return Cause(id=id_, values={**values}, evidence=line or answer)
    if not findings.has_failed:
        is_explained = line and findings.is_silent
        return Cause(id=causes.LOG_LINE, values={"line": line}, evidence=answer) if is_explained else None
    if account := _NO_ACCOUNT.search(line):
        why = f"the {account[1]} that its unit names in {account[1].capitalize()}= does not exist"
        return Cause(id=causes.OBSERVED, values={"why": why}, evidence=line)
    # A running application also logs errors about its clients' requests.
    if line and not (findings.responds and not _find_line(findings, Grade.DECISIVE)):
        return Cause(id=causes.LOG_LINE, values={"line": line}, evidence=answer)
    if findings.is_killed and findings.has_oom_kills and not findings.names_oom_victims:
        # The counter covers the whole host, so it does not prove that the application was the victim.
        why = f"{findings.exit} while the kernel was killing processes for lack of memory"
        return Cause(id=causes.OBSERVED, values={"why": _quote(why)})
    if answer and (findings.responds or not findings.exit):
        output = _quote(findings.answer_output)
        return Cause(
            id=causes.CHECK_ANSWER, values={"answer": _quote(findings.answer)}, evidence=line, output=output
        )
    output = "" if findings.exit else _quote(findings.output)
    return Cause(id=causes.OBSERVED, values={"why": _quote(findings.exit or findings.detail)}, output=output)


def drop_aborted_connections(lines: Sequence[str]) -> list[str]:
    """Return the lines without the errors and tracebacks about connections that this host has reset."""
    kept = list[str]()
    for line in lines:
        if not _ABORTED.search(line):
            kept.append(line)
            continue
        start = len(kept) - 1
        while start > 0 and strip_prefix(kept[start])[:1].isspace():
            start -= 1
        if kept and "Traceback (most recent call last)" in kept[start]:
            del kept[start:]
    return kept


def _may_explain_hang(line: str) -> bool:
    """Return whether a line is not about one client's request, or else names a backend or a shortage."""
    return ", client: " not in line or ", upstream: " in line or bool(find_grave_line([line]))


def _find_line(findings: Findings, minimum: Grade = Grade.COMPLAINT) -> str:
    if findings.is_killed and not findings.is_start:  # The application had no opportunity to comment.
        return ""
    lines = drop_aborted_connections(findings.lines)
    if findings.is_silent and not findings.has_failed:  # The application may only be slow.
        return find_grave_line(lines)
    if findings.responds and minimum is Grade.DECISIVE:
        lines = [line for line in lines if ", client: " not in line]
    if findings.hangs:
        lines = list(filter(_may_explain_hang, lines))
    return find_decisive_line(lines, is_start=findings.is_start, minimum=minimum)


def _list_shown_facts(findings: Findings) -> Iterator[_Fact]:
    """Yield the verified facts to which the application's output, its supervisor or its check points."""
    ordered = sorted(findings.filesystems, key=_rank_filesystem)
    for filesystem in ordered if findings.search(NO_SPACE) else ():
        if shortage := _find_shortage(
            filesystem, is_reported=filesystem.is_named or filesystem.is_dependency
        ):
            yield shortage, {"path": filesystem.path}
    for filesystem in ordered if findings.search(READ_ONLY) else ():
        if filesystem.is_read_only and (filesystem.is_named or filesystem.is_dependency):
            yield causes.READ_ONLY, {"path": filesystem.path}
    if findings.out_of_memory:
        yield causes.OUT_OF_MEMORY, {"unit": findings.out_of_memory}
    for port, holder in findings.port_holders.items():
        yield causes.PORT_TAKEN, {"port": str(port), "program": holder.program, "pid": str(holder.pid)}
    if findings.expired_target:
        yield causes.CERTIFICATE_EXPIRED, {"target": findings.expired_target}


def _list_unusable_dependencies(findings: Findings) -> Iterator[_Fact]:
    """Yield the dependencies to which the application cannot write, and on which it may be unable to log."""
    for filesystem in findings.filesystems:
        if filesystem.is_dependency and filesystem.is_read_only:
            yield causes.READ_ONLY, {"path": filesystem.path}
        elif filesystem.is_dependency and (shortage := _find_shortage(filesystem, is_reported=False)):
            yield shortage, {"path": filesystem.path}


def _rank_filesystem(filesystem: Filesystem) -> tuple[bool, bool]:
    return not _find_shortage(filesystem, is_reported=False), not filesystem.is_dependency


def _find_shortage(filesystem: Filesystem, *, is_reported: bool) -> str:
    """Return the ID for what a filesystem has run out of, or "".

    An application deletes a file that it could not complete, so after its error some room may be left.
    """
    space = filesystem.space
    if space is None or not space.size_bytes or filesystem.is_read_only:
        return ""
    if space.is_nearly_full and space.free_bytes < FULL_BYTES:
        return causes.DISK_FULL
    if space.inodes and not space.free_inodes:
        return causes.NO_INODES
    if is_reported and space.is_nearly_full:
        return causes.DISK_FULL
    return causes.NO_INODES if is_reported and space.is_low_on_inodes() else ""


def _quote(text: str) -> str:
    stable = _VOLATILE.sub("", text[: 4 * MAX_GRADED_CHARS])
    return shorten_reason(" ".join(one_line(stable).split()))
