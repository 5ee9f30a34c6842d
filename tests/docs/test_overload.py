"""Tests of the table and chart that present the results of the load balancer overload benchmark."""

from xml.etree import ElementTree

from tests.docs.overload import ClassResult, draw, table

RESULTS = {
    "without classes": {"platinum": ClassResult((2.7, 2.9, 3.0), 55.0, 20.0)},
    "with classes": {"platinum": ClassResult((0.1, 0.12, 0.16), 0.0, 40.0)},
}


def test_table_row_shows_median_p95_and_rejected_percentage() -> None:
    assert table(RESULTS).splitlines()[2:] == [
        "| without classes | 2.90, 3.00 s; 55 % |",
        "| with classes | 0.12, 0.16 s; 0 % |",
    ]


def test_chart_bar_length_is_proportional_to_median() -> None:
    picture = ElementTree.fromstring(draw(RESULTS, {"platinum": 1.25}))
    _, *bars = (float(each.get("width", 0)) for each in picture.iter("{http://www.w3.org/2000/svg}rect"))
    assert round(bars[0] / bars[1], 1) == round(2.9 / 0.12, 1)
