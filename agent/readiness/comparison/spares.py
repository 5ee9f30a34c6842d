"""Finds the spare copies among a hierarchy's files, such as nginx.conf.20270103 beside nginx.conf.

Invariants:
- A file that the settings name, that one of their patterns selects or to which a link leads is never spare.
- Each node judges its own files by its own settings, because a new file may arrive with its `include`.
"""

import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path, PurePath

import msgspec

from agent.readiness.comparison.file_facts import Detail, FileKind, read_facts
from agent.readiness.comparison.file_rules import tree_fingerprint
from agent.readiness.comparison.links import read_settings
from agent.readiness.comparison.scope import TREE, Scope, is_backup, is_leftover, selects

_COMMENT = re.compile(r"(?:^[ \t]*[#;]|[ \t]#).*", re.MULTILINE)
_TOKEN = re.compile(r"""[^\s"'`=,;:()<>|&]+""")
_WILDCARD = re.compile(r"[*?[]")
_VARIABLE = re.compile(r"[$%{}]")


class Copies(msgspec.Struct, frozen=True, omit_defaults=True):
    """The files in one node's compared directories that are named like copies."""

    spares: dict[str, str] = {}  # the result of `find_spares`
    backups: dict[str, str] = {}  # the fingerprints of the files that a listing omits for their names

    def list_included_backups(self) -> list[str]:
        """Return the files that the settings select, although they are named like backups."""
        return sorted(self.backups.keys() - self.spares.keys())


def find_copies(
    files: Collection[str], entries: Collection[Path], agreed: Collection[str], scope: Scope
) -> Copies:
    """Return the copies among the compared `files` and beside them. This blocks, and may raise OSError."""
    listed = scope.expand((entry for entry in entries if entry.name == TREE), with_backups=True)
    backups = {
        path: tree_fingerprint(read_facts(path, scope, [Detail.SHARED_DIGEST]))
        for path in listed
        if path not in files and is_backup(path)
    }
    return Copies(find_spares([*files, *backups], entries, agreed), backups)


def find_spares(paths: Collection[str], entries: Iterable[Path], agreed: Collection[str]) -> dict[str, str]:
    """Return the original of each spare copy among `paths`. This blocks, and may raise OSError.

    `entries` have the syntax of `compare`, or are patterns. `agreed` has the files that have been the same on
    two nodes. The original is "" for a backup whose original is gone.
    """
    named = [entry for entry in entries if entry.name != TREE]
    known = set(paths)
    spares = dict[str, str]()
    for path in known:
        original = _find_original(path, known)
        if (original or is_leftover(path)) and not selects(named, path):
            is_maintained = path in agreed and not is_leftover(path) and _has_own_contents(path, original)
            is_drop_in = path.rpartition("/")[0].endswith(".d") and _is_like_its_original(path, original)
            if not (is_maintained or is_drop_in):
                spares[path] = original
    pending = known.difference(spares)
    while spares and pending:
        for path in _find_selected(pending.pop(), spares):
            del spares[path]
            pending.add(path)
    return spares


def find_agreed_spares(paths: Collection[str], entries: Iterable[Path], agreed: Collection[str]) -> set[str]:
    """Return the spare copies of agreed files. New files with similar names may belong together."""
    spares = find_spares(paths, entries, agreed)
    return {path for path, original in spares.items() if original in agreed or original in spares}


def _find_original(path: str, paths: Collection[str]) -> str:
    """Return the file beside `path` whose name is the longest prefix of its name, or ""."""
    for end in range(len(path) - 1, path.rfind("/") + 1, -1):
        original = path[:end]
        if original in paths:
            # An application that reads a directory selects its files by their extension.
            extension = PurePath(original).suffix
            return "" if extension and path.endswith(extension) else original
    return ""


def _is_like_its_original(path: str, original: str) -> bool:
    """Return whether an application that reads a whole directory has no extension by which to skip a copy."""
    return not (PurePath(original).suffix or is_leftover(path))


def _has_own_contents(path: str, original: str) -> bool:
    """Return whether a file exists, and differs from its original, as .env.production does from .env."""
    ours, theirs = (read_facts(file, details=[Detail.SHARED_DIGEST]) for file in (path, original))
    return ours.kind is not FileKind.MISSING and (ours.link, ours.details) != (theirs.link, theirs.details)


def _find_selected(path: str, spares: Mapping[str, str]) -> list[str]:
    """Return those of `spares` that the file or link at `path` refers to."""
    with suppress(OSError):  # The path is no link.
        targets = {os.path.normpath(Path(path).parent / Path(path).readlink()), os.path.realpath(path)}
        return [target for target in targets if target in spares]
    return list({spare for text in read_settings(path) for spare in _find_named(text, path, spares)})


def _find_named(text: str, path: str, spares: Mapping[str, str]) -> list[str]:
    """Return those of `spares` that a part of the settings at `path` names or selects."""
    text = _COMMENT.sub("", text)
    tokens = {token.rstrip("/") for token in _TOKEN.findall(text)}
    names = {token.rpartition("/")[2] for token in tokens}
    patterns = set(_find_patterns(text, PurePath(path).parent))
    return [
        spare
        for spare, original in spares.items()
        if PurePath(spare).name in names
        or any(_matches(PurePath(spare), pattern) for pattern in patterns)
        or (PurePath(spare).parent.as_posix() in tokens and _is_like_its_original(spare, original))
    ]


def _find_patterns(text: str, directory: PurePath) -> Iterator[str]:
    """Yield the glob patterns in the settings of `directory`. A relative one may have any base."""
    for line in filter(_WILDCARD.search, text.splitlines()):
        directive = ""
        for token in _TOKEN.findall(line):
            if not _WILDCARD.search(token):
                directive = token.lower()
                continue
            parts = list[str]()
            for part in token.split("/"):
                parts = [] if part in {".", ".."} or _VARIABLE.search(part) else [*parts, part]
            if any(part and not _WILDCARD.search(part) for part in parts[:-1]):
                yield "/".join(parts)
            elif parts and all(parts) and "include" in directive:  # Elsewhere, `*` rarely stands for files.
                yield str(directory.joinpath(*parts))


def _matches(path: PurePath, pattern: str) -> bool:
    """Return whether a pattern selects a file. As in glob(3), no wildcard matches a leading dot."""
    if path.name.startswith(".") and not PurePath(pattern).name.startswith("."):
        return False
    with suppress(ValueError, re.error):
        return path.match(pattern)
    return False
