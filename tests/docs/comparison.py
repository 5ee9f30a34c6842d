"""Table and bar chart that compare the benchmark results of Kagemusha, keepalived and Pacemaker.

The table is for docs/reference/benchmarks.md, and the chart is docs/images/peers.svg.
"""

from collections.abc import Sequence
from html import escape
from statistics import median

from agent.health.history.timeline_svg import STYLE, svg_text
from tests.bench.figures import Figure

WIDTH, LEFT, RIGHT, ROW, HEAD = 860, 210, 90, 20, 34  # In pixels.
COLOURS = {"Kagemusha": "#2f855a", "keepalived": "#d8a657", "Pacemaker": "#7a5cc7"}
Table = dict[str, dict[str, Figure]]  # Results by measurement name, then by cluster name.


def table(figures: Sequence[Figure]) -> str:
    """Return a Markdown table with one row per cluster and one column per measurement.

    An outage is shown as the median of all runs. CPU and memory usage are those of the busier node. The
    CPU time is relative to that of the first cluster.
    """
    columns = _group_by_measurement(figures)
    clusters = list(next(iter(columns.values())))
    rows = (
        [cluster, *(_format_cell(column[cluster], column[clusters[0]]) for column in columns.values())]
        for cluster in clusters
    )
    titles = (
        f"{name}, relative" if _is_share(column[clusters[0]]) else name for name, column in columns.items()
    )
    head = (f"| | {' | '.join(titles)} |", "|---" * (1 + len(columns)) + "|")
    return "\n".join([*head, *(f"| {' | '.join(row)} |" for row in rows)])


def draw(figures: Sequence[Figure]) -> str:
    """Return an SVG chart of the outages, with a bar for each median and a line from minimum to maximum."""
    outages = {
        measurement: row
        for measurement, row in _group_by_measurement(figures).items()
        if next(iter(row.values())).unit == "s"
    }
    max_s = max(max(result.values) for row in outages.values() for result in row.values())
    scale = (WIDTH - LEFT - RIGHT) / max_s
    lines, y = list[str](), 50
    for measurement, row in outages.items():
        lines.append(svg_text(24, y + 20, measurement))
        y += HEAD
        for cluster, figure in row.items():
            lines += _bar(cluster, figure, y, scale)
            y += ROW
    title = "Outage measured by a client: Kagemusha compared with keepalived and Pacemaker"
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + 20}" role="img">',
            f"<title>{escape(title)}</title><style>{STYLE}</style>",
            f'<rect width="{WIDTH}" height="{y + 20}" rx="8" fill="#ffffff" stroke="#d0d7de"/>',
            svg_text(24, 34, title, "title"),
            *lines,
            "</svg>",
            "",
        ]
    )


def _bar(cluster: str, figure: Figure, y: int, scale: float) -> list[str]:
    median_px, min_px, max_px = (scale * statistic(figure.values) for statistic in (median, min, max))
    colour = COLOURS[cluster.partition(",")[0]]
    return [
        svg_text(LEFT - 12, y + 13, cluster, "small", anchor="end"),
        f'<rect x="{LEFT}" y="{y + 2}" width="{max(median_px, 2):.1f}" height="14" rx="2" fill="{colour}"/>',
        f'<path d="M{LEFT + min_px:.1f} {y + 9}H{LEFT + max_px:.1f}" stroke="#24292f"/>',
        svg_text(LEFT + max(max_px, 2) + 6, y + 13, _format_result(figure), "small"),
    ]


def _group_by_measurement(figures: Sequence[Figure]) -> Table:
    """Group results, which are named "CLUSTER: MEASUREMENT", by measurement and then by cluster."""
    grouped = Table()
    for figure in figures:
        cluster, _, measurement = figure.label.partition(": ")
        grouped.setdefault(measurement, {})[cluster] = figure
    return grouped


def _is_share(figure: Figure) -> bool:
    return figure.unit.startswith("%")


def _format_cell(figure: Figure, first: Figure) -> str:
    return f"{max(figure.values) / max(first.values):.1f}" if _is_share(figure) else _format_result(figure)


def _format_result(figure: Figure) -> str:
    if figure.unit == "s":
        return f"{median(figure.values):.2f} s"
    return f"{max(figure.values):.0f} MB"
