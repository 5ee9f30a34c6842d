"""Finds the symbolic links through which an application reaches its files, as they are at this moment.

An observation yields real paths, such as releases/1/app.py, which a deployment makes obsolete by changing a
link. The units and the settings name the link, so each comparison reads them and resolves it again.

The functions block, and may raise OSError.

Invariants:
- A link is ignored if it belongs to the host, or leads to a package's files, logs or temporary files.
- An entry is superseded only if no unit or setting leads to its directory any more.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path

import msgspec

from agent.api.reports.readiness_checks import CheckId
from agent.core.text.phrases import message
from agent.executor.checks.check_runner import own_finding
from agent.executor.starts.data_placement import links_of, resolve
from agent.readiness.comparison.scope import Scope, always_differs, is_distributed, is_host_wide
from agent.readiness.comparison.usage import CONTENT, is_required
from agent.system.files import user_paths
from agent.system.text import shell_word
from recovery_kits.contract import Finding

MAX_SETTINGS_BYTES = 256 * 1024
MAX_TOTAL_CHARS = 2 * 1024 * 1024  # A compared directory may hold much code. Units and /etc are read first.
MAX_NAMED_PATHS = 2_000
_COMMENT = re.compile(r"^[ \t]*[#;].*", re.MULTILINE)
_ABSOLUTE = re.compile(r"(?<![\w./-])(?:-\w?)?(/[\w@+][\w./@+-]*)")
_INCLUDE = re.compile(r"""include\w*[ \t=("']+([\w./@+-]+)(?![^\s;"')])""", re.IGNORECASE)
_COMMAND = re.compile(r"^[ \t]*Exec\w+\s*=(.*)", re.MULTILINE)
_WORKING_DIRECTORY = re.compile(r"^[ \t]*WorkingDirectory\s*=\s*-?(/.*\S)", re.MULTILINE)
_UNIT_FILE = re.compile(r".*\.(service|socket)(\.d/[^/]+)?")
_VERSION = re.compile(r"[0-9a-f]*\d[0-9a-f._-]*")  # a number, a time or a commit
_TEMPORARY = ("/tmp/", "/var/tmp/")  # noqa: S108


class DeployedLink(msgspec.Struct, frozen=True):
    """A symbolic link on the owner."""

    path: str
    target: str  # the text of the link
    is_required: bool  # whether it leads to a file that `uses` requires


@dataclass
class Deployment:
    """The links on the way to an application's files, and the entries of `uses` that they have moved."""

    links: list[DeployedLink] = field(default_factory=list)
    successors: dict[Path, Path] = field(default_factory=dict)  # The present place of each superseded entry.

    def translate(self, entries: Iterable[Path]) -> list[Path]:
        """Return `entries` with each superseded one replaced."""
        return list(dict.fromkeys(self.successors.get(entry, entry) for entry in entries))


def find_named_paths(files: Iterable[Path], instances: Collection[str] = ()) -> dict[Path, bool]:
    """Return the paths that units and settings name, each with whether a unit does.

    `instances` are the values of `%i` in the units.
    """
    of_settings = list[Path]()
    units = list[str]()
    remaining = MAX_TOTAL_CHARS
    for file in sorted(set(files), key=_reading_order):
        text = read_settings(file)
        remaining -= len(text)
        if remaining < 0:
            break
        if _UNIT_FILE.fullmatch(str(file)):
            units += [text.replace("%i", value).replace("%I", value) for value in instances] or [text]
        else:
            of_settings += map(Path, _ABSOLUTE.findall(text))
    text = "\n".join(units)
    directories = list(map(Path, _WORKING_DIRECTORY.findall(text)))
    words = re.findall(r"[\w./@+-]+", " ".join(_COMMAND.findall(text)))
    of_units = [*directories, *map(Path, _ABSOLUTE.findall(text))]
    of_units += [directory / word for directory in directories for word in words]
    named = dict.fromkeys(of_units, True)
    for path in of_settings:
        named.setdefault(path, False)
    return dict(islice(named.items(), MAX_NAMED_PATHS))


def find_deployment(
    files: Iterable[Path], uses: Sequence[Path], scope: Scope, instances: Collection[str] = ()
) -> Deployment:
    """Return the deployment that the units and settings in `files` lead to."""
    named = find_named_paths(files, instances)
    targets = dict[Path, Path]()
    for path, is_of_unit in named.items():
        with suppress(OSError):  # A word may be too long for a file name, or lead to a loop.
            for link in (link.path for link in links_of(path)):
                # Without replicated data, each node may serve content of its own.
                is_content = not (is_of_unit or scope.moving) and str(link).startswith(CONTENT)
                if link not in targets and not is_content and _is_relevant(link, scope):
                    targets[link] = resolve(link)
    if not targets:
        return Deployment()
    reached = {directory for path in map(resolve, named) for directory in (path, *path.parents)}
    successors = {
        entry: successor
        for target in sorted(set(targets.values()))
        for entry in uses
        for successor in _find_successors(entry, target, reached)
    }
    required = [successors.get(entry, entry) for entry in uses if is_required(entry)]
    links = [
        DeployedLink(str(link), str(link.readlink()), any(entry.is_relative_to(target) for entry in required))
        for link, target in sorted(targets.items())
    ]
    return Deployment(links, successors)


def compare_links(links: Iterable[DeployedLink], owner: str, standby: str) -> list[Finding]:
    """Return a finding for each of the owner's links that this standby lacks, or that has another target."""
    findings = list[Finding]()
    for link in links:
        path = Path(link.path)
        ours = path.parent / path.readlink() if path.is_symlink() else None
        theirs = path.parent / link.target
        if ours is not None and resolve(ours) == resolve(theirs):
            continue
        remedy = (
            f"deploy the same release on {standby}, or copy {theirs} to it and, on {standby}, run "
            f"`ln -sfnT {shell_word(link.target)} {shell_word(link.path)}`"
        )
        problem = message("shortfall-link", item=link.path, theirs=str(theirs), owner=owner)
        # A link that leads to another release may still lead to the same code.
        code = CheckId.LINK_DIFFERS if link.is_required and not path.exists() else CheckId.CODE_DIFFERS
        findings.append(replace(own_finding(problem, remedy), code=code))
    return findings


def find_included_files(settings: Iterable[Path]) -> set[Path]:
    """Return the existing files that settings include by name, directly or through each other."""
    pending = sorted(set(settings), key=_reading_order, reverse=True)
    included = set[Path]()
    remaining = MAX_TOTAL_CHARS
    while pending and remaining > 0 and len(included) < MAX_NAMED_PATHS:
        file = pending.pop()
        text = read_settings(file)
        remaining -= len(text)
        for name in _INCLUDE.findall(text):
            path = Path(os.path.normpath(file.parent / name))
            if path not in included and _may_include(file, path):
                included.add(path)
                pending.append(path)
    return included


def _may_include(settings: Path, path: Path) -> bool:
    """Return whether `path` is a file that the owner of `settings`, who has chosen it, can read."""
    with suppress(OSError, ValueError), user_paths.acting_as(settings.stat().st_uid):
        user_paths.open_file(path).close()
        return True
    return False


def _reading_order(file: Path) -> tuple[bool, bool, str]:
    name = str(file)
    return not _UNIT_FILE.fullmatch(name), not name.startswith("/etc/"), name


def read_settings(file: Path) -> str:
    """Return the text of a small regular file without its comments, or ""."""
    with suppress(OSError):  # The comparison of the file itself reports this.
        if file.is_file() and file.stat().st_size <= MAX_SETTINGS_BYTES:
            content = user_paths.read_bytes(file, MAX_SETTINGS_BYTES)
            return "" if b"\0" in content else _COMMENT.sub("", content.decode(errors="replace"))
    return ""


def _is_relevant(link: Path, scope: Scope) -> bool:
    if link.is_relative_to("/etc") or is_host_wide(link) or scope.moves(link.parent):
        return False
    return not any(
        always_differs(name) or is_distributed(name) or name.startswith(_TEMPORARY) or scope.accepts(name)
        for name in (str(link), str(resolve(link)))
    )


def _find_successors(entry: Path, target: Path, reached: Collection[Path]) -> Iterator[Path]:
    """Yield the place of an entry in the release that contains `target`, if it lies in an earlier release."""
    for release in (target, *target.parents[:-1]):
        if release.parent not in entry.parents:
            continue
        name, *rest = entry.relative_to(release.parent).parts
        former = release.with_name(name)
        successor = release.joinpath(*rest)
        is_version = _VERSION.sub("0", name) == _VERSION.sub("0", release.name)
        # Releases may also have names such as "blue" and "green", but /opt holds other applications.
        is_twin = release == target and not is_host_wide(release.parent) and successor.exists()
        if former not in reached and (is_version or (is_twin and rest)):
            yield successor
        return
