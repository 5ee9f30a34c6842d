"""Renders timed steps as an SVG Gantt chart. Measured bars are solid, and planned bars are hollow."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from html import escape

from agent.system.text import one_line

WIDTH, LEFT, RIGHT, TOP, ROW = 860, 190, 70, 112, 30  # In pixels.
MAX_LABEL_LENGTH = 24  # Maximum number of characters in a row label.
MAX_AXIS_INTERVALS = 6  # Maximum number of intervals between the ticks of the time axis.
COLOURS = {
    "silence": "#c9770a",
    "promise": "#d8a657",
    "ownership": "#7a5cc7",
    "restore": "#2f855a",
    "remove": "#4078c0",
}
STYLE = (
    "text{font:14px system-ui,sans-serif;fill:#24292f}.title{font-size:17px;font-weight:600}"
    ".small{font-size:12px;fill:#57606a}"
)


@dataclass(frozen=True)
class Bar:
    """One bar of the Gantt chart: its start offset and its duration, in milliseconds."""

    start_ms: int
    length_ms: int
    planned: bool = False


@dataclass(frozen=True)
class ChartRow:
    """One Gantt chart row: a step with its planned and measured bars, or a heading without bars."""

    name: str
    bars: Sequence[Bar] = ()


def draw_chart(title: str, subtitles: Sequence[str], rows: Sequence[ChartRow], caption: str) -> str:
    """Return a Gantt chart as SVG, with two `subtitles` above the rows and a `caption` below them."""
    total_ms = max([1, *(bar.start_ms + bar.length_ms for row in rows for bar in row.bars)])
    scale = (WIDTH - LEFT - RIGHT) / total_ms
    bottom = TOP + ROW * len(rows)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 70}" role="img">',
        f"<title>{escape(one_line(title))}</title><style>{STYLE}</style>",
        f'<rect width="{WIDTH}" height="{bottom + 70}" rx="8" fill="#ffffff" stroke="#d0d7de"/>',
        svg_text(24, 34, title, "title"),
        *(svg_text(24, 58 + 18 * number, line, "small") for number, line in enumerate(subtitles)),
        *_axis(total_ms, scale, bottom),
    ]
    for number, row in enumerate(rows):
        lines += _row(row, TOP + ROW * number, scale)
    return "\n".join([*lines, svg_text(24, bottom + 52, caption, "small"), "</svg>", ""])


def _axis(total_ms: int, scale: float, bottom: int) -> list[str]:
    step_ms = next(step for step in _tick_intervals() if total_ms <= MAX_AXIS_INTERVALS * step)
    ticks = [(at_ms, LEFT + at_ms * scale) for at_ms in range(0, total_ms + 1, step_ms)]
    return [
        f'<path d="M{x:.1f} {TOP - 8}V{bottom + 4}" stroke="#eaeef2"/>'
        + svg_text(x, bottom + 22, f"{at_ms / 1000:g} s", "small", anchor="middle")
        for at_ms, x in ticks
    ]


def _tick_intervals() -> Iterator[int]:
    step_ms = 10
    while True:
        yield from (step_ms, 2 * step_ms, 5 * step_ms)
        step_ms *= 10


def _row(row: ChartRow, y: int, scale: float) -> Iterator[str]:
    if not row.bars:
        yield svg_text(24, y + 19, row.name)
        return
    name = row.name if len(row.name) <= MAX_LABEL_LENGTH else f"{row.name[: MAX_LABEL_LENGTH - 1]}…"
    yield svg_text(LEFT - 12, y + 17, name, anchor="end")
    colour = COLOURS.get(row.name.partition(" ")[0], "#57606a")
    height = (22 - 4 * len(row.bars)) / len(row.bars)
    for number, bar in enumerate(row.bars):
        top = y + 4 + number * (height + 4)
        x, width = LEFT + bar.start_ms * scale, max(bar.length_ms * scale, 2.0)
        paint = f'fill="#ffffff" stroke="{colour}"' if bar.planned else f'fill="{colour}"'
        yield f'<rect x="{x:.1f}" y="{top:g}" width="{width:.1f}" height="{height:g}" rx="2" {paint}/>'
        yield svg_text(x + width + 6, top + height / 2 + 4, f"{bar.length_ms} ms", "small")


def svg_text(x: float, y: float, text: str, css_class: str = "", *, anchor: str = "start") -> str:
    """Return an SVG `<text>` element that shows the escaped text at the given position."""
    style = f' class="{css_class}"' if css_class else ""
    return f'<text x="{x:.1f}" y="{y:g}" text-anchor="{anchor}"{style}>{escape(one_line(text))}</text>'
