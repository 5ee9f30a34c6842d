"""Record the digests and derived names that must be equal in all versions, in identities.json."""

import json
import sys
from itertools import product
from pathlib import Path
from typing import Any

from agent.config.load import parse
from agent.core.enums import Reason
from agent.core.ids import HierarchyId, NodeId
from agent.pools.health_policies import PolicySubject
from agent.runtime.approvals import task_number
from recovery_kits.registry import kits

CLUSTER = """
[cluster]
name = "shop"
key_file = "/etc/kagemusha/cluster.key"
replaced = {replaced}

[comm_path.eni-0]
priority = 1
db-02 = "10.0.6.4"
db-01 = "10.0.3.4"
db-03 = "10.0.9.4"
"""
ARBITERS = {
    "dynamodb": 'kind = "dynamodb"\ntable = "kagemusha"',
    "dynamodb with region": 'kind = "dynamodb"\ntable = "votes"\nregion = "eu-west-1"',
    "s3": 'kind = "s3"\nbucket = "example-kagemusha"',
    "s3 with region": 'kind = "s3"\nbucket = "example-votes"\nprefix = ""\nregion = "eu-west-1"',
}


def voter_configurations() -> dict[str, str]:
    """Return a configuration for each kind of arbiter, with and without an [aws] region."""
    arbiters = {"no arbiter": "", **{name: f"[arbiter]\n{table}" for name, table in ARBITERS.items()}}
    for former, new in (("dynamodb", "s3 with region"), ("s3", "dynamodb")):
        arbiters[f"from {former} to {new}"] = f"{arbiters[new]}\n[arbiter.former]\n{ARBITERS[former]}"
    regions = {"": "", ", [aws] region": '[aws]\nregion = "ap-northeast-1"'}
    replacements = {"": "[]", ", replaced nodes": '["db-03", "db-01"]'}
    return {
        arbiter + region + replaced: "\n".join(
            (CLUSTER.format(replaced=replacements[replaced]), arbiters[arbiter], regions[region])
        )
        for arbiter, region, replaced in product(arbiters, regions, replacements)
    }


def voter_identity(text: str) -> dict[str, Any]:
    """Return the digests by which agents compare the voters, the arbiters and the whole configuration."""
    config = parse(text, Path("cluster.toml"), kits())
    return {
        "voters": config.cluster.voters_mark,
        "arbiters": list(config.cluster.arbiters),
        "configuration": config.digest,
        "text": config.text_digest,
    }


def identities() -> dict[str, Any]:
    """Compute all recorded values with the running code."""
    return {
        "voters": {name: voter_identity(text) for name, text in voter_configurations().items()},
        "task numbers": {
            "failover": task_number("db-02", "groupware", "db-01", 123_456),
            "scheduled event": task_number("db-01", "instance-event-0123456789abcdef0"),
            "pool change": task_number("pool", "shop", "app-01", None),
            "health policy": task_number(
                "health", "leak", PolicySubject(HierarchyId("shop"), NodeId("app-01"))
            ),
        },
        "reasons": {reason.value: reason.word for reason in Reason},
    }


def main(folder: Path) -> None:
    """Write identities.json."""
    (folder / "identities.json").write_text(json.dumps(identities(), indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
