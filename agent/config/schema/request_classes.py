"""The [class.NAME] tables: request classes, which prioritize queued requests when all backends are busy."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from agent.config.schema.rules import RequestPath
from agent.config.toml.reader import Table, read_named
from agent.config.toml.values import Problems


@dataclass(frozen=True, kw_only=True)
class ClassTable:
    """A [class.NAME] table: the paths, priority and response time goal of one class of HTTP requests."""

    importance: Annotated[
        int,
        Meta(
            description="The priority of the class; 1 is served first. Requests that match no class are "
            "served after priority 7.",
            ge=1,
            le=7,
        ),
    ]
    paths: Annotated[
        tuple[RequestPath, ...],
        Meta(
            description="The request paths that belong to the class. A path that ends with `*` matches as a "
            "prefix.",
            min_length=1,
            extra={"safe": True},
        ),
    ]
    goal_ms: Annotated[
        int | None,
        Meta(
            description="The response time goal for the requests of the class. Among requests of equal "
            "importance, the one with the earliest deadline is served first. Defaults to the pool's "
            "`queue_timeout`.",
            ge=1,
            le=120_000,
        ),
    ] = None
    goal_percentile: Annotated[
        int,
        Meta(
            description="The percentage of requests that must be answered within `goal` for the goal to be "
            "met.",
            ge=1,
            le=100,
        ),
    ] = 95


@dataclass(frozen=True)
class RequestClass:
    """A named request class, as passed to a load balancer kit."""

    name: str
    settings: ClassTable


def read_classes(document: Table, problems: Problems) -> Mapping[str, RequestClass | None]:
    """Read every [class.NAME] table, in file order. An invalid table maps to None."""
    tables = read_named(ClassTable, document, "class", problems)
    return {name: RequestClass(name, table) if table else None for name, table in tables.items()}
