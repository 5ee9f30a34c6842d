"""The write-ahead log of what `kage lab check` must undo, which is a file in the Terraform directory.

Invariants:
- A change is on disk before it is requested from AWS, so the next run can undo it after `kill -9`.
- Only one check at a time uses a directory.
"""

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from agent.cli.lab.errors import LabError
from agent.cli.lab.outputs import Lab
from agent.storage.documents import DamagedDocumentError, read_document
from agent.storage.stores import StoreKind
from agent.system.files.atomic_file import replace_file
from agent.system.manual import page

FILE_NAME = "lab-check.undo.json"


class Changes(msgspec.Struct, kw_only=True):
    """The changes that a check may have made to the lab and has not undone yet."""

    vpc_id: str
    first_owner: str
    stopped: str | None = None  # The name of the stopped node.
    original_acls: dict[str, str] = {}  # The network ACL that each isolated subnet had, by subnet ID.
    saved_time: float = 0.0


class UndoLog:
    """The pending changes of one lab. `changes` is None if there is nothing to undo."""

    def __init__(self, directory: Path, lab: Lab) -> None:
        self.path, self.vpc_id = directory / FILE_NAME, lab.vpc_id
        self.changes: Changes | None = None
        hint = (
            f"undo its changes manually, "
            f"as {page('docs/how-to/check-the-lab.md')} describes, and delete the file"
        )
        try:
            changes = read_document(StoreKind.LAB_UNDO, self.path, Changes).content
        except DamagedDocumentError as error:
            raise LabError(str(error), hint) from error
        if changes is None:
            return
        if (
            changes.vpc_id != lab.vpc_id
            or not {changes.first_owner, changes.stopped} <= {None, *lab.nodes}
            or not changes.original_acls.keys() <= set(lab.subnet_ids.values())
        ):
            raise LabError(f"{self.path} was written for another lab, in {changes.vpc_id}", hint)
        self.changes = changes

    def save(self, changes: Changes) -> None:
        """Write `changes` to disk durably."""
        changes.saved_time = time.time()
        replace_file(self.path, msgspec.json.encode(changes))
        self.changes = changes

    def clear(self) -> None:
        """Record that nothing is left to undo."""
        self.path.unlink(missing_ok=True)
        self.changes = None


@contextmanager
def exclusive(directory: Path) -> Iterator[None]:
    """Lock `directory` against other checks. The kernel releases the lock when the process ends."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise LabError(f"another check is running in {directory}", "wait until it has ended") from None
        yield
    finally:
        os.close(descriptor)
