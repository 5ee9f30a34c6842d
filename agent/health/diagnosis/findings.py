"""Selects the cause of a resource's failure from the collected findings. There is no I/O.

Invariants:
- A fact is the cause only if an error of the application, or the failure of the kit's own action, agrees with
  it. An error that the application has outlived proves nothing. Any other fact is only an observation.
- A connection that this host has aborted is never a cause, because a failover resets those of its address.
- Secrets must be masked before the findings are passed in, because quotations are cut here.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from agent.api.reports import causes
from agent.api.reports.causes import Cause, Observation
from agent.core.messages import MAX_REASON_LENGTH, shorten_reason
from agent.core.text.output import join_output
from agent.system.files.free_space import Space
from agent.system.text import one_line
from recovery_kits.linux.sockets import PortHolder
from recovery_kits.sdk.log_lines import (
    MAX_GRADED_CHARS,
    Evidence,
    Grade,
    find_grave_line,
    select_evidence,
    strip_prefix,
)

FULL_BYTES = 1 << 20  # With less free space, a filesystem counts as full even if no error says so.
MAX_PATHS = 4
MAX_PROOFS = 2
SAME_CHARS = 40  # A text that has this much of a line is taken to quote it.
NO_SPACE = re.compile(
    r"(?i)no space left|disk (?:is )?full|\bENOSPC\b|\b(?:errno|errcode|(?:got|os|system) error):? 28\b"
    r"|空き領域がありません"
)
# The kernel gives that error for a lack of semaphores or of inotify watches too.
_ABOUT_FILE = re.compile(r"(?i)writ|disk|\w/\w|書き込")
READ_ONLY = re.compile(
    r"(?i)read-only file ?system|\bEROFS\b|\b(?:errno|errcode|error number):? 30\b"
    r"|読み込み専用ファイルシステム"
)
_IN_USE = re.compile(
    r"(?i)(?:address already|connection) in use|\bEADDRINUSE\b|port \d+ (?:is|was) already"
    r"|アドレスは既に使用中"
)
_PROOFS = {
    causes.DISK_FULL: NO_SPACE,
    causes.NO_INODES: NO_SPACE,
    causes.READ_ONLY: READ_ONLY,
    causes.PORT_TAKEN: _IN_USE,
}
# systemd reports an unknown account with the error ESRCH, whose text is misleading.
_NO_ACCOUNT = re.compile(r"Failed to determine (user|group) credentials: No such process")
_ABORTED = re.compile(r"(?i)software caused connection abort|\bECONNABORTED\b")
_PORT = re.compile(r"(?:\S:|\bport:? |', )(\d{1,5})\b")
_PATH = re.compile(r"(?<![\w./])/[\w.@+/-]+")
# The parts of a message that differ between two attempts: a PID, and the request that a web server appends.
_VOLATILE = re.compile(r"(?i) ?[(\[]pid[ :=]*\d+[)\]]|, client: .*")

_Values = dict[str, str | list[str]]


@dataclass(frozen=True, kw_only=True)
class Filesystem:
    """The state of a filesystem that the resource depends on, or that its output points to."""

    path: str
    is_dependency: bool  # The resource provides it, or depends on the resource that does.
    is_own: bool = False  # The resource itself provides it, so its own check has failed to write there.
    is_named: bool = False  # An error names a file on it.
    is_read_only: bool = False  # It is mounted read-only, although a dependency is not configured so.
    space: Space | None = None


@dataclass(kw_only=True)
class Findings:
    """Everything that is known about one failure. It grows as the diagnosis proceeds."""

    detail: str  # The reason that the kit has given.
    is_start: bool  # The output covers a start, rather than the last seconds of a run.
    has_failed: bool = True  # False for an inconclusive action, which needs a fact or a grave error.
    output: str = ""  # The output that explains `detail`.
    lines: list[str] = field(default_factory=list)  # The output of the kit and its commands.
    logs: list[list[str]] = field(default_factory=list)  # The lines of the journal and of each other log.
    answer: str = ""  # The failure of the latest health check.
    answer_output: str = ""  # The output of that check's command.
    responds: bool = False  # That failure is a response, so the application is running.
    hangs: bool = False  # That failure is the timeout of an HTTP request.
    expired_target: str = ""  # The target of a health check that has met an expired certificate.
    out_of_memory: str = ""  # The unit or process that was killed for lack of memory.
    exit: str = ""  # The supervisor's statement about the application's abnormal end.
    is_killed: bool = False  # That end was a SIGKILL.
    has_signal: bool = False  # That end was any signal.
    has_oom_kills: bool = False  # Since the start, the kernel has killed some process for lack of memory.
    names_oom_victims: bool = False  # The kernel's log says which processes those were.
    filesystems: list[Filesystem] = field(default_factory=list)
    port_holders: dict[int, PortHolder] = field(default_factory=dict)
    own_ports: Sequence[int] = ()  # The ports on which the resource is known to serve.
    broken_scripts: dict[str, str] = field(default_factory=dict)  # The problem of each script's #! line.
    suspended: str = ""  # The name of a process of the resource that a signal has suspended.

    @property
    def all_lines(self) -> list[str]:
        """Return the output of all sources."""
        return [line for lines in (self.lines, *self.logs) for line in lines]

    def search(self, error: re.Pattern[str]) -> list[str]:
        """Return the lines of the output and the kit's reason that contain `error`."""
        return list(filter(error.search, (*self.all_lines, join_output(self.detail, self.output))))

    def list_named_paths(self) -> list[str]:
        """Return the first absolute paths in the errors about a full or read-only filesystem."""
        texts = (*self.search(NO_SPACE), *self.search(READ_ONLY))
        paths = (path for text in texts for path in _PATH.findall(text))
        # A program puts its own path in front of its errors.
        return list(dict.fromkeys(path for path in paths if "bin/" not in path))[:MAX_PATHS]

    def list_contested_ports(self) -> list[int] | None:
        """Return the ports in and after the first error about an address in use, or None without one."""
        texts = [*map(strip_prefix, self.all_lines), join_output(self.detail, self.output)]
        for index, text in enumerate(texts):
            if _IN_USE.search(text):
                numbers = _PORT.findall(" ".join(texts[index : index + 2]))
                return list(dict.fromkeys(map(int, numbers)))
        return None


def select_cause(findings: Findings) -> Cause | None:
    """Return the most decisive cause, without its node and resource, or None if nothing has failed."""
    evidence = _select_evidence(findings)
    facts = list(_list_facts(findings, evidence))
    proved = next((fact for fact, is_proved in facts if is_proved), None)
    if (cause := _describe(findings, evidence, proved)) is None:
        return None
    is_answer = findings.answer and (findings.responds or not findings.detail)
    reason = f"its health check of {findings.answer}" if is_answer else findings.exit or findings.detail
    # One filesystem can be known by several paths.
    observations = [
        fact for fact, _ in facts if fact != proved and not (cause.is_fact and fact.id == cause.id)
    ]
    if findings.has_signal and cause.id in (causes.LOG_LINE, causes.CHECK_ANSWER):
        observations.append(Observation(id=causes.OBSERVED, values={"why": _quote(findings.exit)}))
    proof = _PROOFS.get(
        cause.id
    )  # Beside the errors that prove a cause, the other lines would only distract.
    lines = [line for line in evidence.lines if proof and proof.search(line)][:MAX_PROOFS] or evidence.lines
    return replace(
        cause,
        reason=_quote(reason),
        lines=[_quote(line, MAX_GRADED_CHARS) for line in lines],
        observations=[item for index, item in enumerate(observations) if item not in observations[:index]],
    )


def _describe(findings: Findings, evidence: Evidence, proved: Observation | None) -> Cause | None:
    line = _quote(evidence.quote)
    answer = _quote(join_output(findings.answer, findings.answer_output))
    if proved is not None:
        return Cause(id=proved.id, values=proved.values, evidence=line or answer)
    if not (findings.has_failed or (findings.answer and evidence.lines)):
        return None
    # A running application also logs errors about its clients' requests, and a signal allows no last words.
    is_doubtful = findings.responds or findings.has_signal
    if line and (not is_doubtful or (findings.has_failed and evidence.grade >= Grade.EXCEPTION)):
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
    is_shown = any(" ".join(text.split())[:SAME_CHARS] in _quote(findings.output) for text in evidence.lines)
    output = "" if is_shown or (findings.exit and evidence.lines) else _quote(findings.output)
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


def _select_evidence(findings: Findings) -> Evidence:
    if findings.is_killed and not findings.is_start:  # The application had no opportunity to comment.
        return Evidence()
    sources = [drop_aborted_connections(lines) for lines in (findings.lines, *findings.logs)]
    if not (findings.has_failed or findings.responds):  # The application may only be slow.
        line = next(filter(None, map(find_grave_line, sources)), "")
        return Evidence((line,), line, Grade.FATAL, (line,)) if line else Evidence()
    if findings.hangs:
        sources = [list(filter(_may_explain_hang, lines)) for lines in sources]
    is_running = findings.responds or findings.hangs or bool(findings.suspended)
    return select_evidence(*sources, is_start=findings.is_start, has_ended=not is_running)


def _list_facts(findings: Findings, evidence: Evidence) -> Iterator[tuple[Observation, bool]]:
    """Yield each verified fact, most decisive first, and whether it is proved to be the cause."""
    own = join_output(findings.detail, "" if evidence.lines and findings.has_failed else findings.output)
    errors = "\n".join((*evidence.final_errors, own))
    yield from _list_filesystem_facts(findings, errors)
    if findings.out_of_memory:
        yield Observation(id=causes.OUT_OF_MEMORY, values={"unit": findings.out_of_memory}), True
    for port, holder in findings.port_holders.items():
        values: _Values = {"port": str(port), "program": holder.program, "pid": str(holder.pid)}
        is_agreed = bool(_IN_USE.search(errors)) or str(port) in _PORT.findall(errors)
        yield Observation(id=causes.PORT_TAKEN, values=values), is_agreed or port in findings.own_ports
    if findings.expired_target:
        yield Observation(id=causes.CERTIFICATE_EXPIRED, values={"target": findings.expired_target}), True
    yield from _list_hidden_facts(findings, evidence)


def _list_filesystem_facts(findings: Findings, errors: str) -> Iterator[tuple[Observation, bool]]:
    """Yield each filesystem that refuses writes, and whether one of the `errors` agrees with that."""
    is_reported = bool(findings.search(NO_SPACE))
    filesystems = sorted(findings.filesystems, key=_rank_filesystem)
    named = {item.path for item in filesystems if item.is_named and _find_shortage(item, is_reported=True)}
    has_named = any(item.is_named for item in filesystems)
    no_space_errors = list(filter(NO_SPACE.search, errors.splitlines()))
    for filesystem in filesystems:
        values: _Values = {"path": filesystem.path}
        is_used = filesystem.is_named or filesystem.is_dependency
        if filesystem.is_read_only and is_used:
            yield (
                Observation(id=causes.READ_ONLY, values=values),
                filesystem.is_own or bool(READ_ONLY.search(errors)),
            )
        elif (is_used or is_reported) and (
            shortage := _find_shortage(filesystem, is_reported=is_reported and is_used)
        ):
            # A link may lead from a named file to this filesystem, but only a full one is blamed for that.
            is_full = bool(_find_shortage(filesystem, is_reported=False))
            is_meant = filesystem.path in named if named else is_full or not has_named
            is_agreed = any(is_full or filesystem.is_named or _ABOUT_FILE.search(e) for e in no_space_errors)
            yield Observation(id=shortage, values=values), filesystem.is_own or (is_meant and is_agreed)


def _list_hidden_facts(findings: Findings, evidence: Evidence) -> Iterator[tuple[Observation, bool]]:
    """Yield the facts that the system reports with a misleading error or none, as `_list_facts` does."""
    if account := _NO_ACCOUNT.search("\n".join(evidence.lines)):
        why = f"the {account[1]} that its unit names in {account[1].capitalize()}= does not exist"
        yield Observation(id=causes.OBSERVED, values={"why": why}), True
    for script, problem in findings.broken_scripts.items():
        is_agreed = script in "\n".join(evidence.lines) or script in findings.detail
        yield Observation(id=causes.OBSERVED, values={"why": _quote(problem)}), is_agreed
    if findings.suspended and findings.has_failed:
        why = f"its process {findings.suspended} is suspended, as by SIGSTOP"
        yield (
            Observation(id=causes.OBSERVED, values={"why": why}),
            not findings.responds and not findings.exit,
        )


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


def _quote(text: str, max_length: int = MAX_REASON_LENGTH) -> str:
    stable = _VOLATILE.sub("", text[: 4 * MAX_GRADED_CHARS])
    return shorten_reason(" ".join(one_line(stable).split()), max_length)
