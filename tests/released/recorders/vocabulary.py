"""The words and fields of everything that agents hear from each other."""

import json
import sys
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from enum import Enum
from pathlib import Path
from typing import Any, get_args, get_type_hints

from agent.arbiters.contract import Record
from agent.comm.codec import HeartbeatFrame
from agent.config.tables import PRESETS
from agent.core.authority.voter import DRIFT_PERCENT
from agent.core.messages import Command, Message, Report
from agent.core.model import Cluster
from agent.core.protocol_version import CURRENT_VERSION
from tests.released.class_names import released_name


def spoken() -> dict[str, type[Any]]:
    """The enums and dataclasses of reports, messages, commands and arbiters' records, by name."""
    found = dict[str, type[Any]]()
    for begin in (Report, Message, Command, Record):
        for each in _within(begin, found):
            found[released_name(each)] = each
    return dict(sorted(found.items()))


def _within(hint: Any, found: dict[str, type[Any]]) -> Iterator[type[Any]]:
    if isinstance(hint, type) and released_name(hint) in found:
        return
    if isinstance(hint, type) and issubclass(hint, Enum):
        yield hint
    elif isinstance(hint, type) and is_dataclass(hint):
        yield hint
        for inner in get_type_hints(hint).values():
            yield from _within(inner, found)
    for inner in get_args(hint):
        yield from _within(inner, found)


def times() -> dict[str, Any]:
    """Whatever an owner and its voters count by, where a file doesn't say otherwise."""
    return {
        "presets": {name: [each.interval_ms, each.dead_after_ms] for name, each in PRESETS.items()},
        "takeover_margin_ms": Cluster.takeover_margin_ms,
        "drift_percent": DRIFT_PERCENT,
    }


def main(folder: Path) -> None:
    """Write vocabulary.json."""
    recorded = {
        "words": {
            name: {word.name: word.value for word in each}
            for name, each in spoken().items()
            if issubclass(each, Enum)
        },
        "fields": {
            name: [field.name for field in fields(each)]
            for name, each in spoken().items()
            if is_dataclass(each)
        },
        "heartbeat": list(HeartbeatFrame.__struct_fields__),
        "times": times(),
    }
    (folder / "vocabulary.json").write_text(
        json.dumps({"vocabulary": CURRENT_VERSION, **recorded}, indent=1) + "\n"
    )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
