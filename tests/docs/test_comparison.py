"""Tests of the table and chart that compare the benchmark results of Kagemusha and other cluster managers."""

from tests.bench.figures import Figure
from tests.docs.comparison import draw, table
from tests.docs.svg_text import svg_texts

FIGURES = (
    Figure("Kagemusha, fast: CPU when idle", "% of a core", (2.04, 1.1)),
    Figure("keepalived, advert_int 1: CPU when idle", "% of a core", (0.3, 0.2)),
    Figure("Kagemusha, fast: node cut off", "s", (0.5, 0.4, 0.46)),
    Figure("keepalived, advert_int 1: node cut off", "s", (3.2, 3.0, 3.1)),
    Figure("keepalived, advert_int 1: application killed", "s", (1.3,)),
    Figure("Kagemusha, fast: application killed", "s", (0.1,)),
)


def test_table_has_row_per_cluster_and_column_per_measurement() -> None:
    assert table(FIGURES).splitlines() == [
        "| | CPU when idle, relative | node cut off | application killed |",
        "|---|---|---|---|",
        "| Kagemusha, fast | 1.0 | 0.46 s | 0.10 s |",
        "| keepalived, advert_int 1 | 0.1 | 3.10 s | 1.30 s |",
    ]


def test_chart_shows_outages_but_not_resource_usage() -> None:
    said = svg_texts(draw(FIGURES))
    assert {"node cut off", "Kagemusha, fast", "0.46 s", "3.10 s", "application killed"} <= {*said}
    assert "CPU when idle" not in said
