"""The form in which the API returns the free space of a filesystem."""

from typing import Any

import msgspec


class FilesystemView(msgspec.Struct, frozen=True, kw_only=True):
    """The last measurement of a protected filesystem or of a node's system disk."""

    path: str  # The mount point.
    node: str  # The node that has measured it.
    hierarchy: str = ""  # Empty for a system disk.
    measured_time: float
    is_current: bool = True  # False if it is no longer measured, for example because it is not mounted.
    size_bytes: int
    used_bytes: int
    free_bytes: int  # Without the blocks that are reserved for root.
    used_percent: int  # As `df` shows it.
    inodes: int | None = None  # None if the filesystem has no fixed number of inodes.
    free_inodes: int | None = None
    used_inode_percent: int | None = None
    is_exhausted: bool = False  # It is nearly full, or has no free inode.
    text: str = ""  # The warning in English. Empty unless the filesystem is low on space or inodes.
    phrase: dict[str, Any] | None = None  # The translatable form of `text`.
