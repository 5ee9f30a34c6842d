"""Tests that only the configuration decides whether a path moves with the service."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.readiness.comparison.moving import list_moving_directories
from agent.readiness.comparison.scope import Scope
from recovery_kits.ocf.parameters import OcfParameters
from tests.readiness.test_readiness import pair
from tests.support.waiting import on_loop


def test_mount_units_and_the_filesystem_agent_move_their_directories():
    kits = [
        SimpleNamespace(kind="systemd", parameters=SimpleNamespace(unit=unit))
        for unit in (r"srv-my\x2dapp-\xe5\xbd\xb1.mount", "srv-app.service")
    ]
    kits += [
        SimpleNamespace(kind="ocf", parameters=OcfParameters(agent=agent, parameters={"directory": path}))
        for agent, path in (("heartbeat:Filesystem", "/data"), ("heartbeat:exportfs", "/export"))
    ]
    assert list(list_moving_directories(kits)) == [Path("/srv/my-app/影"), Path("/data")]


@pytest.mark.slow
@pytest.mark.parametrize(("moving", "stays"), [([], True), ([Path("/proc")], False)])
@on_loop
async def test_file_on_a_filesystem_of_its_own_stays_unless_a_resource_mounts_that(tmp_path, moving, stays):
    async with pair(tmp_path) as (owner, _):
        (name,) = owner.node.context.machines
        collector = owner.readiness.needs
        collector._files = lambda _name: [Path("/proc/version")]
        collector.scope = lambda _name: Scope(moving=moving)
        facts = (await collector._collect(name)).fingerprints
    assert [fact.stays for fact in facts if fact.name == "/proc/version"] == [stays]
