"""Reads the record that a guided command has written for the console."""

from pathlib import Path

from agent.api.reports.run_record import RunRecord
from agent.storage.documents import read_document
from agent.storage.stores import StoreKind


def load_record(path: Path) -> RunRecord | None:
    """Return the record in a file, or None if the file is missing or damaged."""
    return read_document(StoreKind.RUN_RECORD, path, RunRecord).content
