"""Tests that the documentation site builds without warnings, with valid links, anchors, lists and tables."""

import re
from pathlib import Path
from typing import Any

import pytest

from tests.docs.navigation_hook import add_unlisted_pages
from tests.docs.site import ROOT, build, pages
from tests.support.capabilities import module, needs

pytestmark = [pytest.mark.slow, needs(module("mkdocs"))]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    output = tmp_path_factory.mktemp("docs")
    done = build(ROOT, output)
    assert done.returncode == 0, done.stderr
    return output / "site"


def test_built_site_contains_every_page(site: Path) -> None:
    built = {path.relative_to(site).with_suffix(".md") for path in site.rglob("*.html")}
    meant = {page.relative_to(ROOT) for page in pages()}
    assert {page.with_name("index.md") if page.name == "README.md" else page for page in meant} <= built


def test_no_list_or_table_is_rendered_as_plain_text(site: Path) -> None:
    """GitHub renders a list or table directly below a paragraph, but MkDocs requires a blank line before
    it.
    """
    left = re.compile(r"<p>(?:(?!</p>).)*?\n(?:- |\d\. |\|)", re.DOTALL)
    texts = {path.relative_to(site): left.findall(path.read_text()) for path in site.rglob("*.html")}
    assert {path: found for path, found in texts.items() if found} == {}


def test_site_navigation_lists_every_kit(site: Path) -> None:
    listed = re.findall(
        r'<a href="(\S+)" class="md-nav__link">\s*<span[^>]*>\s*([\w-]+):', (site / "index.html").read_text()
    )
    assert [page for page, _ in listed] == [
        f"{each.relative_to(ROOT).parent}/index.html" for each in pages() if "recovery_kits" in each.parts
    ]


def test_build_fails_on_broken_links_and_anchors(tmp_path: Path) -> None:
    root = tmp_path / "root"
    for page in pages():
        copy = root / page.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text("# Nothing\n")
    links = ("gone.md", "agent/gone.py", "docs/tutorials/aws.md#nowhere")
    (root / "README.md").write_text("# Kagemusha\n\n" + " ".join(f"[this]({link})" for link in links))
    done = build(root, tmp_path / "built")
    assert done.returncode != 0
    assert [link for link in links if f"'{link}'" not in done.stderr] == []


def test_unlisted_pages_are_added_to_navigation() -> None:
    changelog = {"Changelog": "CHANGELOG.md"}
    nav: list[dict[str, Any]] = [
        {"Overview": "README.md"},
        {"Recovery kits": []},
        {"Development": [changelog]},
    ]
    add_unlisted_pages(nav, ["CHANGELOG.md", "README.md", "docs/new.md", "recovery_kits/ip/README.md"])
    assert nav[1:] == [
        {"Recovery kits": ["recovery_kits/ip/README.md"]},
        {"Development": [changelog, "docs/new.md"]},
    ]
