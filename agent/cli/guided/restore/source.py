"""The backup that a restore has mounted, and the operator's choices about its use."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from agent.cli.guided.restore.copies import DamagedBackupError, below
from agent.cli.guided.restore.inspection import KEEP, Additions, compare_host, find_additions
from agent.cli.guided.restore.layout import Layout
from agent.cli.guided.restore.staging import Tree


class Choices(NamedTuple):
    """The options that determine how a backup is restored."""

    added: str | None
    initialization_rate: int | None
    dry_run: bool
    new_filesystem: bool

    @property
    def keeps_added(self) -> bool:
        """Return whether the directories that the backup lacks keep their files."""
        return self.added == KEEP


def read_choices(options: Namespace) -> Choices:
    """Return the choices in the options of the command."""
    return Choices(options.added, options.initialization_rate, options.dry_run, options.new_filesystem)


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
