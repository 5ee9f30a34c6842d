"""Compares all of /etc and the application's code, beyond the files that a hierarchy is known to need.

The functions block.

Invariants:
- Of a file that identifies the host, only the existence is recorded, and it is never served or copied.
- A path that exceeds a limit or cannot be read is listed with the reason.
"""

import os
import re
import stat
import time
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from agent.api.requests.files import MAX_FILE_BYTES, Difference, FileState, Survey
from agent.readiness.comparison.scope import TREE, Scope, always_differs, is_distributed, is_leftover
from agent.readiness.files import disk
from agent.system.text import is_nameable

ETC = "/etc"
MAX_FILES = 8_000  # Their states fit into one RPC message, together with those of the manifest.
MAX_DIFFERENCES = 500
BUDGET_S = 5.0
EXISTS = FileState()  # The state of a file whose contents are expected to differ.
_EXHAUSTED = "the comparison has reached its limit of files or time"
# Each host generates these paths in /etc for itself, and even their names may differ.
_GENERATED = re.compile(
    r"\.[^/]*|[^/]*-|sub[ug]id|adjtime|hostid|machine-info|motd|ld\.so\.cache|blkid\.tab|rc.\.d|iscsi|zfs"
    r"|amazon|credstore.*|udev/.*|ssl/certs/([0-9a-f]{8}(\.\d+)?|java)|sysconfig/network.*"
    r"|selinux/.*/(active|policy)"
    r"|systemd/(network|system/([^/]*\.(wants|requires)|kagemusha[^/]*))"
)
# These files hold a RHEL host's registration, or are compiled from its SELinux policy. They are surveyed and
# then ignored, because the survey of a peer of 0.8.0 contains them.
_UNREPORTED = re.compile(
    r"/etc/(pki/(consumer|entitlement)/.*|insights-client/(machine-id|\..*)|yum\.repos\.d/redhat\.repo"
    r"|selinux/.*/file_contexts(\.homedirs|.*\.bin)?)"
)


# The surveys of single directories and files, by their path, whether they are trees, and their exclusions.
Walks = dict[tuple[str, bool, tuple[str, ...]], Survey]


def take(entries: Sequence[str], scope: Scope, walks: Walks | None = None) -> Survey:
    """Return the states of the files in /etc, and of those that `entries` select.

    The survey reads nothing that is in `walks`, and adds to them what it reads.
    """
    walker = _Walker(scope, {} if walks is None else walks)
    etc = walker.survey_etc()
    survey = Survey(files=dict(etc.files), omitted=dict(etc.omitted))
    roots = dict[str, bool]()
    # Single files come first, so that a large directory cannot use up the limits.
    for entry in sorted(map(Path, entries), key=lambda entry: entry.name == TREE):
        root = entry.parent if entry.name == TREE else entry
        if Path(ETC) not in {root, root.parent}:
            roots[str(root)] = roots.get(str(root), False) or entry.name == TREE
    for name, is_tree in roots.items():
        before = len(survey.files)
        walker.add(survey, name, is_tree=is_tree)
        if len(survey.files) > before:  # The standby surveys only what can be compared.
            survey.entries.append(f"{name}/{TREE}" if is_tree else name)
    return survey


class _Walker:
    """Reads the files of one survey within its limits, unless an earlier walk has read them."""

    def __init__(self, scope: Scope, walks: Walks) -> None:
        self._scope = scope
        self._walks = walks
        self._deadline = time.monotonic() + BUDGET_S
        self._moving = set(map(os.path.realpath, scope.moving))
        self._moves = cache(scope.moves)

    def survey_etc(self) -> Survey:
        """Return the survey of /etc, which the caller must not modify."""
        key = ETC, True, exclusions_of(ETC, self._scope)
        if key not in self._walks:
            etc = Survey()
            for path in sorted(Path(ETC).iterdir()):
                self.add(etc, str(path), is_tree=True)
            self._walks[key] = etc
        return self._walks[key]

    def add(self, survey: Survey, root: str, *, is_tree: bool) -> None:
        """Add a file or all files below a directory to `survey`, or else the reason for their omission."""
        parent = Path(root).parent
        if not is_nameable(root) or self._moves(parent):
            return
        key = root, is_tree, exclusions_of(root, self._scope)
        room = (MAX_FILES - len(survey.files)) * 3 // 4
        exhausted = Survey(omitted={root if is_tree else str(parent): _EXHAUSTED})
        if key not in self._walks:
            walk = Survey()
            for path, state in _walk(root, self._scope, self._moving, walk, is_tree=is_tree):
                walk.files[path] = state
                if len(walk.files) > room or time.monotonic() > self._deadline:
                    walk = exhausted
                    break
            self._walks[key] = walk
        walk = self._walks[key] if len(self._walks[key].files) <= room else exhausted
        survey.files.update(walk.files)
        survey.omitted.update(walk.omitted)


def exclusions_of(root: str, scope: Scope) -> tuple[str, ...]:
    """Return the entries of `may_differ` that can affect the survey of a file or directory."""
    entries = map(str, scope.may_differ)
    return tuple(sorted(entry for entry in entries if entry.startswith(root) or scope.accepts(root)))


def _walk(
    root: str, scope: Scope, moving: Collection[str], survey: Survey, *, is_tree: bool
) -> Iterator[tuple[str, FileState]]:
    pending, omitted = [root], survey.omitted
    while pending:
        name = pending.pop()
        if scope.accepts(name) or (name.startswith(f"{ETC}/") and _GENERATED.fullmatch(name, len(ETC) + 1)):
            continue
        try:
            status = os.lstat(name)
            if not is_nameable(name):
                omitted[ascii(name)] = "its name is not printable"
            elif stat.S_ISDIR(status.st_mode) and is_tree:
                if not (always_differs(name) or os.path.realpath(name) in moving):
                    pending += (f"{name}/{child.name}" for child in os.scandir(name))
            elif state := _describe(name, status, scope):
                yield name, state
        except FileNotFoundError, NotADirectoryError:
            continue
        except OSError as error:
            omitted[name] = error.strerror or "it cannot be read"


def _describe(path: str, status: os.stat_result, scope: Scope) -> FileState | None:
    if stat.S_ISDIR(status.st_mode):
        return EXISTS
    if always_differs(path):
        # A database in /etc is usually a lookup table that each host compiles from a text file.
        is_needed = not is_leftover(path) or path.endswith(".db")
        return EXISTS if is_needed and "kagemusha" not in Path(path).name else None
    if stat.S_ISREG(status.st_mode) and (is_distributed(path) or status.st_size > MAX_FILE_BYTES):
        return FileState(shared_digest=str(status.st_size))
    return disk.read_state(path, scope)


def describe_used(path: str, scope: Scope) -> FileState | None:
    """Return the state that the survey gives a file, whatever its limits. An unreadable file only exists."""
    try:
        return _describe(path, os.lstat(path), scope)
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError:
        return EXISTS


def find_differences(theirs: Survey, ours: Survey, known: Collection[str]) -> list[Difference]:
    """Return the differences outside the `known` files. Those that the standby lacks come first."""
    omitted = tuple(f"{path}/" for path in (*theirs.omitted, *ours.omitted))
    paths = {*theirs.files, *(path for path in ours.files if path.startswith(f"{ETC}/"))}
    differences = [
        Difference(path, theirs.files.get(path), ours.files.get(path))
        for path in sorted(paths.difference(known))
        if theirs.files.get(path) != ours.files.get(path)
        and essentials(theirs.files.get(path)) != essentials(ours.files.get(path))
        and not f"{path}/".startswith(omitted)
        and not _UNREPORTED.fullmatch(path)
    ]
    return sorted(differences, key=lambda item: (item.on_owner is None, item.on_standby is not None))


def essentials(state: FileState | None) -> object:
    """Return the part of a state that must be the same on both nodes."""
    return state and (state.link or replace(state, digest=""))


def is_copyable(state: FileState | None) -> bool:
    """Return whether a state describes the whole of a file, a link, or the absence of both."""
    return state is None or bool(state.link or state.digest)
