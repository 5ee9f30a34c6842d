"""Generates the list of stores in docs/development/formats.md from `agent.storage.stores`."""

import re
from pathlib import Path

from agent.storage.stores import Place, Rule, StoreKind

PAGE = Path(__file__).parents[2] / "docs" / "development" / "formats.md"
HEADER = "| File | Content | If unusable |\n|---|---|---|\n"
PLACES = {Place.STATE: "", Place.RUNTIME: "/run/kagemusha/", Place.MIRROR: "MIRROR/", Place.LAB: "LAB/"}
RULES = {
    Rule.SET_ASIDE: "Set aside",
    Rule.SET_ASIDE_IF_DAMAGED: "Set aside if damaged",
    Rule.IGNORE: "Ignored",
    Rule.REFUSE: "Refused",
    Rule.OWN: "Own reader",
}


def update(text: str) -> str:
    """Return the text of the page with a current table."""
    rows = "".join(
        f"| `{PLACES[store.place]}{store.pattern}` | {store.content} | {RULES[store.rule]} |\n"
        for store in StoreKind
    )
    updated, count = re.subn(rf"{re.escape(HEADER)}(\|.*\n)*", lambda _: HEADER + rows, text)
    assert count == 1, f"{PAGE} lacks the header of the table"
    return updated
