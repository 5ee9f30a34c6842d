"""Compares all of /etc and the application's code, beyond the files that a hierarchy is known to need.

The functions block.

Invariants:
- Of a file that identifies the host, only the existence is recorded, and it is never served or copied.
- A path that exceeds a limit or cannot be read is listed with the reason.
"""

from __future__ import annotations

import os
import re
import stat
import time
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from agent.runtime.comparison.scope import TREE, Scope, always_differs, is_distributed, is_leftover
from agent.services.config_files import disk
from agent.services.config_files.messages import MAX_FILE_BYTES, Difference, FileState, Survey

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


def take(entries: Sequence[str], scope: Scope) -> Survey:
    """Return the states of the files in /etc, and of those that `entries` select."""
    survey, deadline = Survey(), time.monotonic() + BUDGET_S
    moving, moves = set(map(os.path.realpath, scope.moving)), cache(scope.moves)
    roots = {str(path): True for path in sorted(Path(ETC).iterdir())}
    # Single files come first, so that a large directory cannot use up the limits.
    for entry in sorted(map(Path, entries), key=lambda entry: entry.name == TREE):
        root = str(entry.parent if entry.name == TREE else entry)
        roots[root] = roots.get(root, False) or entry.name == TREE
    for root, is_tree in roots.items():
        if not root.isprintable() or moves(parent := Path(root).parent):
            continue
        files = dict[str, FileState]()
        for path, state in _walk(root, scope, moving, survey, is_tree=is_tree):
            files[path] = state
            if len(files) > (MAX_FILES - len(survey.files)) * 3 // 4 or time.monotonic() > deadline:
                survey.omitted[root if is_tree else str(parent)] = _EXHAUSTED
                break
        else:
            survey.files.update(files)
            if files and parent != Path(ETC):  # The standby surveys only what can be compared.
                survey.entries.append(f"{root}/{TREE}" if is_tree else root)
    return survey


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
            if not name.isprintable():
                omitted[ascii(name)] = "its name is not printable"
            elif stat.S_ISDIR(status.st_mode) and is_tree:
                if not (always_differs(name) or os.path.realpath(name) in moving):
                    pending += (f"{name}/{child.name}" for child in os.scandir(name))
            elif name not in survey.files and (state := _describe(name, status, scope)):
                yield name, state
        except (FileNotFoundError, NotADirectoryError):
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
    return disk.read_file(Path(path), scope)[0]


def find_differences(theirs: Survey, ours: Survey, known: Collection[str]) -> list[Difference]:
    """Return the differences outside the `known` files. Those that the standby lacks come first."""
    omitted = tuple(f"{path}/" for path in (*theirs.omitted, *ours.omitted))
    paths = {*theirs.files, *(path for path in ours.files if path.startswith(f"{ETC}/"))}
    differences = [
        Difference(path, theirs.files.get(path), ours.files.get(path))
        for path in sorted(paths.difference(known))
        if essentials(theirs.files.get(path)) != essentials(ours.files.get(path))
        and not f"{path}/".startswith(omitted)
    ]
    return sorted(differences, key=lambda item: (item.on_owner is None, item.on_standby is not None))


def essentials(state: FileState | None) -> object:
    """Return the part of a state that must be the same on both nodes."""
    return state and (state.link or replace(state, digest=""))


def is_copyable(state: FileState | None) -> bool:
    """Return whether a state describes the whole of a file, a link, or the absence of both."""
    return state is None or bool(state.link or state.digest)
