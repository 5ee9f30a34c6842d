"""The `filesystem` recovery kit, which mounts a filesystem on the active node."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from recovery_kits.filesystem.kit import FilesystemKit

__all__ = ["FilesystemKit"]


def __getattr__(name: str) -> Any:
    """Import the kit on first use, so that the helper program `holders` starts without it."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from recovery_kits.filesystem.kit import FilesystemKit  # noqa: PLC0415

    return FilesystemKit
