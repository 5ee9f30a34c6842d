"""What the bench measured of peers stands in the table and in the picture."""

from __future__ import annotations

from tests.bench.figures import Figure
from tests.docs.beside import draw, table
from tests.docs.picture_text import words

FIGURES = (
    Figure("Kagemusha, fast: CPU when idle", "% of a core", (2.04, 1.1)),
    Figure("keepalived, advert_int 1: CPU when idle", "% of a core", (0.3, 0.2)),
    Figure("Kagemusha, fast: node cut off", "s", (0.5, 0.4, 0.46)),
    Figure("keepalived, advert_int 1: node cut off", "s", (3.2, 3.0, 3.1)),
    Figure("keepalived, advert_int 1: application killed", "s", (1.3,)),
    Figure("Kagemusha, fast: application killed", "s", (0.1,)),
)


def test_each_cluster_has_a_line_and_each_event_a_column() -> None:
    assert table(FIGURES).splitlines() == [
        "| | CPU when idle | node cut off | application killed |",
        "|---|---|---|---|",
        "| Kagemusha, fast | 2.0 % | 0.46 s | 0.10 s |",
        "| keepalived, advert_int 1 | 0.3 % | 3.10 s | 1.30 s |",
    ]


def test_the_picture_shows_the_outages_alone() -> None:
    said = words(draw(FIGURES))
    assert {"node cut off", "Kagemusha, fast", "0.46 s", "3.10 s", "application killed"} <= {*said}
    assert "CPU when idle" not in said
