"""The record of a filesystem that the voters share, and the course of its warning. There is no I/O."""

from collections.abc import Sequence

import msgspec

from agent.api.reports.filesystem_view import FilesystemView
from agent.core.text.phrases import Phrase, message
from agent.i18n import in_english
from agent.system.files.free_space import Space
from agent.system.sizes import format_bytes

QUIET_ROUNDS = 11  # An episode ends after this many consecutive measurements that need no warning.


class SpaceRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The last measurement of one mount point."""

    key: str  # The mount point's resource or, for a system disk, the node and the directory.
    revision: int  # Counts the measurements on all nodes, so that no clocks have to be compared.
    node: str
    hierarchy: str = ""
    path: str
    time: float
    space: Space | None  # None if another record shows the same filesystem, or if it cannot fill up.
    is_low_on_space: bool = False
    is_low_on_inodes: bool = False
    rounds_left: int = 0  # The quiet measurements until the episode ends. It is 0 outside an episode.

    @property
    def is_low(self) -> bool:
        """Return whether the filesystem has a warning."""
        return self.space is not None and (self.is_low_on_space or self.is_low_on_inodes)


def judge(record: SpaceRecord, earlier: Sequence[SpaceRecord]) -> SpaceRecord:
    """Return a new measurement with its warning, given the previous records of the same filesystem."""
    rounds_left = max((previous.rounds_left for previous in earlier), default=0)
    if record.space is None:
        return msgspec.structs.replace(record, rounds_left=rounds_left)
    on_space = record.space.is_low_on_space(was_low=any(previous.is_low_on_space for previous in earlier))
    on_inodes = record.space.is_low_on_inodes(was_low=any(previous.is_low_on_inodes for previous in earlier))
    return msgspec.structs.replace(
        record,
        is_low_on_space=on_space,
        is_low_on_inodes=on_inodes,
        rounds_left=QUIET_ROUNDS if on_space or on_inodes else max(0, rounds_left - 1),
    )


def describe(record: SpaceRecord) -> Phrase:
    """Return the warning about a measured filesystem, or the statement that it has enough room."""
    space = record.space
    assert space is not None
    path = record.path
    node = record.node
    free = format_bytes(space.free_bytes)
    if record.is_low_on_inodes and not (space.is_nearly_full and space.free_inodes):
        percent = space.used_inode_percent
        return message("inodes-low", path=path, node=node, count=space.free_inodes, percent=percent)
    if record.is_low_on_space:
        return message("space-low", path=path, node=node, free=free, percent=space.used_percent)
    return message("space-ok", path=path, node=node, free=free, percent=space.used_percent)


def to_view(record: SpaceRecord, *, is_current: bool) -> FilesystemView:
    """Return a measured filesystem as the API shows it."""
    space = record.space
    assert space is not None
    warning = describe(record) if record.is_low else None
    return FilesystemView(
        path=record.path,
        node=record.node,
        hierarchy=record.hierarchy,
        measured_time=record.time,
        is_current=is_current,
        size_bytes=space.size_bytes,
        used_bytes=space.used_bytes,
        free_bytes=space.free_bytes,
        used_percent=space.used_percent,
        inodes=space.inodes or None,
        free_inodes=space.free_inodes if space.inodes else None,
        used_inode_percent=space.used_inode_percent if space.inodes else None,
        is_exhausted=space.is_nearly_full or (space.inodes > 0 and space.free_inodes == 0),
        text=in_english(warning or ""),
        phrase=warning,
    )
