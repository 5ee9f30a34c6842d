"""Finds and measures the copies of application data that `kage protect` and `kage unprotect` have left.

It also finds the start guards that have outlived their resources.

Release 0.4.0 left the copies beside the data, and deleted its records, so only a search can find them all.

Invariants:
- The search and the measurement are limited in both entries and time, and follow no symbolic link.
- No verdict changes the exit code of `kage doctor`.
"""

import ctypes
import os
import re
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from agent.config.model import Config
from agent.core.ids import NodeId
from agent.doctor.contract import DoctorVerdict, FactUnavailableError, ok, warning
from agent.executor.starts.start_guards import describe_abandoned_guard, list_managed_units
from agent.system.files import leftovers
from agent.system.text import shell_word
from recovery_kits.filesystem.mounts import read_mounts
from recovery_kits.systemd.guard import list_guarded_units, requires_mount

ROOT, STATE_DIR = Path("/"), Path("/var/lib/kagemusha")
WALK_TIMEOUT_S = 4.0  # Applies separately to the search and to all measurements.
MAX_ENTRIES = 200_000  # Applies separately to the search and to each measurement.
MAX_SEARCHED_PER_DIRECTORY = 5_000  # One directory of uploads must not use up the search.
MAX_FINDINGS = 100
_NAME = re.compile(
    r".+\.(before-(kagemusha|unprotect)(-\d+)?|kagemusha-partial)|\..+\.unprotect|\.kagemusha-new"
)
_LOCAL_TYPES = frozenset({"ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "zfs"})
_NOT_SEARCHED = ("/usr/lib", "/usr/include", "/usr/src", "/usr/share/doc", "/usr/share/man", "/boot")
_SYS_OPEN_TREE, _AT_FDCWD, _OPEN_TREE_CLONE = 428, -100, 1  # From linux/mount.h and the system call table.


@dataclass(frozen=True, kw_only=True)
class Leftover:
    """A private directory, or a leftover outside one."""

    path: Path
    size: str
    destination: Path | None = None  # The private place for a leftover; None for a private directory.
    is_open: bool = False  # The private directory exists, and other users can enter or have replaced it.


@dataclass(frozen=True)
class Leftovers:
    """The result of a search."""

    found: tuple[Leftover, ...] = ()
    is_complete: bool = True
    is_readable: bool = True
    occupied: tuple[Path, ...] = ()  # The resources' mount points that have files of their own.
    strays: tuple[Path, ...] = ()  # The private places of such files, which were not merged with the data.
    guards: tuple[str, ...] = ()  # The units that have a start guard, but no resource on this node.


def find_leftovers(config: Config, node: NodeId) -> Leftovers:
    """Search this host for leftovers. Performs blocking disk I/O, and skips what it cannot read."""
    points = {
        Path(setup.parameters[node].mount_point)
        for setup in config.resources.values()
        if setup.kit == "filesystem" and node in setup.parameters
    }
    paths, walk = (
        [leftovers.MAIN_DIRECTORY],
        _Walk(time.monotonic() + WALK_TIMEOUT_S, MAX_SEARCHED_PER_DIRECTORY),
    )
    is_readable = not os.path.lexists(STATE_DIR) or os.access(STATE_DIR, os.X_OK)
    strays = list[Path]()
    if has_moved_data():
        for point in sorted(points):  # The search may end before it gets there.
            with suppress(OSError):
                paths += [Path(f"{point}.before-kagemusha"), leftovers.private_directory(point)]
                strays += leftovers.used_paths(point, leftovers.STRAY_SUFFIX)
        paths += _search(walk, points)
    paths = list(filter(os.path.lexists, dict.fromkeys(paths)))
    deadline, found = time.monotonic() + WALK_TIMEOUT_S, dict[tuple[int, int], Leftover]()
    for path in paths[:MAX_FINDINGS]:
        with suppress(OSError):
            info = path.lstat()  # A bind mount shows the same entry under a second path.
            if (key := (info.st_dev, info.st_ino)) not in found:
                found[key] = _describe(path, deadline)
    is_complete = walk.is_complete and len(paths) <= MAX_FINDINGS
    occupied = tuple(find_occupied(points))
    managed = {unit.name for unit in list_managed_units(config) if unit.node == node}
    guards = tuple(unit for unit in list_guarded_units() if unit not in managed)
    return Leftovers(
        tuple(found.values()), is_complete, is_readable, occupied, tuple(strays[:MAX_FINDINGS]), guards
    )


def find_occupied(points: Collection[Path]) -> Iterator[Path]:
    """Yield the guarded mount points that have files, even beneath a mount. Performs blocking disk I/O.

    The `filesystem` kit reports the mount points without a guard.
    """
    for point in sorted(points):
        with suppress(OSError):
            if requires_mount(point) and _has_own_files(point):
                yield point


def describe_occupied(point: Path) -> tuple[str, str]:
    """Return the problem and the remedy for a mount point that `find_occupied` has yielded."""
    text = f"files were written to {point} while its data was not mounted here"
    if not _is_mounted(point):
        return (
            f"{text}; they are not replicated",
            "copy those that you need to the active node, and keep their writer from running on a standby",
        )
    shell = f"""sudo unshare --mount sh -c 'umount --lazy "$0" && cd "$0" && exec sh' {shell_word(point)}"""
    remedy = f"move or delete them in this shell, which does not affect the service's mount: {shell}"
    return f"{text}, and the mount hides them", remedy


def _is_mounted(point: Path) -> bool:
    return any(mount.mount_point == str(point) for mount in read_mounts())


def _has_own_files(point: Path) -> bool:
    with ExitStack() as stack:
        if _is_mounted(point):  # A detached clone of the parent's mount has no mounts below it.
            number, start, flags = map(
                ctypes.c_long, (_SYS_OPEN_TREE, _AT_FDCWD, _OPEN_TREE_CLONE | os.O_CLOEXEC)
            )
            if (clone := ctypes.CDLL(None).syscall(number, start, bytes(point.parent), flags)) < 0:
                return False  # The call needs root and Linux 5.2.
            stack.callback(os.close, clone)
            point = Path(f"/proc/self/fd/{clone}", point.name)
        return any(stack.enter_context(os.scandir(point)))


def check_leftovers(facts: Leftovers | FactUnavailableError) -> Iterator[DoctorVerdict]:
    """Report each leftover with its size, and with the command that puts it out of other users' reach."""
    if isinstance(facts, FactUnavailableError):
        yield warning(facts.reason, facts.remedy)
        return
    for item in facts.found:
        directory = leftovers.enclosing_directory(item.destination) if item.destination else item.path
        quoted = shell_word(directory)
        if item.destination is not None:
            destination = shell_word(item.destination)
            yield warning(
                f"{item.path} ({item.size}) is a copy of application data, which a web server or another "
                "user may be able to read",
                f"secure {directory} first, and run `kage doctor` again"
                if item.is_open
                else f"mkdir -p -m 700 {quoted} {shell_word(item.destination.parent)} && "
                f"mv -T --backup=numbered {shell_word(item.path)} {destination}",
            )
        elif item.is_open:
            yield warning(
                f"{item.path} ({item.size}) is for copies of application data, but is not a directory that "
                "only root can enter",
                f"if `kage` has created it, run `chown -h root {quoted} && chmod 700 {quoted}`; otherwise "
                "rename it",
            )
        else:
            yield ok(f"only root can enter {item.path}, which holds copies of application data ({item.size})")
    for point in facts.occupied:
        yield warning(*describe_occupied(point))
    for place in facts.strays:
        yield warning(
            f"{place} has files that were written to a bare mount point, and were not merged with the data",
            "copy those that you need, and delete that directory",
        )
    for unit in facts.guards:
        yield warning(*describe_abandoned_guard(unit, "this node"))
    yield from _check_coverage(facts)


def _check_coverage(facts: Leftovers) -> Iterator[DoctorVerdict]:
    """Report an incomplete search. A large disk alone is no warning, because nothing could clear it."""
    limit = "the search for copies of application data has reached its limit"
    remedy = (
        "move what this command finds to a directory that only root can enter: sudo find / -name "
        "'*kagemusha-leftovers' -prune -o -name '*.before-kagemusha*' -print -o -name "
        "'*.before-unprotect*' -print"
    )
    if not facts.is_readable:
        yield warning("the search for copies of application data needs root", "run `sudo kage doctor`")
    elif not facts.is_complete and any(item.destination for item in facts.found):
        yield warning(limit, f"once, {remedy}")
    elif not facts.is_complete:
        yield ok(
            "no exposed copy of application data is beside the mount points, or in the part of the disk that "
            f"was searched. If release 0.4.0 has moved other directories here, {remedy}"
        )


class _Walk:
    """A breadth-first walk that ends at a deadline or after `MAX_ENTRIES`."""

    def __init__(self, deadline: float, max_per_directory: int) -> None:
        self._deadline, self._max_per_directory = deadline, max_per_directory
        self.is_complete = True

    def entries(self, starts: Iterable[Path], skipped: Collection[str]) -> Iterator[os.DirEntry[str]]:
        """Yield the entries below `starts`. The caller may add a yielded directory to `skipped`."""
        pending, remaining = deque(map(str, starts)), MAX_ENTRIES
        while pending:
            with suppress(OSError), os.scandir(pending.popleft()) as listing:
                for entry in islice(listing, self._max_per_directory):
                    if (remaining := remaining - 1) < 0 or time.monotonic() > self._deadline:
                        self.is_complete = False
                        return
                    yield entry
                    if entry.path not in skipped and entry.is_dir(follow_symlinks=False):
                        pending.append(entry.path)
                self.is_complete &= next(listing, None) is None


def _search(walk: _Walk, points: Collection[Path]) -> Iterator[Path]:
    """Yield the leftovers and private directories on local filesystems, except on the resources' `points`."""
    unused = {f"{point}.unused" for point in points}  # Elsewhere, this name may be the user's own.
    # A search on a resource's filesystem would keep it busy while the agent tries to unmount it.
    skipped = {*map(str, points), *_NOT_SEARCHED}
    skipped |= {mount.mount_point for mount in read_mounts() if mount.type not in _LOCAL_TYPES}
    for entry in walk.entries([ROOT], skipped):
        is_named = _NAME.fullmatch(entry.name) or entry.path.rstrip("-0123456789") in unused
        if is_named or _is_private_name(entry.path):
            skipped.add(entry.path)
            if entry.path.isprintable() and not entry.is_symlink():
                yield Path(entry.path)


def has_moved_data() -> bool:
    """Return whether `kage protect` or `kage unprotect` has run here, also in a destroyed cluster."""
    with suppress(OSError):
        states = (STATE_DIR, *STATE_DIR.glob("destroyed-*"))
        return any((state / name).is_dir() for state in states for name in ("hosts", "unprotect"))
    return False


def _is_private_name(path: str) -> bool:
    return path == str(leftovers.MAIN_DIRECTORY) or path.endswith(f"/{leftovers.DIRECTORY_NAME}")


def _describe(path: Path, deadline: float) -> Leftover:
    is_directory = _is_private_name(str(path))
    directory = path if is_directory else leftovers.private_directory(path)
    destination = None if is_directory else leftovers.private_path(path, directory)
    is_open = os.path.lexists(directory) and not leftovers.is_private(directory)
    return Leftover(path=path, size=_measure(path, deadline), destination=destination, is_open=is_open)


def _measure(path: Path, deadline: float) -> str:
    """Return the disk space that a file or a tree occupies, as text."""
    if not os.access(path, os.R_OK):
        return "size unknown"
    walk, blocks = _Walk(deadline, MAX_ENTRIES), path.lstat().st_blocks
    for entry in walk.entries([] if path.is_symlink() else [path], ()):
        with suppress(OSError):
            blocks += entry.stat(follow_symlinks=False).st_blocks
    return f"{'' if walk.is_complete else 'at least '}{blocks * 512 / 1e6:,.1f} MB"
