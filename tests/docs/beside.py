"""What the bench measured of Kagemusha and its peers: a table for docs/comparison.md, and docs/peers.svg."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from statistics import median

from agent.api.analysis.timeline_svg import STYLE, written
from tests.bench.figures import Figure

WIDTH, LEFT, RIGHT, ROW, HEAD = 860, 210, 90, 20, 34  # pixels
COLOURS = {"Kagemusha": "#2f855a", "keepalived": "#d8a657", "Pacemaker": "#7a5cc7"}
Table = dict[str, dict[str, Figure]]  # what was measured -> of which cluster -> the figure


def table(figures: Sequence[Figure]) -> str:
    """Medians of what clients saw; of what it costs, the busier node's."""
    columns = _by_kind(figures)
    clusters = list(next(iter(columns.values())))
    rows = ([cluster, *(_short(column[cluster]) for column in columns.values())] for cluster in clusters)
    head = (f"| | {' | '.join(columns)} |", "|---" * (1 + len(columns)) + "|")
    return "\n".join([*head, *(f"| {' | '.join(row)} |" for row in rows)])


def draw(figures: Sequence[Figure]) -> str:
    """The outages, as SVG: a bar up to the median, a line from the least to the most."""
    outages = {what: row for what, row in _by_kind(figures).items() if next(iter(row.values())).unit == "s"}
    most_s = max(max(each.values) for row in outages.values() for each in row.values())
    scale = (WIDTH - LEFT - RIGHT) / most_s
    lines, y = list[str](), 50
    for what, row in outages.items():
        lines.append(written(24, y + 20, what))
        y += HEAD
        for cluster, figure in row.items():
            lines += _bar(cluster, figure, y, scale)
            y += ROW
    title = "How long clients wait: Kagemusha beside keepalived and Pacemaker"
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + 20}" role="img">',
            f"<title>{escape(title)}</title><style>{STYLE}</style>",
            f'<rect width="{WIDTH}" height="{y + 20}" rx="8" fill="#ffffff" stroke="#d0d7de"/>',
            written(24, 34, title, "title"),
            *lines,
            "</svg>",
            "",
        ]
    )


def _bar(cluster: str, figure: Figure, y: int, scale: float) -> list[str]:
    middle, least, most = (scale * of(figure.values) for of in (median, min, max))
    colour = COLOURS[cluster.partition(",")[0]]
    return [
        written(LEFT - 12, y + 13, cluster, "small", anchor="end"),
        f'<rect x="{LEFT}" y="{y + 2}" width="{max(middle, 2):.1f}" height="14" rx="2" fill="{colour}"/>',
        f'<path d="M{LEFT + least:.1f} {y + 9}H{LEFT + most:.1f}" stroke="#24292f"/>',
        written(LEFT + max(most, 2) + 6, y + 13, _short(figure), "small"),
    ]


def _by_kind(figures: Sequence[Figure]) -> Table:
    """Figures are called "CLUSTER: WHAT"."""
    found = Table()
    for figure in figures:
        cluster, _, what = figure.what.partition(": ")
        found.setdefault(what, {})[cluster] = figure
    return found


def _short(figure: Figure) -> str:
    if figure.unit == "s":
        return f"{median(figure.values):.2f} s"
    return f"{max(figure.values):.1f} %" if figure.unit.startswith("%") else f"{max(figure.values):.0f} MB"
