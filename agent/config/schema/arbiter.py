"""[arbiter]: the outside vote. Which table, or which bucket.

While another one takes its place both vote as one: [arbiter.former] is the one before.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Literal

from msgspec import Meta

from agent.config.tables import Region
from agent.config.toml.positions import Where
from agent.config.toml.reader import Table, parameters_of, read_known, refuse_unknown, subtable
from agent.config.toml.values import Problems

ArbiterKind = Literal["dynamodb", "s3"]


@dataclass(frozen=True, kw_only=True)
class ArbiterTable:
    """[arbiter] without its kind's own parameters"""

    kind: Annotated[ArbiterKind, Meta(description="Where the vote is kept.")]


@dataclass(frozen=True, kw_only=True)
class DynamoDbParameters:
    """Where a DynamoDB arbiter keeps its records."""

    table: Annotated[
        str,
        Meta(
            description="The table; its partition key is `id`, a string, and it has no sort key. One "
            "table serves any number of clusters of different names.",
            title="a DynamoDB table's name (3 to 255 letters, digits, _ . -)",
            pattern=r"^[A-Za-z0-9_.-]{3,255}\Z",
            examples=["kagemusha"],
        ),
    ]
    region: Annotated[
        Region | None, Meta(description="The table's region, the same for all nodes; else that of [aws].")
    ] = None


@dataclass(frozen=True, kw_only=True)
class S3Parameters:
    """Where an S3 arbiter keeps its records."""

    bucket: Annotated[
        str,
        Meta(
            description="The bucket; one serves any number of clusters of different names.",
            title="a bucket's name (3 to 63 small letters, digits, . -)",
            pattern=r"^[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]\Z",
            examples=["example-kagemusha"],
        ),
    ]
    prefix: Annotated[
        str,
        Meta(
            description="What the objects' names begin with; the same on all nodes.",
            title="a prefix of at most 200 letters, digits, / _ . - that doesn't begin with /",
            pattern=r"^([A-Za-z0-9_.-][A-Za-z0-9/_.-]{0,199})?\Z",
            examples=["kagemusha/"],
        ),
    ] = "kagemusha/"
    region: Annotated[Region | None, Meta(description="The bucket's region; else that of [aws].")] = None


ArbiterParameters = DynamoDbParameters | S3Parameters
KINDS: Mapping[ArbiterKind, type[ArbiterParameters]] = {"dynamodb": DynamoDbParameters, "s3": S3Parameters}


FORMER = "former"  # the key in [arbiter]


def read_arbiter(document: Table, problems: Problems) -> ArbiterParameters | None:
    """[arbiter]; None when there is none, and when anything in it was refused."""
    return _read(document, ("arbiter",), problems, more=(FORMER,))


def read_former(document: Table, problems: Problems) -> ArbiterParameters | None:
    """[arbiter.former], the same."""
    table = subtable(document, "arbiter", (), problems=problems)
    former = _read(table, ("arbiter", FORMER), problems) if table else None
    if former is not None and _is_same(former, _read(document, ("arbiter",), problems, more=(FORMER,))):
        problems.add(
            ("arbiter", FORMER),
            "it is the arbiter itself, and would vote twice: delete it, or write the region as before",
        )
    return former


def _is_same(one: ArbiterParameters, other: ArbiterParameters | None) -> bool:
    """Do they keep their records in one place? A region that isn't named may be the other's."""
    if other is None or (one.region is not None and other.region is not None and one.region != other.region):
        return False
    return replace(one, region=None) == replace(other, region=None)


def _read(
    above: Table, where: Where, problems: Problems, *, more: tuple[str, ...] = ()
) -> ArbiterParameters | None:
    """`more`: keys that others read."""
    key = str(where[-1])
    if key not in above or (table := subtable(above, key, where[:-1], problems=problems)) is None:
        return None
    settings = read_known(ArbiterTable, table, lambda key: (*where, key), problems)
    if settings is None:
        return None
    cls: type[ArbiterParameters] = KINDS[settings.kind]
    keys = [key for key in table if key not in more]
    refuse_unknown(keys, [*parameters_of(ArbiterTable), *parameters_of(cls)], where, problems)
    return read_known(cls, table, lambda key: (*where, key), problems)
