"""The [arbiter] table, which selects the DynamoDB table or S3 bucket that casts a tie-breaking vote.

During an arbiter migration, [arbiter.former] describes the previous arbiter, and both jointly cast one vote.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Literal

from msgspec import Meta

from agent.config.tables import Region
from agent.config.toml.positions import KeyPath
from agent.config.toml.reader import Table, parameters_of, read_known, reject_unknown, subtable
from agent.config.toml.values import Problems

ArbiterKind = Literal["dynamodb", "s3"]


@dataclass(frozen=True, kw_only=True)
class ArbiterTable:
    """The keys of the [arbiter] table that are common to all kinds of arbiter."""

    kind: Annotated[ArbiterKind, Meta(description="The AWS service that stores the arbiter's vote.")]


@dataclass(frozen=True, kw_only=True)
class DynamoDbParameters:
    """The DynamoDB table in which an arbiter stores its records."""

    table: Annotated[
        str,
        Meta(
            description="The DynamoDB table. Its partition key must be a string named `id`, and it must "
            "have no sort key. Any number of clusters can share a table if their names differ.",
            title='a DynamoDB table name (3 to 255 letters, digits, "_", "." or "-")',
            pattern=r"^[A-Za-z0-9_.-]{3,255}\Z",
            examples=["kagemusha"],
            extra={"safe": True},
        ),
    ]
    region: Annotated[
        Region | None,
        Meta(
            description="The region of the table, which must be the same for all nodes. Defaults to "
            "`aws.region`.",
            extra={"safe": True},
        ),
    ] = None


@dataclass(frozen=True, kw_only=True)
class S3Parameters:
    """The S3 bucket and key prefix under which an arbiter stores its records."""

    bucket: Annotated[
        str,
        Meta(
            description="The S3 bucket. Any number of clusters can share a bucket if their names differ.",
            title='an S3 bucket name (3 to 63 lower-case letters, digits, "." or "-")',
            pattern=r"^[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]\Z",
            examples=["example-kagemusha"],
            extra={"safe": True},
        ),
    ]
    prefix: Annotated[
        str,
        Meta(
            description="The prefix of the arbiter's object keys. It must be the same on all nodes.",
            title='a prefix of at most 200 letters, digits, "/", "_", "." or "-" that does not start with '
            '"/",',
            pattern=r"^([A-Za-z0-9_.-][A-Za-z0-9/_.-]{0,199})?\Z",
            examples=["kagemusha/"],
            extra={"safe": True},
        ),
    ] = "kagemusha/"
    region: Annotated[
        Region | None,
        Meta(description="The region of the bucket. Defaults to `aws.region`.", extra={"safe": True}),
    ] = None


ArbiterParameters = DynamoDbParameters | S3Parameters
KINDS: Mapping[ArbiterKind, type[ArbiterParameters]] = {"dynamodb": DynamoDbParameters, "s3": S3Parameters}


FORMER = "former"  # The key of the [arbiter.former] subtable.


def read_arbiter(document: Table, problems: Problems) -> ArbiterParameters | None:
    """Read the [arbiter] table. Return None if it is absent or invalid."""
    return _read(document, ("arbiter",), problems, extra_keys=(FORMER,))


def read_former(document: Table, problems: Problems) -> ArbiterParameters | None:
    """Read the [arbiter.former] table. Return None if it is absent or invalid.

    Report an error if it describes the same arbiter as [arbiter].
    """
    table = subtable(document, "arbiter", (), problems=problems)
    former = _read(table, ("arbiter", FORMER), problems) if table else None
    if former is not None and _is_same(former, _read(document, ("arbiter",), problems, extra_keys=(FORMER,))):
        problems.add(
            ("arbiter", FORMER),
            "the former arbiter is the same as [arbiter], so it would vote twice. Delete [arbiter.former], "
            "or set its region to the region that it had before.",
        )
    return former


def _is_same(one: ArbiterParameters, other: ArbiterParameters | None) -> bool:
    """Return whether two arbiters may store their records in the same place. An unset region matches any."""
    if other is None or (one.region is not None and other.region is not None and one.region != other.region):
        return False
    return replace(one, region=None) == replace(other, region=None)


def _read(
    parent: Table, where: KeyPath, problems: Problems, *, extra_keys: tuple[str, ...] = ()
) -> ArbiterParameters | None:
    """Read the arbiter table at `where` from its parent table, without reporting `extra_keys` as unknown."""
    key = str(where[-1])
    if key not in parent or (table := subtable(parent, key, where[:-1], problems=problems)) is None:
        return None
    settings = read_known(ArbiterTable, table, lambda key: (*where, key), problems)
    if settings is None:
        return None
    cls: type[ArbiterParameters] = KINDS[settings.kind]
    keys = [key for key in table if key not in extra_keys]
    reject_unknown(keys, [*parameters_of(ArbiterTable), *parameters_of(cls)], where, problems)
    return read_known(cls, table, lambda key: (*where, key), problems)
