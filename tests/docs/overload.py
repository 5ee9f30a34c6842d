"""Table and bar chart of the response times per request class when the backends of a pool are overloaded.

The table is for docs/reference/benchmarks.md, and the chart is docs/images/overload.svg.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from html import escape

from agent.health.history.timeline_svg import STYLE, svg_text

WIDTH, LEFT, RIGHT, ROW, HEAD = 860, 210, 150, 20, 34  # In pixels.
TITLE = "Response time by request class at twice the capacity of the backends"


@dataclass(frozen=True)
class ClassResult:
    """The benchmark results for the requests of one class."""

    took_s: tuple[float, float, float]  # The 5th, 50th and 95th percentile of the successful requests.
    refused_percent: float
    share_percent: float  # The share of this class in the successful responses of all classes.


OverloadResults = Mapping[
    str, Mapping[str, ClassResult]
]  # Results by variant (with or without classes), then by class.


def table(results: OverloadResults) -> str:
    """Return a Markdown table with one row per benchmark variant and one column per request class.

    A cell shows the median and 95th percentile response times and the percentage of rejected requests.
    """
    names = list(next(iter(results.values())))
    rows = [
        f"| {variant} | " + " | ".join(_cell(served) for served in classes.values()) + " |"
        for variant, classes in results.items()
    ]
    return "\n".join([f"| | {' | '.join(names)} |", "|---" * (1 + len(names)) + "|", *rows])


def _cell(result: ClassResult) -> str:
    _, median_s, p95_s = result.took_s
    return f"{median_s:.2f}, {p95_s:.2f} s; {result.refused_percent:.0f} %"


def draw(results: OverloadResults, goals_s: Mapping[str, float]) -> str:
    """Return an SVG chart of the response times of each request class.

    A bar shows the median, a thin line the 95th percentile, and a red mark the response time goal.
    """
    max_s = max(
        [*goals_s.values(), *(result.took_s[2] for row in results.values() for result in row.values())]
    )
    scale = (WIDTH - LEFT - RIGHT) / max_s
    lines, y = list[str](), 50
    for variant, classes in results.items():
        lines.append(svg_text(24, y + 20, variant))
        y += HEAD
        for name, served in classes.items():
            lines += _bar(name, served, goals_s.get(name), y, scale)
            y += ROW
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + 40}" role="img">',
            f"<title>{escape(TITLE)}</title><style>{STYLE}</style>",
            f'<rect width="{WIDTH}" height="{y + 40}" rx="8" fill="#ffffff" stroke="#d0d7de"/>',
            svg_text(24, 34, TITLE, "title"),
            *lines,
            svg_text(24, y + 24, "Bar: median; thin line: 95th percentile; red: response time goal", "small"),
            "</svg>",
            "",
        ]
    )


def _bar(name: str, result: ClassResult, goal_s: float | None, y: int, scale: float) -> list[str]:
    _, median_px, p95_px = (scale * seconds for seconds in result.took_s)
    label = f"{result.took_s[1]:.2f} s; {result.refused_percent:.0f} % refused"
    lines = [
        svg_text(LEFT - 12, y + 13, name, "small", anchor="end"),
        f'<rect x="{LEFT}" y="{y + 2}" width="{max(median_px, 2):.1f}" height="14" rx="2" fill="#2f855a"/>',
        f'<path d="M{LEFT} {y + 9}h{p95_px:.1f}" stroke="#24292f"/>',
        svg_text(LEFT + max(p95_px, 2) + 6, y + 13, label, "small"),
    ]
    if goal_s is not None:
        lines.append(f'<path d="M{LEFT + scale * goal_s:.1f} {y}v18" stroke="#cf222e" stroke-width="2"/>')
    return lines
