"""Compares a mounted backup with this node and with today's configuration, before anything changes.

Invariants:
- Data that the backup lacks is neither kept nor set aside unless the operator has chosen which.
- A backup is rejected if the account that owns a data directory here had another ID on the backup's host.
"""

import asyncio
import os
import stat
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path

import msgspec

from agent.backups.manifest import BackupManifest, list_packages, read_manifest
from agent.backups.restore.layout import Layout
from agent.backups.restore.staging import Tree
from agent.guided.hosts.system import local_accounts
from agent.guided.steps import StepError

KEEP, SET_ASIDE = "keep", "set-aside"  # The values of --added.
MAX_LISTED = 5


class Additions(msgspec.Struct, frozen=True, kw_only=True):
    """The mirrors' mount points and the bind mounts' sources that a backup lacks."""

    paths: tuple[str, ...] = ()
    are_kept: bool = False  # Otherwise, their files are set aside with the replaced data.

    def describe(self) -> list[str]:
        """Return the lines of the plan."""
        result = (
            "keeps its present files, which may not match the restored ones"
            if self.are_kept
            else "is left empty, and belongs to root if it has to be created"
        )
        return [f"{path} is not in the backup, and {result}." for path in self.paths]


def find_additions(layout: Layout, sources: Mapping[Path, Path], choice: str | None) -> Additions:
    """Return what a backup lacks. `sources` has the place of each mirror in it, by today's mount point."""
    roots = sorted(layout.roots.values(), reverse=True)  # A nested mirror precedes the one around it.
    missing = [root for root in layout.roots.values() if root not in sources]
    for source, _ in layout.binds:
        root = next(root for root in roots if source.is_relative_to(root))
        if root not in sources or not os.path.lexists(sources[root] / source.relative_to(root)):
            missing.append(source)
            parents = source.relative_to(root).parents if root in sources else ()
            for parent in (sources[root] / name for name in parents):
                if parent.is_symlink() or (parent.exists() and not parent.is_dir()):
                    text = f"the backup has no {source}, and a file or a link is in its way"
                    raise StepError(text, "select a newer backup, or copy single files with --to DIRECTORY")
    paths = tuple(dict.fromkeys(map(str, missing)))
    if paths and choice is None:
        raise StepError(
            f"the backup has no {', '.join(paths)}, which the configuration mounts; nothing was changed",
            f"select a newer backup, or decide about the files that are there now: --added {SET_ASIDE} "
            f"empties the directory, and --added {KEEP} is safe only if they do not depend on the restored "
            "files, as a database's log does",
        )
    return Additions(paths=paths, are_kept=bool(paths) and choice == KEEP)


def compare_host(layout: Layout, trees: Mapping[Path, Tree]) -> list[str]:
    """Return the plan's notes on the differences from the backup's host. Raise StepError for other IDs."""
    manifest = next(filter(None, (read_manifest(tree.root) for tree in trees.values())), None)
    if manifest is None:
        return [
            f"WARNING: {path} belongs to the {kind} {present} now, but to {former} in the backup."
            for path, kind, former, present in islice(_list_owner_changes(layout, trees), MAX_LISTED)
        ]
    notes = list(_compare_accounts(manifest, layout, trees))
    for source, point in layout.binds:
        if (former := manifest.directories.get(str(point), str(source))) != str(source):
            notes.append(f"The backup has the files of {point} in {former}, but {source} is mounted there.")
    return [*notes, *_compare_packages(manifest, layout.me)]


def _compare_accounts(manifest: BackupManifest, layout: Layout, trees: Mapping[Path, Tree]) -> Iterator[str]:
    entries = [entry for tree in trees.values() for entry in tree.entries.values()]
    used = {("user", entry.uid) for entry in entries} | {("group", entry.gid) for entry in entries}
    local = local_accounts()
    owners = {
        name: number for name, number in manifest.accounts.items() if (name.partition(" ")[0], number) in used
    }
    changes = {change[1:] for change in _list_owner_changes(layout, trees)}
    notes = list[str]()
    for name, number in owners.items():
        text = f"the {name} has the ID {number} in the backup, but {local.get(name)} on {layout.me}"
        # A container's ID may only coincide with that of an account, so the name alone proves nothing.
        if (name.partition(" ")[0], number, local.get(name)) in changes:
            raise StepError(
                f"{text}; nothing was changed",
                "stop the service, and give the account the backup's ID on every node with `usermod -u` or "
                "`groupmod -g`; then change the owner of its files outside the mirror",
            )
        if local.get(name, number) != number:
            notes.append(f"WARNING: {text}, so the restored files will not belong to it.")
    yield from notes[:MAX_LISTED]
    if missing := [name for name in owners if name not in local]:
        yield f"Some files belong to accounts that {layout.me} lacks: {', '.join(missing[:MAX_LISTED])}."


def _list_owner_changes(layout: Layout, trees: Mapping[Path, Tree]) -> Iterator[tuple[Path, str, int, int]]:
    """Yield each main directory whose "user" or "group" differs, with its ID in the backup and its ID now."""
    sources = {source for source, _ in layout.binds}
    for root, tree in trees.items():
        for name, entry in tree.entries.items() if root.is_mount() else ():
            if not stat.S_ISDIR(entry.mode) or (len(name.parts) > 1 and root / name not in sources):
                continue
            try:
                present = (root / name).lstat()
            except OSError:  # The live filesystem may be damaged.
                continue
            if entry.uid != present.st_uid:
                yield root / name, "user", entry.uid, present.st_uid
            if entry.gid != present.st_gid:
                yield root / name, "group", entry.gid, present.st_gid


def _compare_packages(manifest: BackupManifest, node: str) -> Iterator[str]:
    prefixes = tuple(_list_programs(manifest.tables.get("resource")))
    wanted = {name: version for name, version in manifest.packages.items() if name.startswith(prefixes)}
    installed = asyncio.run(list_packages()) if wanted else {}
    differing = [name for name, version in wanted.items() if installed and installed.get(name) != version]
    for name in differing[:MAX_LISTED]:
        yield f"The backup's host had {name} {wanted[name]}, but {node} has {installed.get(name, 'none')}."


def _list_programs(resources: object) -> Iterator[str]:
    """Yield the names with which the packages of the resources' programs usually begin."""
    for table in resources.values() if isinstance(resources, dict) else ():
        if not isinstance(table, dict):
            continue
        if str(table.get("kit")) in {"postgresql", "mysql", "mariadb"}:
            yield str(table["kit"])
        if unit := str(table.get("unit", "")).partition(".")[0].partition("@")[0]:
            yield unit
