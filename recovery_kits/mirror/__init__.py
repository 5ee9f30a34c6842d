"""The `mirror` recovery kit: a block device that is replicated between nodes with md RAID 1 and NBD.

`MirrorKit` is imported lazily, because the relay program is part of this package and has access only to the
standard library.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from recovery_kits.mirror.kit import MirrorKit

__all__ = ["MirrorKit"]


def __getattr__(name: str) -> Any:
    if name != "MirrorKit":
        raise AttributeError(name)
    from recovery_kits.mirror.kit import MirrorKit  # noqa: PLC0415 (see the module docstring)

    return MirrorKit
