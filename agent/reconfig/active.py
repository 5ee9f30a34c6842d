"""Persistence of the active configuration, so that a restarted agent uses the last accepted version.

Invariants:
- When `save_config` returns, the complete configuration is on disk. If the call is interrupted, the disk
  holds either the previous configuration or the complete new one.
- Local edits of the configuration file are backed up before a configuration from another node overwrites
  them.
"""

import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from agent.config.model import Config
from agent.core.ids import HierarchyId
from agent.storage.documents import inspect_document, read_document
from agent.storage.stores import StoreKind
from agent.system.files.atomic_file import replace_file

SAVED_CONFIG_FILE = "accepted.json"  # the saved configuration, in the state directory
SAVED_KEYS_FILE = (
    "accepted.key"  # the saved cluster keys, in the state directory and in the format of a key file
)


class SavedConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The last accepted configuration as stored on disk: its text, source path and time of acceptance."""

    text: str
    source: str
    accepted_time: float
    # The names of the hierarchies in this configuration and in every one that was accepted before it.
    hierarchies: frozenset[HierarchyId] = frozenset()


class SavedConfigDamagedError(Exception):
    """The saved configuration cannot be decoded. The message names the damaged file."""


def read_saved_config(state_dir: Path) -> SavedConfig | None:
    """Return the last accepted configuration, or None if none has been saved.

    Raises:
        OSError: The file cannot be read.
        SavedConfigDamagedError: The file cannot be decoded.
    """
    document = inspect_document(state_dir / SAVED_CONFIG_FILE, SavedConfig)
    document.require_replaceable()
    if document.error is not None:
        raise SavedConfigDamagedError(f"{document.path} is damaged ({document.cause})") from document.error
    return document.content


def save_config(state_dir: Path, config: Config, accepted_time: float) -> None:
    """Atomically replace the saved configuration with `config`.

    Raise OSError if the write fails, in which case the previous configuration remains on disk.
    """
    names = frozenset(hierarchy.name for hierarchy in config.cluster.hierarchies)
    previous = read_document(StoreKind.SAVED_CONFIG, state_dir / SAVED_CONFIG_FILE, SavedConfig).content
    if previous is not None:
        names |= previous.hierarchies
    saved = SavedConfig(
        text=config.text, source=str(config.source), accepted_time=accepted_time, hierarchies=names
    )
    replace_file(state_dir / SAVED_CONFIG_FILE, msgspec.json.encode(saved))


def delete_saved_config(state_dir: Path) -> None:
    """Delete the saved configuration, so that the next start uses the configuration file. Ignore errors."""
    with suppress(OSError):
        (state_dir / SAVED_CONFIG_FILE).unlink()


def replace_config_file(path: Path, text: str, active_text: str) -> tuple[Callable[[], None], Path | None]:
    """Overwrite the configuration file at `path` with `text`, preserving its permissions.

    If the file contains edits that match neither `text` nor `active_text`, first back it up with the suffix
    `.replaced`. Return a function that restores the previous contents, and the path of the backup or None.
    Both this function and the returned one can raise OSError.
    """
    previous, mode = path.read_bytes(), stat.S_IMODE(path.stat().st_mode)
    backup = None
    if previous not in (text.encode(), active_text.encode()):
        backup = path.with_name(f"{path.name}.replaced")
        replace_file(backup, previous, mode=mode)
    replace_file(path, text.encode(), mode=mode)
    return lambda: replace_file(path, previous, mode=mode), backup
