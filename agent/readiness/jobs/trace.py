"""Follows a job through the scripts that it calls, as it would run on a standby. The functions block.

Invariants:
- Nothing is executed, and no file below one of the hierarchy's directories is accessed.
- On a network share, only what may be a script is accessed, because the share may hang or be automounted.
- A trace that reaches a bound says so, with a mention of no directory.
"""

import os
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path, PurePath
from typing import NamedTuple

from agent.executor.starts.data_placement import MAX_LINKS
from agent.readiness.jobs.schedules import MAX_FILE_BYTES, Job, find_home, read_text
from agent.readiness.jobs.shell import ANY, FAILS, Outcomes, interpret
from agent.system.files import user_paths
from agent.system.processes.programs import PATH
from recovery_kits.filesystem.mounts import is_below

MAX_SCRIPTS = 100  # The different scripts of one job.
MAX_NESTING = 5
MAX_WORD_CHARACTERS = 8_192
MAX_CHARACTERS = 2_000_000  # In the scripts and the expanded words of one job.
# A job that names only such a parent of the data serves the whole host.
_HOST_DIRECTORIES = frozenset({"/", "/etc", "/mnt", "/run", "/tmp", "/usr", "/var", "/var/lib", "/var/spool"})  # noqa: S108
_PATH = re.compile(r"(?:(?<![\w/.*)}$-])|(?<=^-\w))/[^\0\s\"'`:;,=|&<>(){}$]*")
_ASSIGNMENT = re.compile(r"([A-Za-z_]\w*)=(.*)", re.DOTALL)
_REFERENCE = re.compile(r"\$(?:\{(\w+)(?::?[-=]([^}]{0,200}))?\}|([A-Za-z_]\w*|[\d@*]))")
# NUL separates the words of a command.
_EXCLUSION = re.compile(
    r"(?<![^\0])(?:(?:--(?:exclude|(?:add-)?prune)[\w-]*|PRUNEPATHS)[=\0][^\0]*|-path\0[^\0]*\0-prune)"
)
_INTERPRETER = re.compile(r"\.|source|(?:ba|da|k|z)?sh|(?:python|php|perl|ruby|node)[\d.]*")
_SHELL = re.compile(r"#!.*\b(?:ba|da|k|z)?sh\b")
_COPYING = re.compile(r"(?<![\w.-])(?:\w*sync|rclone|tar|restic|borg|duplicity|s?cp|zip)(?![\w./-])")
_DECLARATIONS = frozenset({"export", "local", "readonly", "declare"})
_WRAPPERS = frozenset({"sudo", "command", "env", "nice", "timeout"})


@dataclass(frozen=True, kw_only=True)
class Subject:
    """The hierarchy whose jobs are sought."""

    name: str
    directories: Sequence[str]  # The directories that the jobs may name.
    mount_points: Collection[str]  # The directories that are mounted only where the hierarchy runs.
    units: Collection[str]  # The units that run only there.

    def is_own_unit(self, unit: str) -> bool:
        """Return whether a unit is active only where the hierarchy runs."""
        own = {*self.units, f"kagemusha-active@{self.name}.target"}
        return unit in own or f"{unit}.service" in own


class Mention(NamedTuple):
    """A place at which a job names one of the directories."""

    directory: str  # It is "" if the trace has reached a bound, so that the job may name any.
    files: tuple[str, ...]  # The job's file, and the scripts that lead to the place.
    may_copy: bool  # The command is a program for copies or backups.


@dataclass
class Trace:
    """The commands of one job that can run on a standby."""

    mentions: list[Mention] = field(default_factory=list)
    guards: int = 0  # The number of tests that fail on a standby.


class HostView:
    """The facts that some traces have read from this host. The traces hold while those facts do."""

    def __init__(self) -> None:
        self._facts = dict[tuple[Callable[[str], str | None], str], str | None]()

    def read(self, reader: Callable[[str], str | None], name: str) -> str | None:
        """Return the result of `reader(name)`, which is called only once."""
        if (reader, name) not in self._facts:
            self._facts[reader, name] = reader(name)
        return self._facts[reader, name]

    def is_current(self) -> bool:
        """Read the facts again in their order, so that no changed link is followed, and compare them."""
        return all(reader(name) == fact for (reader, name), fact in self._facts.items())


def trace_job(job: Job, subject: Subject, shares: Collection[str], host: HostView) -> Trace:
    """Return what a job does on a standby. `shares` are the mount points of the network filesystems."""
    conditions = map(os.path.normpath, job.mount_conditions)
    if any(map(subject.is_own_unit, job.ties)) or any(path in subject.mount_points for path in conditions):
        return Trace(guards=1)
    tracer = _Tracer(job, subject, shares, host)
    interpret(job.command, tracer.execute)
    if job.kind == "timer" and not tracer.trace.guards:  # Unlike a table's, its settings serve only this job.
        tracer.record([job.directory, *job.variables.values()])
    return tracer.trace


def is_shell_script(text: str) -> bool:
    """Return whether a shell runs a file that begins with `text`."""
    return not text.startswith("#!") or _SHELL.match(text) is not None


class _Tracer:
    """The state of the shells that run one job."""

    def __init__(self, job: Job, subject: Subject, shares: Collection[str], host: HostView) -> None:
        self.trace = Trace()
        # systemctl does not show the prefix "+", which runs one command of a service as root.
        self._may_be_root = job.user in {"root", "0"} or job.kind == "timer"
        self._subject = subject
        self._shares = shares
        self._host = host
        # Scripts repeat their words, and each call of a function repeats its commands.
        self._resolve = cache(self._follow_links)
        self._find_script = cache(self._search_script)
        self._find_mentions = cache(self._list_mentions)
        self._variables = {"HOME": host.read(find_home, job.user) or "/", **job.variables}
        self._directory = job.directory if job.directory.startswith("/") else ""  # `cd` changes it.
        self._files = (job.file, *job.service_files)
        self._scripts = set[str]()
        self._nesting = 0
        self._characters = 0

    def execute(self, raw_words: Sequence[str]) -> Outcomes:
        """Record what a simple command names, follow its scripts, and return its outcomes on a standby."""
        words = [self._expand(word) for word in raw_words if self._characters < MAX_CHARACTERS]
        if len(words) < len(raw_words):
            return self._give_up()
        assignments = [found for word in words if (found := _ASSIGNMENT.fullmatch(word))]
        self._variables |= {found[1]: found[2] for found in assignments}
        command = [word for word in words if not _ASSIGNMENT.fullmatch(word)]
        if not command or command[0] in _DECLARATIONS:
            for found in assignments:
                for substitution in re.findall(r"\$\((.*)\)|`(.*)`", found[2], re.DOTALL):
                    self._nest("".join(substitution))
            return ANY
        if self._is_guard(command):
            self.trace.guards += 1
            return FAILS
        guards = self.trace.guards
        outcomes = self._follow(command)
        if self.trace.guards == guards:  # A guarded script decides what happens to its arguments.
            self.record(words)
        if command[0] == "cd" and command[1:]:
            self._directory = self._make_absolute(command[-1])
        return outcomes

    def _give_up(self) -> Outcomes:
        """Record that a bound keeps the trace from examining a part of the job."""
        self.trace.mentions.append(Mention("", self._files, may_copy=False))
        return ANY

    def _expand(self, word: str) -> str:
        """Return a word without its quotes, and with the values of the known variables."""

        def look_up(reference: re.Match[str]) -> str:
            return self._variables.get(reference[1] or reference[3]) or reference[2] or reference[0]

        word = re.sub(r"^~(?=/|$)", "$HOME", word[:MAX_WORD_CHARACTERS])
        word = _REFERENCE.sub(look_up, word)[:MAX_WORD_CHARACTERS]
        self._characters += len(word)
        return re.sub(r"""\\(.)|'([^']*)'|"([^"]*)"|\0""", r"\1\2\3", word)

    def _make_absolute(self, path: str) -> str:
        return _normalize(str(PurePath(self._directory or self._variables["HOME"], path)))

    def _is_guard(self, command: Sequence[str]) -> bool:
        names = [PurePath(word).name for word in command]
        programs = names if names[0] in _WRAPPERS else names[:1]
        if "mountpoint" in programs or ("findmnt" in programs and {"-T", "--target"}.isdisjoint(command)):
            return any(_normalize(word.partition(">")[0]) in self._subject.mount_points for word in command)
        if "is-active" not in command:
            return False
        if "systemctl" in programs:
            return any(map(self._subject.is_own_unit, command))
        can_reach_agent = self._may_be_root or names[0] == "sudo"
        return "kage" in programs and can_reach_agent and self._subject.name in command

    def _follow(self, command: Sequence[str]) -> Outcomes:
        """Trace the scripts among a command's words, and return the outcomes of one that is the command."""
        outcomes = ANY
        is_interpreted = False
        for index, word in enumerate(command):
            if index and re.fullmatch(r"-\w*c|--command", command[index - 1]) and " " in word:
                self._nest(word)
            elif not word.startswith("-") and (script := self._read_script(word, index, is_interpreted)):
                result = self._run_script(*script, command[index + 1 :])
                outcomes = result if index == 0 else outcomes
            if not word.startswith("-"):
                is_interpreted = _INTERPRETER.fullmatch(word.rpartition("/")[2]) is not None
        return outcomes

    def _read_script(self, word: str, index: int, is_interpreted: bool) -> tuple[str, str] | None:
        """Return the path and the text of the script that a word names, if it names one."""
        if not re.fullmatch(r"[\w/.+@ -]+", word):
            return None
        paths = [self._make_absolute(word)] if "/" in word or is_interpreted else []
        if "/" not in word and (index == 0 or self._nesting == 0):
            search_path = f"{self._variables.get('PATH', '')}:{PATH}".split(":")
            paths += [f"{directory}/{word}" for directory in search_path if directory.startswith("/")]
        is_program = index == 0 or is_interpreted or word.endswith(".sh")
        return self._find_script(tuple(path for path in paths if path not in self._files[1:]), is_program)

    def _search_script(self, paths: Sequence[str], is_program: bool) -> tuple[str, str] | None:
        """Return the path and the text of the first of `paths` that exists, if that is a script."""
        avoided = [*self._subject.directories, *([] if is_program else self._shares)]
        for path in paths:
            if any(is_below(self._resolve(path), directory) for directory in avoided):
                continue
            if kind := self._host.read(_read_kind, path):
                is_script = kind == "script" or (kind == "text" and is_program)
                text = self._host.read(_read_whole, path) if is_script else None
                return None if text is None else (path, text)
        return None

    def _run_script(self, path: str, text: str, arguments: Sequence[str]) -> Outcomes:
        self._scripts.add(path)
        self._characters += len(text)
        if len(self._scripts) > MAX_SCRIPTS or len(text.encode()) >= MAX_FILE_BYTES:
            return self._give_up()
        outer_files = self._files
        outer_variables = self._variables
        self._files = (*outer_files, path)
        parameters = {str(number): value for number, value in enumerate([path, *arguments][:10])}
        parameters |= dict.fromkeys("@*", " ".join(arguments))
        self._variables = outer_variables | parameters
        outcomes = ANY
        if is_shell_script(text) and not path.endswith((".py", ".php", ".pl", ".rb", ".js")):
            outcomes = self._nest(text)
        else:
            self._scan_program(text)
        self._files = outer_files
        # A script that the shell sources sets the caller's variables.
        self._variables = outer_variables | {
            name: value for name, value in self._variables.items() if name not in parameters
        }
        return outcomes

    def _nest(self, text: str) -> Outcomes:
        if self._nesting >= MAX_NESTING:
            return self._give_up()
        self._nesting += 1
        outcomes = interpret(text, self.execute)
        self._nesting -= 1
        return outcomes

    def _scan_program(self, text: str) -> None:
        """Search a program in another language than the shell's, in which any guard is taken to work."""
        code = re.sub(r"(?m)^[ \t]*(?:#|//).*", "", text)
        name = re.escape(self._subject.name)
        if re.search(rf"\bis-active\W+{name}(?![\w.-])|\bismount\(|\b(?:mountpoint|findmnt)\W+-", code):
            self.trace.guards += 1
        else:
            self.record([code])

    def record(self, words: Sequence[str]) -> None:
        """Add the directories that a command names."""
        found = self._find_mentions("\0".join(words), self._directory, self._variables["HOME"])
        self.trace.mentions += [Mention(directory, self._files, may_copy) for directory, may_copy in found]

    def _list_mentions(self, text: str, working: str, home: str) -> list[tuple[str, bool]]:
        """Return each directory that a command names, and whether it may copy. Then a parent counts too."""
        excluded = [
            _normalize(path.rstrip("*")) for path in _PATH.findall(" ".join(_EXCLUSION.findall(text)))
        ]
        paths = set(_list_paths(_EXCLUSION.sub("", text).split("\0"), working, home))
        paths |= set(map(self._resolve, paths))
        may_copy = _COPYING.search(text) is not None
        found = list[tuple[str, bool]]()
        for directory in self._subject.directories:
            counts_parents = may_copy and not any(is_below(directory, path) for path in excluded)
            if any(_selects(path, directory, counts_parents=counts_parents) for path in paths):
                found.append((directory, may_copy))
        return found

    def _follow_links(self, path: str) -> str:
        """Return a path with its links resolved, up to where it enters the hierarchy's data or a share."""
        parts = list(PurePath(path).parts[1:])
        real = "/"
        links = 0
        while parts and links < MAX_LINKS:
            real = _normalize(f"{real}/{parts.pop(0)}")
            if real in self._subject.directories or real in self._shares:
                break
            if target := self._host.read(_read_link, real):
                parts[:0] = PurePath(real).parent.joinpath(target).parts[1:]
                real = "/"
                links += 1
        return _normalize("/".join([real, *parts]))


def _read_link(path: str) -> str | None:
    with suppress(OSError):  # The entry is not a link.
        return str(Path(path).readlink())
    return None


def _read_kind(path: str) -> str | None:
    with suppress(OSError):  # The job cannot run a file that root cannot read.
        start = user_paths.read_bytes(path, 512)
        return "binary" if b"\0" in start else "script" if start.startswith(b"#!") else "text"
    return None


def _read_whole(path: str) -> str | None:
    with suppress(OSError):
        return read_text(Path(path))
    return None


def _list_paths(words: Sequence[str], working: str, home: str) -> Iterator[str]:
    """Yield the paths in a command's words. After `cd` or `-C`, any word may be a relative path."""
    directory = working
    for previous, word in zip(["", *words], words, strict=False):
        if previous == "-C" and word.startswith("/"):
            directory = word
            continue
        yield from (_normalize(found[0]) for found in _PATH.finditer(word))
        if word.startswith("/"):  # It may contain spaces.
            yield _normalize(word)
        elif re.fullmatch(r"[\w.*][\w/.*+@-]*", word) and ((directory and previous) or "/" in word):
            yield _normalize(f"{directory or home}/{word}")
    if directory != working:  # A file in it stands for the directory, but not for its children.
        yield _normalize(f"{directory}/-")


def _normalize(path: str) -> str:
    return os.path.normpath(re.sub("/+", "/", path))[:4_096]


def _selects(path: str, directory: str, *, counts_parents: bool) -> bool:
    """Return whether a path or a pattern selects a directory or one of its files."""
    if is_below(path, directory):
        return True
    if not all(map(fnmatchcase, PurePath(directory).parts, PurePath(path).parts, strict=False)):
        return False
    literal = path.partition("/*")[0] or "/"  # "/srv/*" is as wide as "/srv".
    is_parent = len(PurePath(literal).parts) < len(PurePath(directory).parts)
    return not is_parent or (counts_parents and literal not in _HOST_DIRECTORIES)
