"""The page model for the output of `kage`, rendered with Rich on a terminal or as plain text for a pipe.

A page is a list of grids (aligned columns) and rows (single lines). Plain text conveys in words everything
that colours and icons convey, is never truncated or wrapped, and has no box-drawing characters. Terminal
output is wrapped to the terminal's width.
"""

import os
import shutil
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TextIO

lazy from rich.console import Console, Group, RenderableType
lazy from rich.padding import Padding
lazy from rich.table import Table
lazy from rich.text import Text

from agent.system.text import one_line
from agent.terminal.output import supports_escape_sequences


@dataclass(frozen=True)
class Cell:
    """A piece of text with a Rich style for terminals. Unprintable characters in the text are replaced."""

    text: str
    style: str = ""

    def __post_init__(self) -> None:
        object.__setattr__(self, "text", one_line(self.text))


@dataclass(frozen=True)
class Grid:
    """A table of cells that is rendered in aligned columns."""

    rows: Sequence[Sequence[Cell]]
    indent: int = 0


@dataclass(frozen=True)
class Row:
    """A line of output made of concatenated cells. A row without cells is a blank line.

    On a terminal, a long row wraps and keeps its indentation.
    """

    cells: Sequence[Cell] = ()
    indent: int = 0


Page = Sequence[Grid | Row]


class Screen:
    """An output stream, normally stdout, on which pages are rendered."""

    def __init__(self, out: TextIO, *, terminal: bool, colour: bool, width: int | None = None) -> None:
        self.terminal, self.colour = terminal, colour
        self._out, self._width = out, width

    @classmethod
    def for_stdout(cls) -> Screen:
        """Create a screen for stdout, detecting whether it is a terminal.

        Colour is used on a terminal unless NO_COLOR is set (see no-color.org).
        """
        terminal = supports_escape_sequences(sys.stdout)
        return cls(sys.stdout, terminal=terminal, colour=terminal and not os.environ.get("NO_COLOR"))

    @property
    def width(self) -> int:
        """Return the output width in columns, which defaults to 80 if the output is not a terminal."""
        if self._width is not None:
            return self._width
        return shutil.get_terminal_size().columns if self.terminal else 80

    def show(self, page: Page) -> None:
        """Render a page to the output stream and flush it."""
        if self.terminal:
            self.console().print(to_renderable(page))
        else:
            self._out.write(render_plain(page))
        self._out.flush()

    def console(self) -> Console:
        """Create a Rich console that writes to this screen's stream."""
        return Console(
            file=self._out,
            width=self._width,  # With None, Rich follows the terminal's width, even after a resize.
            force_terminal=True,
            color_system="auto" if self.colour else None,
            highlight=False,
            legacy_windows=False,
        )


def render_plain(page: Page) -> str:
    """Render a page as plain text, with newline-terminated lines and no trailing spaces."""
    lines: list[str] = []
    for part in page:
        if isinstance(part, Row):
            lines.append(" " * part.indent + "".join(cell.text for cell in part.cells))
        else:
            lines += _align_columns(part)
    return "".join(line.rstrip() + "\n" for line in lines)


def to_renderable(page: Page) -> RenderableType:
    """Convert a page to a Rich renderable."""
    return Group(*(Padding(_part_to_renderable(part), (0, 0, 0, part.indent)) for part in page))


def _part_to_renderable(part: Grid | Row) -> RenderableType:
    if isinstance(part, Row):
        return Text.assemble(*((cell.text, cell.style) for cell in part.cells))
    table = Table.grid(padding=(0, 2, 0, 0))
    for _ in range(max(map(len, part.rows), default=0)):
        table.add_column(overflow="fold")
    for row in part.rows:
        table.add_row(*(Text(cell.text, cell.style) for cell in row))
    return table


def _align_columns(grid: Grid) -> Iterable[str]:
    columns = max(map(len, grid.rows), default=0)
    widths = [
        max((len(row[column].text) for row in grid.rows if column < len(row)), default=0)
        for column in range(columns)
    ]
    for row in grid.rows:
        cells = (cell.text.ljust(width) for cell, width in zip(row, widths, strict=False))
        yield " " * grid.indent + "  ".join(cells)
