"""The backup that a restore has mounted."""

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from agent.backups.restore.copies import DamagedBackupError, below
from agent.backups.restore.inspection import Additions, compare_host, find_additions
from agent.backups.restore.layout import Layout
from agent.backups.restore.staging import Tree


@dataclass(frozen=True, kw_only=True)
class Source:
    """A mounted backup that this node can restore."""

    id: str
    cluster: str | None  # The value of --from-cluster.
    description: str
    trees: dict[Path, Tree]  # The files of each mirror, by the mirror's mount point.
    added: Additions
    notes: list[str]  # For the plan.


def inspect_backup(
    layout: Layout, base: Path, missing: Collection[str], choice: str | None
) -> tuple[dict[Path, Tree], Additions, list[str]]:
    """Return the trees, the additions and the notes of the backup below `base`, or raise StepError."""
    places = {root: below(base, root) for tag, root in layout.roots.items() if tag not in missing}
    added = find_additions(layout, places, choice)
    try:
        trees = {root: Tree(place, layout.excluded(root)) for root, place in places.items()}
    except OSError as error:
        raise DamagedBackupError(f"cannot read the backup: {error}") from error
    return trees, added, [*added.describe(), *compare_host(layout, trees)]
