"""Tests for the SVG chart of a drill, which compares planned and measured durations."""

from xml.etree import ElementTree as ET

import msgspec
from hypothesis import given, settings

from agent.api.reports import DrillReport
from agent.server.views.drills import drill_chart
from tests.server.request_strategies import schema_values
from tests.server.views.drill_reports import drill_report

_, SCHEMAS = msgspec.json.schema_components([DrillReport], ref_template="#/components/schemas/{name}")


def svg_texts(picture: str) -> list[str]:
    return [each.text or "" for each in ET.fromstring(picture).iter("{http://www.w3.org/2000/svg}text")]


def test_chart_shows_planned_and_measured_duration_of_each_step() -> None:
    said = svg_texts(drill_chart(drill_report()))
    at = said.index("restore ip-vip")
    assert said[at + 1 : at + 3] == ["340 ms", "510 ms"]
    assert "groupware is in service on db-02: out of service for 0.6 s (predicted: 0.4 s)" in said
    assert "The test client received no response for 0.6 s." in said


@settings(max_examples=100)
@given(schema_values({"$ref": "#/components/schemas/DrillReport"}, {"components": {"schemas": SCHEMAS}}))
def test_chart_is_valid_svg_for_any_report(report: object) -> None:
    try:
        told = msgspec.convert(report, DrillReport)
    except msgspec.ValidationError:
        return
    svg_texts(drill_chart(msgspec.structs.replace(told, start_time=0.0)))
