"""MkDocs hook that adds every page not listed in mkdocs.yml to the site's navigation."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mkdocs.config.defaults import MkDocsConfig

SECTION_BY_FOLDER = {  # The navigation section for the pages under each folder.
    "recovery_kits/": "Recovery kits",
    "terraform/": "Terraform modules",
    "examples/": "Examples",
    "docs/decisions/": "Design decisions",
}


def on_config(config: MkDocsConfig) -> None:
    """Add each unlisted page to the navigation section of its folder, or to "Development" by default."""
    assert config.nav is not None
    source = Path(config.docs_dir)
    add_unlisted_pages(config.nav, sorted(str(page.relative_to(source)) for page in source.rglob("*.md")))


def add_unlisted_pages(nav: list[dict[str, Any]], pages: list[str]) -> None:
    """Append each of `pages` that `nav` does not list yet to the matching section of `nav`."""
    sections = {name: entries for item in nav for name, entries in item.items() if isinstance(entries, list)}
    placed = {page for item in nav for page in item.values() if isinstance(page, str)}
    placed |= {page for entries in sections.values() for item in entries for page in item.values()}
    for page in pages:
        if page not in placed:
            sections[
                next(
                    (SECTION_BY_FOLDER[folder] for folder in SECTION_BY_FOLDER if page.startswith(folder)),
                    "Development",
                )
            ].append(page)
