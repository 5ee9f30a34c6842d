"""Selects the files of the installed manual, and adds them to the wheel and the source archive.

The manual keeps the paths of the repository, so its relative links work if their targets are installed too.
Hatchling loads this file by its path, as a build hook, so it cannot import the other modules of `packages`.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

DIRECTORY = "share/doc/kagemusha"  # Relative to the root of the target environment.
COPIED_DIRECTORIES = ("docs", "examples")  # pyproject.toml installs these completely.
ENTRY_PAGES = ("README.md", "CHANGELOG.md", "docs/**/*.md", "examples/**/*.md", "recovery_kits/*/README.md")
LINK = re.compile(r"\]\((?!https?://|#|mailto:)([^)#\s]+)|<img [^>]*src=\"(?!https?://)([^\"]+)\"")


def find_manual_files(root: Path) -> list[Path]:
    """Return the entry pages and every file that their links lead to, relative to the source tree `root`."""
    root = root.resolve()
    pending = [page for pattern in ENTRY_PAGES for page in root.glob(pattern)]
    found = set[Path]()
    while pending:
        path = pending.pop()
        if path in found or not path.is_file():
            continue
        found.add(path)
        if path.suffix == ".md":
            links = LINK.findall(path.read_text(encoding="utf-8"))
            pending += [(path.parent / (link or image)).resolve() for link, image in links]
    return sorted(path.relative_to(root) for path in found)


class ManualHook(BuildHookInterface):  # type: ignore[misc]
    """The build hook that adds the files of the manual that lie outside `docs` and `examples`."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:  # noqa: ARG002
        """Install the files with the wheel, or put them in the source archive from which one is built."""
        for path in find_manual_files(Path(self.root)):
            if path.parts[0] in COPIED_DIRECTORIES:
                continue
            if self.target_name == "wheel":
                build_data["shared_data"][str(path)] = f"{DIRECTORY}/{path}"
            else:
                build_data["force_include"][str(Path(self.root, path))] = str(path)
