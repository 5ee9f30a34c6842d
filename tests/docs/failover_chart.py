"""Generator of docs/images/failover.svg, a Gantt chart of a failover that `make demo` measured.

Usage: `python -m tests.docs.failover_chart build/demo.json`.

The chart has one bar for each step in the new owner's timeline, starting at the last heartbeat from the
failed node. The text above the bars gives the outages that the client measured. All of these values come from
the run.
"""

import json
import sys
from pathlib import Path
from typing import Any

from agent.health.history import timeline_svg
from agent.health.history.timeline_svg import Bar, ChartRow

PICTURE = Path(__file__).parents[2] / "docs" / "images" / "failover.svg"


def rows(timeline: dict[str, Any]) -> list[ChartRow]:
    """Return the chart rows for a timeline in the format of `kage timeline --json`.

    An extra row shows the gap between the first two steps. During that gap, the new owner waits for the lease
    that it granted to the old owner to expire. The old owner has self-fenced by the end of the wait.
    """
    silence, *others = timeline["steps"]
    silent_ms = silence["start_ms"] + silence["length_ms"]
    lease_wait = {
        "name": "promise (lease) expires",  # The first word selects the colour in `timeline_svg.COLOURS`.
        "start_ms": silent_ms,
        "length_ms": others[0]["start_ms"] - silent_ms,
    }
    steps = (silence, lease_wait, *others)
    return [ChartRow(step["name"], (Bar(step["start_ms"], step["length_ms"]),)) for step in steps]


def draw(figures: dict[str, Any]) -> str:
    """Return the failover chart as SVG, given the JSON results of `make demo`."""
    timeline = figures["timeline"]
    title = f"Failover after a node failure: {figures['failover_outage_s']:.2f} s without a response"
    source = f"Output of kage timeline for {timeline['hierarchy']} on {timeline['node']}"
    caption = f"{source}, from one run of make demo on a single host. 0 s is the last heartbeat received."
    return timeline_svg.draw_chart(title, _subtitles(figures), rows(timeline), caption)


def _subtitles(figures: dict[str, Any]) -> list[str]:
    switchovers = ", ".join(f"{outage_s:.2f}" for outage_s in figures["switchover_outages_s"])
    switchover_text = f"Outage of the same client in planned switchovers: {switchovers} s."
    partition_text = f"With both comm paths cut: {figures['parted_outage_s']:.2f} s."
    return [
        "The active node loses power. A client that writes every 5 ms waits for the standby to take over.",
        f"{switchover_text} {partition_text}",
    ]


if __name__ == "__main__":
    PICTURE.write_text(draw(json.loads(Path(sys.argv[1]).read_text())))
