"""The two records from which an interrupted `kage unprotect` resumes.

The *handover* is a file on the node that keeps the service. The *receipt* is a record in the configuration
(`agent.config.records`), and is added by the change that deletes the hierarchy. That change is the commit
point.

Invariants:
- Staged data is installed only if the receipt has the handover's id. A handover that a failover or a manual
  deletion of the hierarchy has overtaken therefore never starts the service on stale data.
"""

from pathlib import Path

import msgspec

from agent.config import records
from agent.config.deletion import delete_hierarchy, without_comments
from agent.config.toml.editor import TomlEditor
from agent.guided.hosts.removal import DIRECTORY
from agent.guided.steps import StepError
from agent.storage.documents import DamagedDocumentError, read_document
from agent.storage.stores import StoreKind
from agent.system.files.atomic_file import replace_file
from agent.system.manual import page
from recovery_kits.systemd.guard import GUARDABLE

_RECEIPT_KEY = f"{records.RECEIPTS}."


class Directory(msgspec.Struct, frozen=True, kw_only=True):
    """A directory on a mirror, and the path on the local disk that receives its files."""

    source: str
    target: str
    skip: tuple[str, ...] = ()  # The relative paths that are not copied.
    postgresql_config: str = ""  # The file from which `kage protect` moved the settings to the mirror.
    is_volume: bool = False  # The host has its own filesystem on `target`, which cannot be renamed.
    inode: int = 0  # Identifies the complete copy across its rename. It is 0 while there is none.
    since_ns: int | None = None  # The start of the attempt. A later file at `target` belongs to the data.


class Receipt(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about a returned service that every node needs."""

    name: str
    id: str
    node: str
    standbys: tuple[str, ...]
    units: tuple[str, ...]  # In start order.
    has_data: bool
    addresses: tuple[str, ...] = ()  # The virtual IP addresses that the hierarchy had.

    @property
    def unreleasable_unit(self) -> str:
        """Return a unit that cannot keep running when its resource stops, because it has no guard, or ""."""
        return next((unit for unit in self.units if not unit.endswith(GUARDABLE)), "")


class Handover(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that the service's node needs once the hierarchy has left the configuration."""

    receipt: Receipt
    term: int = 0  # The term in which this node last owned the hierarchy.
    directories: tuple[Directory, ...] = ()
    addresses: dict[str, str] = {}  # The network device of each virtual address that the node keeps.
    notes: tuple[str, ...] = ()
    exports: tuple[str, ...] = ()  # The lines of exports(5) that the host's own NFS server takes over.


def load_handover(state_dir: Path, name: str) -> Handover | None:
    """Return the unfinished handover of a hierarchy on this node, or None."""
    path = handover_path(state_dir, name)
    try:
        return read_document(StoreKind.HANDOVER, path, Handover).content
    except DamagedDocumentError as error:
        hint = (
            f"if `kage status` still lists {name}, delete the file; "
            f"otherwise see {page('docs/how-to/unprotect.md')}"
        )
        raise StepError(str(error), hint) from error


def save_handover(state_dir: Path, handover: Handover) -> None:
    """Write a handover to disk."""
    replace_file(handover_path(state_dir, handover.receipt.name), msgspec.json.encode(handover))


def handover_path(state_dir: Path, name: str) -> Path:
    """Return the file that holds the handover of a hierarchy."""
    return state_dir / DIRECTORY / f"{name}.json"


def read_receipts(text: str) -> dict[str, Receipt]:
    """Return the receipts in a configuration text, by the name of the hierarchy."""
    return {
        name: Receipt(name=name, **fields)
        for key, fields in records.read_records(text).items()
        if (name := key.removeprefix(_RECEIPT_KEY)) != key
    }


def without_hierarchy(text: str, receipt: Receipt) -> str:
    """Replace a hierarchy with its receipt, which supersedes earlier receipts for its name or its units."""
    receipts = {
        _RECEIPT_KEY + other.name: _fields_of(other)
        for other in read_receipts(text).values()
        if other.name != receipt.name and set(other.units).isdisjoint(receipt.units)
    } | {_RECEIPT_KEY + receipt.name: _fields_of(receipt)}
    editor = TomlEditor(without_comments(records.without_receipt_comments(text), ("hierarchy", receipt.name)))
    delete_hierarchy(editor, receipt.name)
    if records.RECEIPTS in editor.values:  # It is rewritten, because no header can extend an inline table.
        editor.delete((records.RECEIPTS,))
    # A comment belongs to the table above it and is deleted with that table, so the comments come first.
    comments = "".join(f"{records.render_comment(*item)}\n" for item in receipts.items())
    tables = "".join(f"\n{records.render_receipt_table(key, fields)}" for key, fields in receipts.items())
    return comments + editor.text().removeprefix("\ufeff") + tables


def _fields_of(receipt: Receipt) -> dict[str, object]:
    return {name: value for name, value in msgspec.structs.asdict(receipt).items() if name != "name"}
