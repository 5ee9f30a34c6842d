"""The `filesystem` recovery kit, which mounts a filesystem on the active node."""

from recovery_kits.filesystem.kit import FilesystemKit

__all__ = ["FilesystemKit"]
