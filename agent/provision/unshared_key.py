"""The record that the cluster key was created on this host and has never been exported.

Invariants:
- The record is revoked on disk before the key is read for an invitation or a backup, so a transfer with an
  unknown result counts as an export.
- The record applies to one content of the key file only.
"""

import hashlib
from pathlib import Path

from agent.system.files.atomic_file import replace_file

RECORD_FILE = "unshared-key"  # In the state directory: a hash of the key file, or nothing once revoked.


def record(key_file: Path, state_dir: Path) -> None:
    """Record that `key_file` has just been generated."""
    replace_file(state_dir / RECORD_FILE, _digest(key_file))


def revoke(state_dir: Path) -> None:
    """Record that the key may leave this host. Raise OSError if that cannot be written."""
    if (path := state_dir / RECORD_FILE).exists() and path.stat().st_size:
        replace_file(path, b"")


def is_unshared(key_file: Path, state_dir: Path) -> bool:
    """Return whether `key_file` was generated on this host and has not been exported since."""
    try:
        return (state_dir / RECORD_FILE).read_bytes() == _digest(key_file)
    except FileNotFoundError:
        return False


def _digest(key_file: Path) -> bytes:
    return hashlib.sha256(b"kage unshared key" + key_file.read_bytes()).hexdigest().encode()
