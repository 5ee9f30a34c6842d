"""Classes of requests: who comes first when members are busy, each in a table of its own, [class.NAME]."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from agent.config.schema.rules import RequestPath
from agent.config.toml.reader import Table, read_named
from agent.config.toml.values import Problems


@dataclass(frozen=True, kw_only=True)
class ClassTable:
    """[class.NAME]"""

    importance: Annotated[
        int, Meta(description="1 is served first. Requests in no class come after 7.", ge=1, le=7)
    ]
    paths: Annotated[
        tuple[RequestPath, ...],
        Meta(
            description="Requests for one of these paths belong to the class. One may end with *.",
            min_length=1,
        ),
    ]
    goal_ms: Annotated[
        int | None,
        Meta(
            description="The time within which they should be answered. At equal importance, "
            "the request that is due first is"
            " served first. Without it: `queue_within` of the pool.",
            ge=1,
            le=120_000,
        ),
    ] = None
    goal_percentile: Annotated[
        int,
        Meta(description="The goal is met while this percentage of the requests is in time.", ge=1, le=100),
    ] = 95


@dataclass(frozen=True)
class RequestClass:
    """A class as a kit gets it."""

    name: str
    settings: ClassTable


def read_classes(document: Table, problems: Problems) -> Mapping[str, RequestClass | None]:
    """Every [class.NAME], in the order of the file; None: it was refused."""
    tables = read_named(ClassTable, document, "class", problems)
    return {name: RequestClass(name, each) if each else None for name, each in tables.items()}
