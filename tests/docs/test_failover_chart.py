"""Tests that the failover chart shows the results of a run, and that the manual quotes the same outage."""

import re
from pathlib import Path

from tests.docs.failover_chart import PICTURE, draw
from tests.docs.svg_text import svg_texts

ROOT = Path(__file__).parents[2]
FIGURES = {
    "failover_outage_s": 2.134,
    "switchover_outages_s": [0.157, 0.212],
    "parted_outage_s": 0.015,
    "timeline": {
        "hierarchy": "<groupware>",
        "node": "db-02",
        "total_ms": 2_300,
        "steps": [
            {"name": "silence of db-01", "start_ms": 0, "length_ms": 2_000},
            {"name": "ownership", "start_ms": 2_120, "length_ms": 13},
            {"name": "restore ip-vip", "start_ms": 2_133, "length_ms": 9},
        ],
    },
}


def test_failover_chart_shows_measured_steps_and_outages() -> None:
    said = svg_texts(draw(FIGURES))
    assert {"silence of db-01", "2000 ms", "120 ms", "ownership", "13 ms", "restore ip-vip", "9 ms"} <= {
        *said
    }
    text = " ".join(said)
    assert "2.13 s without a response" in text
    assert "0.16, 0.21 s" in text
    assert "<groupware>" in text


def test_demo_tutorial_quotes_outage_from_failover_chart() -> None:
    outage = re.search(r": ([\d.]+) s without", " ".join(svg_texts(PICTURE.read_text())))
    assert outage is not None
    page = (ROOT / "docs/tutorials/demo.md").read_text()
    told = re.search(r"\[([^\]]*)\]\(\.\./images/failover\.svg\)", page)
    assert told is not None
    assert outage[1] in told[1]
