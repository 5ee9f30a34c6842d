"""Who is served when there are too many requests: a table for its kit's page, and docs/overload.svg."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from html import escape

from agent.api.analysis.timeline_svg import STYLE, written

WIDTH, LEFT, RIGHT, ROW, HEAD = 860, 210, 150, 20, 34  # pixels
TITLE = "Twice as many requests as the servers can answer: how long each class waits"


@dataclass(frozen=True)
class Served:
    """What became of one class's requests."""

    took_s: tuple[float, float, float]  # 5th percentile, median, 95th, of the answered ones
    refused_percent: float
    share_percent: float  # of all answers


Found = Mapping[str, Mapping[str, Served]]  # with classes or without -> class -> its fate


def table(found: Found) -> str:
    """A row for each way, a column for each class: median, 95th percentile; refused."""
    names = list(next(iter(found.values())))
    rows = [
        f"| {how} | " + " | ".join(_cell(served) for served in classes.values()) + " |"
        for how, classes in found.items()
    ]
    return "\n".join([f"| | {' | '.join(names)} |", "|---" * (1 + len(names)) + "|", *rows])


def _cell(served: Served) -> str:
    _, middle, most = served.took_s
    return f"{middle:.2f}, {most:.2f} s; {served.refused_percent:.0f} %"


def draw(found: Found, goals_s: Mapping[str, float]) -> str:
    """As SVG: a bar up to the median, a line up to the 95th percentile, a red line for the goal."""
    most_s = max([*goals_s.values(), *(each.took_s[2] for row in found.values() for each in row.values())])
    scale = (WIDTH - LEFT - RIGHT) / most_s
    lines, y = list[str](), 50
    for how, classes in found.items():
        lines.append(written(24, y + 20, how))
        y += HEAD
        for name, served in classes.items():
            lines += _bar(name, served, goals_s.get(name), y, scale)
            y += ROW
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + 40}" role="img">',
            f"<title>{escape(TITLE)}</title><style>{STYLE}</style>",
            f'<rect width="{WIDTH}" height="{y + 40}" rx="8" fill="#ffffff" stroke="#d0d7de"/>',
            written(24, 34, TITLE, "title"),
            *lines,
            written(24, y + 24, "Bar: median; thin line: 95th percentile; red: the class's goal", "small"),
            "</svg>",
            "",
        ]
    )


def _bar(name: str, served: Served, goal_s: float | None, y: int, scale: float) -> list[str]:
    _, middle, most = (scale * each for each in served.took_s)
    told = f"{served.took_s[1]:.2f} s; {served.refused_percent:.0f} % refused"
    lines = [
        written(LEFT - 12, y + 13, name, "small", anchor="end"),
        f'<rect x="{LEFT}" y="{y + 2}" width="{max(middle, 2):.1f}" height="14" rx="2" fill="#2f855a"/>',
        f'<path d="M{LEFT} {y + 9}h{most:.1f}" stroke="#24292f"/>',
        written(LEFT + max(most, 2) + 6, y + 13, told, "small"),
    ]
    if goal_s is not None:
        lines.append(f'<path d="M{LEFT + scale * goal_s:.1f} {y}v18" stroke="#cf222e" stroke-width="2"/>')
    return lines
