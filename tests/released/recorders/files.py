"""Configuration files with every key there is, and what they mean, in files.json.

The files are those of `tests/released/files`, which has to grow with the keys, and the shipped examples.
"""

import json
import shutil
import sys
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import agent
from agent.config.load import load
from agent.config.model import AwsSetup, SelfFenceTable
from agent.config.resolve.managed_pools import InstancesTable
from agent.config.schema.arbiter import ArbiterTable, DynamoDbParameters, S3Parameters
from agent.config.schema.balancer_pools import PoolTable
from agent.config.schema.console import ConsoleTable, ConsoleUserTable
from agent.config.schema.fencing import ClusterLabsTarget, Ec2Target, FencingTable, LevelTable
from agent.config.schema.health import HealthTable
from agent.config.schema.health_check import HealthCheckTable
from agent.config.schema.notify import KINDS, NotifyTable
from agent.config.schema.request_classes import ClassTable
from agent.config.schema.rules import RuleTable
from agent.config.schema.watchdog import WatchdogSetup
from agent.config.tables import (
    ClusterTable,
    ConfirmTable,
    HierarchyTable,
    LimitsTable,
    PathTable,
    ReceiptTable,
    ResourceTable,
)
from agent.config.toml.reader import parameters_of
from recovery_kits.registry import BUILT_IN, kits
from tests.released.plain import plain

ROOT = Path(agent.__file__).parents[1]
FIXED: Mapping[str, tuple[Any, ...]] = {
    "cluster": (ClusterTable,),
    "comm_path.*": (PathTable,),
    "arbiter": (ArbiterTable, DynamoDbParameters, S3Parameters),
    "aws": (AwsSetup,),
    "fencing": (FencingTable,),
    "fencing.level.*": (LevelTable, Ec2Target, ClusterLabsTarget),
    "watchdog": (WatchdogSetup,),
    "self_fence": (SelfFenceTable,),
    "notify.*": (NotifyTable, *KINDS.values()),
    "hierarchy.*": (HierarchyTable,),
    "hierarchy.*.confirm_failover": (ConfirmTable,),
    "hierarchy.*.resource.*": (ResourceTable, *(kits()[kind].Parameters for kind in BUILT_IN)),
    "hierarchy.*.resource.*.limits": (LimitsTable,),
    "hierarchy.*.resource.*.health-check": (HealthCheckTable,),
    "pool.*": (PoolTable, InstancesTable),
    "health.*": (HealthTable,),
    "rule.*": (RuleTable,),
    "class.*": (ClassTable,),
    "console": (ConsoleTable,),
    "console.user.*": (ConsoleUserTable,),
    "unprotected.*": (ReceiptTable,),
}


def main(folder: Path) -> None:
    """Write files/ and files.json."""
    inputs = {path.stem: path for path in (Path(__file__).parents[1] / "files").glob("*.toml")}
    if lacking := sorted(
        keys() - {key for path in inputs.values() for key in used(tomllib.loads(path.read_text()))}
    ):
        sys.exit(
            "Set each of these keys in one of the files in tests/released/files, other than bucket.toml, "
            f"so that the next release records its meaning: {', '.join(lacking)}"
        )
    inputs |= {path.parent.name: path for path in (ROOT / "examples").glob("*/cluster.toml")}
    shutil.rmtree(folder / "files", ignore_errors=True)
    (folder / "files").mkdir()
    meanings = {}
    for name, path in sorted(inputs.items()):
        meanings[name] = meaning(path)
        shutil.copyfile(path, folder / "files" / f"{name}.toml")
    (folder / "files.json").write_text(json.dumps(meanings, indent=1) + "\n")


def meaning(path: Path) -> dict[str, Any]:
    """What a file says, without the file."""
    config: dict[str, Any] = plain(load(path, kits()))
    return {name: value for name, value in config.items() if name not in {"source", "text", "notes"}}


def keys() -> set[str]:
    """Every key that is known, such as "hierarchy.*.nodes"."""
    return {
        f"{table}.{key}" for table, types in FIXED.items() for each in types for key in parameters_of(each)
    }


def used(document: Mapping[str, Any], table: str = "") -> Iterator[str]:
    """The keys of a file, those for one node alone as if they were for all."""
    for key, value in document.items():
        name = f"{table}.{key}".lstrip(".")
        if name == "pool.*.resource":  # the same keys as in a hierarchy
            yield from used(value, "hierarchy.*.resource")
        elif name.endswith(".node") and isinstance(value, dict):
            for each in value.values():
                yield from used(each, table)
        elif isinstance(value, dict):
            yield name
            yield from used(value, name if name in FIXED else f"{table}.*" if f"{table}.*" in FIXED else name)
        else:
            yield name


if __name__ == "__main__":
    main(Path(sys.argv[1]))
