"""Tests of the preflight checks, which validate a new configuration against the local host."""

from pathlib import Path
from typing import Any

from agent.core.ids import Tag
from agent.executor.factory import KitFactory
from agent.executor.starts.preflight import find_alias_conflicts, preflight_problems
from recovery_kits.contract import Kit
from recovery_kits.filesystem import FilesystemKit
from recovery_kits.filesystem.device import FilesystemParameters
from recovery_kits.testing import tools
from tests.kits.fakes import ScriptedRunner
from tests.support.in_process_agent import ME, read_config, write_config
from tests.support.waiting import on_loop


def filesystem_kit(device: str) -> Kit[Any]:
    run = ScriptedRunner()
    run.respond("findfs", "UUID=0a3407de", response="/dev/null\n")
    run.respond("", response=OSError("nothing else is asked here"))
    return FilesystemKit(FilesystemParameters(device=device, mount_point=Path("/mnt")), tools(run))


@on_loop
async def test_device_alias_conflict_is_reported_for_new_resource(
    tmp_path: Path,
) -> None:
    kits = {
        Tag("db"): filesystem_kit("UUID=0a3407de"),
        Tag("old"): filesystem_kit("/dev/null"),
        Tag("x"): filesystem_kit("/dev/x"),
    }
    ((tag, finding),) = await find_alias_conflicts(kits, ["db"])
    assert (tag, finding.problem) == (
        "db",
        "the resource old already uses device /dev/null under another name",
    )
    assert await find_alias_conflicts(kits, ["x"]) == []
    cluster = read_config(write_config(tmp_path)).cluster
    assert any(
        "under another name" in each.text for each in await preflight_problems(cluster, kits, [Tag("db")], ())
    )


STACK = """
[hierarchy.files]
nodes = ["a", "b"]

[hierarchy.files.resource.copies]
kit = "mirror"
disk = "/dev/sdb"

[hierarchy.files.resource.data]
kit = "filesystem"
device = "/dev/md/copies"
mount_point = "/no/data"
depends_on = ["copies"]

[hierarchy.files.resource.program]
kit = "generic"
id = "p"
restore = "/no/data/start"
remove = "/no/data/stop"
depends_on = ["data"]

[hierarchy.files.resource.vip]
kit = "ip"
address = "10.255.0.1/32"
device = "ens77"
depends_on = ["program"]
"""


@on_loop
async def test_preflight_skips_objects_provided_by_inactive_dependencies(tmp_path: Path) -> None:
    config = read_config(write_config(tmp_path, more=STACK))
    made = KitFactory(ME, config, tmp_path).build(config)
    changed = [Tag("data"), Tag("program"), Tag("vip")]

    async def objected(*active: str) -> list[str]:
        problems = await preflight_problems(config.cluster, made, changed, [Tag(each) for each in active])
        found = [problem.text for problem in problems]
        return [each.partition(" (")[0].partition(";")[0] for each in found]

    disk, point = (
        "data: /dev/md/copies is not a block device on this node",
        "data: /no/data is not a directory",
    )
    scripts = [f"program: /no/data/{each}: No such file or directory" for each in ("start", "stop")]
    device = "vip: network device ens77 does not exist"
    assert await objected() == [point, device]
    assert await objected("copies") == [disk, point, device]
    assert await objected("copies", "data") == [disk, point, *scripts, device]
