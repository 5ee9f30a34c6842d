"""The marker of an unfinished restore keeps the resources above a mirror's filesystem from starting."""

import asyncio
import fcntl
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.config.load import parse
from agent.core.ids import NodeId, Tag
from agent.executor.factory import KitFactory
from agent.executor.starts.restore_gate import MARKER, RestoreGate, start_lock_path
from recovery_kits.contract import Unanswered
from recovery_kits.registry import kits
from tests.backups.snapshot_config import CONFIG

RESOURCES = """
[hierarchy.groupware.resource.fs]
kit = "filesystem"
depends_on = ["mirror-dir1"]
device = "/dev/md/mirror-dir1"
mount_point = "{root}"
[hierarchy.groupware.resource.db]
kit = "systemd"
unit = "db.service"
depends_on = ["fs"]
"""


def blocked(root: Path) -> list[str]:
    text = CONFIG.format(region="eu-west-1", first="/dev/a", second="/dev/b") + RESOURCES.format(root=root)
    config = parse(text, Path("cluster.toml"), kits())
    specs = {resource.tag: resource for resource in config.cluster.hierarchies[0].resources}
    state = SimpleNamespace(resources=specs)
    machine = SimpleNamespace(spec=config.cluster.hierarchies[0], state=state, spec_of=specs.get)
    context: Any = SimpleNamespace(machines={"groupware": machine})

    async def check() -> list[str]:
        gate, factory = RestoreGate(), KitFactory(NodeId("db-01"), config, root)
        gate.use(factory.make(config))
        gate.after_step(context)
        results = await asyncio.gather(
            *(gate.require_open(Tag(tag)) for tag in specs), return_exceptions=True
        )
        factory.close()
        assert all(result is None or isinstance(result, Unanswered) for result in results), results
        return [tag for tag, result in zip(specs, results, strict=True) if result]

    return asyncio.run(check())


@pytest.mark.parametrize("by_lock", [False, True])
def test_only_the_users_of_a_marked_filesystem_are_blocked(tmp_path: Path, *, by_lock: bool) -> None:
    assert blocked(tmp_path) == []
    path = start_lock_path(tmp_path, "groupware") if by_lock else tmp_path / MARKER
    path.parent.mkdir()
    with path.open("wb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        assert blocked(tmp_path) == ["db"]
    assert blocked(tmp_path) == ([] if by_lock else ["db"])  # A stale lock must never block a failover.
