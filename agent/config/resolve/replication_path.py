"""Validation of the `comm_path` parameter of a mirror or a link.

A kit cannot validate the name itself, because kit parameters are read without the rest of the file.
"""

from collections.abc import Iterable, Sequence

from agent.config.resolve.hierarchies import HierarchyDraft
from agent.config.toml.reader import Table
from agent.config.toml.values import Problems, did_you_mean, show

_KITS = ("mirror", "link")
_KEY = "comm_path"


def check_replication_paths(
    document: Table, hierarchies: Iterable[HierarchyDraft], names: Sequence[str], problems: Problems
) -> None:
    """Report each resource's `comm_path` that is not one of `names`, at the line that sets it."""
    if not names:  # The absence of comm paths has already been reported.
        return
    for hierarchy in hierarchies:
        for resource in hierarchy.resources.values():
            table = document["hierarchy"][hierarchy.name]["resource"][resource.tag]
            if table.get("kit") not in _KITS:
                continue
            tables = {resource.where: table}
            if isinstance(overrides := table.get("node"), dict):
                tables |= {(*resource.where, "node", node): override for node, override in overrides.items()}
            for where, settings in tables.items():
                name = settings.get(_KEY) if isinstance(settings, dict) else None
                if isinstance(name, str) and name not in names:
                    hint = did_you_mean(name, names) or f"; use one of {', '.join(names)}, or remove the key"
                    problems.add((*where, _KEY), f"unknown comm path {show(name)}{hint}")
