"""The `nfs` kit: NFS exports of a protected filesystem. See README.md in this directory."""

from recovery_kits.nfs.kit import NfsKit
from recovery_kits.nfs.parameters import NfsParameters

__all__ = ["NfsKit", "NfsParameters"]
