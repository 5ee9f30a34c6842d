"""Maps AWS regions to partitions (such as "aws" or "aws-cn") using botocore's partition data."""

import re
from functools import cache
from importlib import resources
from typing import Any

from agent.decoding import decode_json

DEFAULT_PARTITION = "aws"  # the partition of most regions, also used for regions that botocore does not know


@cache
def _load_partitions() -> list[dict[str, Any]]:
    file = resources.files("botocore") / "data/partitions.json"
    partitions: list[dict[str, Any]] = decode_json(file.read_bytes())["partitions"]
    return partitions


def partition_of(region: str) -> str:
    """Return the partition of `region`, such as "aws-cn", which follows "arn:" in its ARNs."""
    for partition in _load_partitions():
        if region in partition["regions"] or re.match(partition["regionRegex"], region):
            return str(partition["id"])
    return DEFAULT_PARTITION
