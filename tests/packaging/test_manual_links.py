"""Tests that every link in the manual leads to an installed file, after a package or pip has installed it."""

import re
import tarfile
import zipfile
from pathlib import Path

from packages.wheel import build_sdist, build_wheel
from tests.packaging.conftest import BuildArtifacts
from tests.packaging.pages import referenced_pages

MANUAL = "share/doc/kagemusha"
# This pattern is independent of the build's, so that the test finds a kind of link that the build misses.
TARGET = re.compile(r"""(?:\]\(|^\[[^\]\n]+\]: +|<\w+ [^>]*\b(?:src|href)=")([^)"#\s]+)""", re.MULTILINE)


def find_dead_links(manual: Path) -> list[tuple[str, str]]:
    """Return the page and the target of each relative link that leads to nothing inside `manual`."""
    installed = {path.resolve() for path in manual.rglob("*")}
    return [
        (str(page.relative_to(manual)), target)
        for page in sorted(manual.rglob("*.md"))
        for target in TARGET.findall(page.read_text())
        if not re.match(r"\w+:", target) and (page.parent / target).resolve() not in installed
    ]


def assert_complete(manual: Path) -> None:
    assert [page for page in referenced_pages() if not (manual / page).is_file()] == []
    assert find_dead_links(manual) == []


def test_manual_of_the_package_has_no_dead_link(built: BuildArtifacts) -> None:
    assert_complete(built.tree / "usr" / MANUAL)


def test_manual_of_a_wheel_from_the_source_archive_has_no_dead_link(tmp_path: Path) -> None:
    epoch = "1700000000"
    with tarfile.open(build_sdist(tmp_path, epoch)) as archive:
        archive.extractall(tmp_path / "source")
    (source,) = (tmp_path / "source").iterdir()
    with zipfile.ZipFile(build_wheel(tmp_path, epoch, source)) as wheel:
        wheel.extractall(tmp_path / "wheel")
    (manual,) = tmp_path.glob(f"wheel/*.data/data/{MANUAL}")
    assert_complete(manual)


def test_links_to_missing_files_and_out_of_the_manual_are_dead(tmp_path: Path) -> None:
    (tmp_path / "outside.md").touch()
    manual = tmp_path / "manual"
    manual.mkdir()
    (manual / "a.md").write_text(
        '[a](a.md#top) [b](b.md) [c](../outside.md) [d](https://example.com) <img src="e.png">\n[f]: f.md\n'
    )
    assert [target for _, target in find_dead_links(manual)] == ["b.md", "../outside.md", "e.png", "f.md"]
