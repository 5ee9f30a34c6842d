"""Finds the symbolic links through which an application reaches its files, as they are at this moment.

An observation yields real paths, such as releases/1/app.py, which a deployment makes obsolete by changing a
link. The units and the settings name the link, so each comparison reads them and resolves it again.

The functions block, and may raise OSError.

Invariants:
- A link is ignored if the host or systemd owns it, or it leads to a package's files, logs or temporary files.
- An entry is superseded only if no unit or setting leads to its directory any more.
"""

import os
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec

from agent.api.reports.readiness_checks import CheckId
from agent.core.text.phrases import message
from agent.executor.checks.check_runner import own_finding
from agent.executor.starts.data_placement import links_of, resolve
from agent.readiness.comparison.file_facts import MAX_HASHED_BYTES
from agent.readiness.comparison.scope import Scope, always_differs, is_distributed, is_host_wide
from agent.readiness.comparison.usage import CONTENT, is_required
from agent.system.files import user_paths
from agent.system.text import shell_word
from recovery_kits.contract import Finding

CHUNK_BYTES = 256 * 1024  # A regular expression keeps all other threads waiting while it scans one chunk.
_COMMENT = re.compile(r"^[ \t]*[#;].*", re.MULTILINE)
_ABSOLUTE = re.compile(r"(?<![\w./-])(?:-\w?)?(/[\w@+][\w./@+-]*)")
_INCLUDE = re.compile(r"""include\w*[ \t=("']+([\w./@+-]+)(?![^\s;"')])""", re.IGNORECASE)
_COMMAND = re.compile(r"^[ \t]*Exec\w+\s*=(.*)", re.MULTILINE)
_WORKING_DIRECTORY = re.compile(r"^[ \t]*WorkingDirectory\s*=\s*-?(/.*\S)", re.MULTILINE)
_UNIT_FILE = re.compile(r".*\.(service|socket)(\.d/[^/]+)?")
_VERSION = re.compile(r"[0-9a-f]*\d[0-9a-f._-]*")  # a number, a time or a commit
_PRIVATE = re.compile(r"(?<=/var/lib)/private(?=/)")
_CREDENTIALS = (".pem", ".crt", ".key")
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
    of_settings = dict[str, None]()
    units = list[str]()
    for file in sorted(set(map(str, files))):
        for text in read_settings(file):
            if _UNIT_FILE.fullmatch(file):
                units += [text.replace("%i", value).replace("%I", value) for value in instances] or [text]
            else:
                of_settings.update(dict.fromkeys(_ABSOLUTE.findall(text)))
    text = "\n".join(units)
    directories = list(map(Path, _WORKING_DIRECTORY.findall(text)))
    words = re.findall(r"[\w./@+-]+", " ".join(_COMMAND.findall(text)))
    of_units = [*directories, *map(Path, _ABSOLUTE.findall(text))]
    of_units += [directory / word for directory in directories for word in words]
    named = dict.fromkeys(of_units, True)
    for path in of_settings:
        named.setdefault(Path(path), False)
    return named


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
    pending = list(set(settings))
    included = set[Path]()
    while pending:
        file = pending.pop()
        for name in {name for text in read_settings(file) for name in _INCLUDE.findall(text)}:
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


def read_settings(file: Path | str) -> Iterator[str]:
    """Yield the text of a regular file without its comments, in chunks of whole lines.

    A certificate, a key or a binary file yields nothing, and neither does a file so large that it is data.
    """
    if str(file).endswith(_CREDENTIALS):
        return
    with suppress(OSError), user_paths.open_file(file) as opened:  # The file's comparison reports an error.
        if os.fstat(opened.fileno()).st_size > MAX_HASHED_BYTES:
            return
        while (chunk := opened.read(CHUNK_BYTES) + opened.readline(CHUNK_BYTES)) and b"\0" not in chunk:
            yield _COMMENT.sub("", chunk.decode(errors="replace"))


def _is_relevant(link: Path, scope: Scope) -> bool:
    if link.is_relative_to("/etc") or is_host_wide(link) or scope.moves(link.parent):
        return False
    if is_made_by_systemd(link):
        return False
    return not any(
        always_differs(name) or is_distributed(name) or name.startswith(_TEMPORARY) or scope.accepts(name)
        for name in (str(link), str(resolve(link)))
    )


def is_made_by_systemd(link: Path) -> bool:
    """Return whether systemd creates a link at each start, for the state of a unit with `DynamicUser`."""
    target = os.path.normpath(link.parent / link.readlink())
    return _PRIVATE.sub("", target, count=1) == str(link)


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
