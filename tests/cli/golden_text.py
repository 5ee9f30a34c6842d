"""Golden-file comparison for CLI output. Set KAGE_GOLDEN=write to update the files in golden/ with the
current output.
"""

import io
import os
from collections.abc import Callable
from pathlib import Path

from agent.terminal.screen import Page, Screen

GOLDEN = Path(__file__).parent / "golden"


def render_page(page: Page, *, terminal: bool, colour: bool = False, width: int = 80) -> str:
    """Render `page` and return the text, without trailing spaces."""
    out = io.StringIO()
    Screen(out, terminal=terminal, colour=colour, width=width).show(page)
    return "".join(line.rstrip() + "\n" for line in out.getvalue().splitlines())


def assert_matches_golden(name: str, page: Callable[[bool], Page]) -> None:
    """Compare the terminal and piped renderings of a page with the file golden/`name`.txt.

    `page` builds the page. Its argument is True for the terminal rendering.
    """
    on_terminal, piped = render_page(page(True), terminal=True), render_page(page(False), terminal=False)
    actual = f"on a terminal of 80 columns\n---------------------------\n{on_terminal}\npiped\n-----\n{piped}"
    golden_file = GOLDEN / f"{name}.txt"
    if os.environ.get("KAGE_GOLDEN") == "write":
        golden_file.write_text(actual)
    assert actual == golden_file.read_text()
    assert max(map(len, on_terminal.splitlines())) <= 80
