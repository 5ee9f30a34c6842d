"""Draws docs/failover.svg from what `make demo` measured: `python -m tests.docs.picture build/demo.json`.

One bar for each step of the new owner's timeline, from the last heartbeat that was heard; above them what
the client saw. The text is the run's own figures, so a picture never says more than a run did.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from agent.api.analysis import timeline_svg
from agent.api.analysis.timeline_svg import Bar, PictureRow

PICTURE = Path(__file__).parents[2] / "docs" / "failover.svg"


def rows(timeline: dict[str, Any]) -> list[PictureRow]:
    """Those of a timeline as `kage timeline --json` has them, and the wait between its first two steps.

    That wait is the rest of the new owner's promise to the old one, which has made itself harmless by then.
    """
    silence, *others = timeline["steps"]
    silent_ms = silence["start_ms"] + silence["length_ms"]
    promise = {
        "name": "promise to it ends",
        "start_ms": silent_ms,
        "length_ms": others[0]["start_ms"] - silent_ms,
    }
    steps = (silence, promise, *others)
    return [PictureRow(each["name"], (Bar(each["start_ms"], each["length_ms"]),)) for each in steps]


def draw(figures: dict[str, Any]) -> str:
    """The whole picture, as SVG."""
    timeline = figures["timeline"]
    title = f"A node dies, and its service goes on: {figures['failover_outage_s']:.2f} s without an answer"
    told = f"{timeline['hierarchy']}, as {timeline['node']} tells it with kage timeline"
    under = f"{told}; one run of make demo, on one machine; 0 s is the last heartbeat heard"
    return timeline_svg.draw(title, _story(figures), rows(timeline), under)


def _story(figures: dict[str, Any]) -> list[str]:
    switchovers = ", ".join(f"{each:.2f}" for each in figures["switchover_outages_s"])
    moved = f"The same client when an operator moves the service: {switchovers} s."
    parted = f"When both networks between the nodes are cut: {figures['parted_outage_s']:.2f} s."
    return [
        "The power of the active node is cut. A client that writes every 5 ms waits for the other node.",
        f"{moved} {parted}",
    ]


if __name__ == "__main__":
    PICTURE.write_text(draw(json.loads(Path(sys.argv[1]).read_text())))
