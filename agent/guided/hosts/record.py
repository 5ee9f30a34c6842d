"""Stores the `HostRecord` of each hierarchy in the state directory. The functions block."""

from pathlib import Path

import msgspec

from agent.api.requests.hosts import HostError, HostRecord
from agent.storage.documents import DamagedDocumentError, read_document
from agent.storage.stores import StoreKind
from agent.system.files import leftovers
from agent.system.files.atomic_file import replace_file


def load_record(state_dir: Path, hierarchy: str) -> HostRecord:
    """Return the record of a hierarchy, which is empty if this host was not prepared for it."""
    path = _path(state_dir, hierarchy)
    try:
        record = read_document(StoreKind.HOST_RECORD, path, HostRecord).content or HostRecord()
    except DamagedDocumentError as error:
        raise HostError(str(error), "repair or delete the file") from error
    # An original of release 0.4.0 may have been secured since, also by the operator.
    record.originals = {
        directory: original and str(leftovers.current_path(Path(original)))
        for directory, original in record.originals.items()
    }
    return record


def save_record(state_dir: Path, hierarchy: str, record: HostRecord) -> None:
    """Write a record durably, or delete its file if it is empty."""
    if record == HostRecord():
        _path(state_dir, hierarchy).unlink(missing_ok=True)
    else:
        replace_file(_path(state_dir, hierarchy), msgspec.json.encode(record))


def pending_settings_path(state_dir: Path, hierarchy: str) -> Path:
    """Return the file that lists the directories which `kage protect` has yet to copy to the standbys."""
    return state_dir / "protect" / f"{hierarchy}.settings"


def pending_preparation_path(state_dir: Path, hierarchy: str) -> Path:
    """Return the file that lists the new units whose settings `kage protect` has yet to give the standbys."""
    return state_dir / "protect" / f"{hierarchy}.unprepared"


def _path(state_dir: Path, hierarchy: str) -> Path:
    return state_dir / "hosts" / f"{hierarchy}.json"
