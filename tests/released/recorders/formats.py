"""Record the schema and a sample of each JSON document that agents store or exchange, in formats.json."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import msgspec
from agent.arbiters.marks import Marks
from agent.pools.shown import Order, PoolShown
from agent.runtime.kept import KeptConfig
from agent.runtime.noticelog import LoggedNotice
from agent.runtime.pools import wire
from agent.runtime.pools.errands import Begun
from agent.runtime.versions import Expected, Version
from recovery_kits.haproxy.finding import Found
from recovery_kits.haproxy.serving import Drain, Placed, Switch

from agent.api.reports import DrillReport
from agent.arbiters.contract import Record
from agent.core.effects import Durable
from agent.core.messages import Register
from agent.runtime import applying, drilling, explaining, history, planning, readiness, tasks
from tests.released.samples import samples
from tests.released.schema import schema

FORMATS: dict[str, Any] = {
    "state.db": Durable,
    "events.jsonl": LoggedNotice,
    "configurations.json": list[Version],
    "waiting.json": Expected,
    "accepted.json": KeptConfig,
    "pools.json": wire.Book,
    "errand-POOL.json": Begun,
    "drills/NAME.json": DrillReport,
    "left running": tuple[Register, ...],
    "arbiter record": Record,
    "arbiter marks": Marks,
    "haproxy members": dict[str, Found],
    "haproxy drains": dict[str, Drain],
    "haproxy rules": dict[str, Switch],
    "haproxy placed": dict[str, Placed],
    "configuration request": applying._Asked,
    "configuration response": applying._Told,
    "drill request": drilling._DrillRequest,
    "events request": history._AskedEvents,
    "events response": history._News,
    "explain response": explaining.Explanation,
    "pool-agree request": wire.Book,
    "pool-agree response": wire.Agreed,
    "pool-order request": Order,
    "pool-order response": wire.Done,
    "pool-report request": wire.WorkerReport,
    "pool-report response": wire.Orders,
    "pool-show response": list[PoolShown],
    "readiness response": list[readiness.StandbyLook],
    "relied-on request": str,
    "relied-on response": list[readiness._Fact],
    "state response": planning._NodeTold,
    "task-answer request": tasks.Given,
    "task-answer response": tasks.Taken,
    "tasks response": list[tasks.Task],
}


def encode_sample(name: str) -> bytes:
    """Encode a document of the named format with every field set."""
    return msgspec.json.encode(next(samples(FORMATS[name])))


def main(folder: Path) -> None:
    """Write formats.json, one format per line."""
    lines = [
        f"{json.dumps(name)}: {json.dumps({'sample': encode_sample(name).decode(), 'schema': schema(hint)})}"
        for name, hint in FORMATS.items()
    ]
    (folder / "formats.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
