"""Handles a mirror that is mounted with `context=`, which hides the SELinux labels of the moved files."""

from pathlib import Path

from agent.guided.hosts.tree_scan import scan
from agent.system.files import file_labels
from recovery_kits.filesystem.mounts import read_mounts, top_mount


def describe(root: Path, paths: list[str]) -> list[str]:
    """Return the plan's note for each directory whose label the mount on `root` would override."""
    if not _has_context(root):
        return []
    context = file_labels.read_label(root)
    return [
        f"{root} is mounted with context=, so every file of {path} gets the SELinux label {context}. A "
        f"service that needs the present label, {label}, will be denied access."
        for path in paths
        if (label := file_labels.read_label(Path(path)))
        and file_labels.type_of(label) != file_labels.type_of(context)
    ]


def restore_labels(root: Path, copy: Path, original: Path) -> None:
    """Give a private copy of files from the mount on `root` the labels that they have in their original.

    A file that the original lacks gets the label of its directory, as if it had been created there.
    """
    for name in scan(copy) if _has_context(root) and original.exists() else ():
        label = file_labels.read_label(original / name) or file_labels.read_label(copy / name.parent)
        file_labels.write_label(copy / name, label)


def _has_context(root: Path) -> bool:
    mount = top_mount(read_mounts(), str(root)) if file_labels.is_enabled() else None
    return mount is not None and mount.has_context
