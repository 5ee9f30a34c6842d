"""Runs `kage … --json` subcommands against a fake agent, and returns the field names and types of their
output.
"""

import io
import json
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

import msgspec

from agent.api.reports import (
    AnswerReport,
    DoctorReport,
    EventView,
    NotifyTestView,
    StatusReport,
    TimelineReport,
)
from agent.api.reports.mirrors import MirrorDetails
from agent.cli.main import main
from tests.api.fake_agent import FakeAgent, served
from tests.api.mirror_reports import TAG, mirrored
from tests.released.samples import filled, samples

HERE = Path(__file__).parent
LOOKING = ("status", "nodes", "events", "timeline", "metrics", "config show", "config reload", "leave")
ASKING = (
    *(
        "in-service groupware --node db-02",
        "out-of-service groupware",
        "recover ip-vip",
        "confirm groupware yes",
    ),
    *(f"mirror {verb} {TAG} db-02" for verb in ("pause", "resume", "resync", "full-resync")),
    *(f"mirror {verb} {TAG}" for verb in ("status", "verify", "grow")),
    *(f"mirror throttle {TAG} 50MB",),
)


def answers(scratch: Path) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each command line with its exit code and the shape of its JSON output."""
    config = HERE / "files" / "bucket.toml"
    for name, report in (("doctor", DoctorReport), ("notify test", list[NotifyTestView])):
        # Use samples of the report types, because these commands would inspect the host or send messages.
        yield name, {"exit": 0, "says": shape(msgspec.to_builtins(next(samples(report))))}
    for line in ("version", "config path", f"keygen {scratch / 'key'}", f"check --offline {config}"):
        yield line.split("/")[0].strip(), run(line, scratch)
    yield (
        "iam-policy",
        run(f"iam-policy --account 123456789012 --region eu-west-1 --config {config}", scratch),
    )
    journal = HERE / "cb45064" / "state" / "journal" / "journal-0.jsonl"
    yield "replay", run(f"replay {journal}", scratch)
    for lines, agent in ((LOOKING, agent_for_queries()), (ASKING, agent_for_commands())):
        with served(agent, scratch / "agent.sock"):
            for line in lines:
                yield line, run(line, scratch)


def agent_for_queries() -> FakeAgent:
    """Return a fake agent whose status, events and timelines have a value in every field."""
    status = filled(StatusReport)
    if hasattr(status, "removed_by"):  # A removed node has a fixed verdict. Earlier releases lack the field.
        status = msgspec.structs.replace(status, removed_by="")
    if hasattr(status, "may_be_clone"):  # The same applies to a possible clone.
        status = msgspec.structs.replace(status, may_be_clone=False)
    agent = FakeAgent(status)
    agent.stored_events, agent.stored_timelines = [filled(EventView)], [filled(TimelineReport)]
    return agent


def agent_for_commands() -> FakeAgent:
    """Return a fake agent for the reference cluster with its mirror, on which commands can operate."""
    agent = FakeAgent(mirrored("db-01", "db-02"))
    details = msgspec.json.encode(filled(MirrorDetails)).decode()
    agent.details = dict.fromkeys(("db-01", "db-02"), AnswerReport(accepted=True, text=details))
    return agent


def run(line: str, scratch: Path) -> dict[str, Any]:
    """Run one `kage` command without waiting for its effect. Return its exit code and the shape of its
    output.
    """
    if line.startswith(("in-service", "out-of-service", "recover", "confirm")):
        line += " --no-wait"
    printed, errors = io.StringIO(), io.StringIO()
    with redirect_stdout(printed), redirect_stderr(errors):
        code = main([*line.split(), "--json", "--socket", str(scratch / "agent.sock")])
    assert printed.getvalue(), f"{line}: {errors.getvalue()}"
    return {"exit": code, "says": shape(json.loads(printed.getvalue()))}


def shape(value: Any) -> Any:
    """Return the field names and value types of a JSON value. Null and an empty list become {}."""
    match value:
        case dict():
            return {name: shape(inner) for name, inner in value.items()}
        case list():
            return {"each": shape(value[0])} if value else {}
        case None:
            return {}
        case _:
            return {str: "text", bool: "true or false"}.get(type(value), "a number")
