"""Builder of the documentation site (`make docs`). A broken link or anchor fails the build.

The pages link to each other and to source files by their relative paths in the repository. The pages and the
linked files are therefore copied to the same paths under build/docs/source, which MkDocs uses as its root.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = (
    *("*.md", "docs/**/*.md", "recovery_kits/*/README.md", "examples/**/*.md", "terraform/**/*.md"),
    "tests/README.md",
)
LINK = re.compile(r"\]\((?!https?://|#|mailto:)([^)#\s]+)|<img [^>]*src=\"(?!https?://)([^\"]+)\"")
BUILD_TIMEOUT_S = 180.0


def pages(root: Path = ROOT) -> list[Path]:
    """Return the repository path of every Markdown page of the site."""
    return sorted(path for pattern in PAGES for path in root.glob(pattern) if ".terraform" not in path.parts)


def copy_sources(root: Path, source: Path) -> None:
    """Recreate the directory `source`, and copy the pages and the files that they link to into it."""
    shutil.rmtree(source, ignore_errors=True)
    for page in pages(root):
        for path in (page, *_linked_paths(page)):
            if path.is_file():
                copy = source / path.relative_to(root)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(path, copy)


def _linked_paths(page: Path) -> Iterator[Path]:
    for groups in LINK.findall(page.read_text()):
        yield (page.parent / next(filter(None, groups))).resolve()


def build(root: Path, output: Path) -> subprocess.CompletedProcess[str]:
    """Build the site of the repository at `root` in `output`/site, and return the completed MkDocs
    process.
    """
    copy_sources(root, output / "source")
    return subprocess.run(
        [sys.executable, "-m", "mkdocs", "build", "--site-dir", str(output / "site")],
        env={**os.environ, "KAGE_DOCS_SOURCE": str(output / "source"), "NO_MKDOCS_2_WARNING": "1"},
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=BUILD_TIMEOUT_S,
        check=False,
    )


if __name__ == "__main__":
    result = build(ROOT, ROOT / "build" / "docs")
    print(result.stdout + result.stderr, file=sys.stderr, end="")
    sys.exit(result.returncode)
