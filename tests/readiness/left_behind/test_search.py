"""Tests the hazards of a hierarchy that has only the required keys."""

import json
from collections.abc import Sequence
from contextlib import closing
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from agent.api.reports.readiness_checks import CheckId
from agent.config.load import parse
from agent.core.ids import HierarchyId, NodeId
from agent.executor.factory import KitFactory
from agent.readiness.comparison.needs import doubt
from agent.readiness.findings import HAZARD_SEARCH
from agent.readiness.left_behind import state
from agent.readiness.left_behind.search import DataSearch, Setup
from recovery_kits.contract import KitError
from recovery_kits.filesystem import FilesystemKit
from recovery_kits.registry import kits
from tests.kits.fakes import ScriptedRunner, command_failure
from tests.readiness.left_behind.host import relocate, write
from tests.support.small_cluster import SCRIPT, cluster_toml
from tests.support.waiting import on_loop

APP, OWNER = HierarchyId("app"), NodeId("db-01")
UNIT = 'kit = "systemd"\nunit = "shop.service"\n'
CONTAINER = 'kit = "container"\nname = "shop"\nimage = "shop:1"\n'
DISK = 'device = "/dev/sdz"'
ON_DISK = 'depends_on = ["disk"]'
MIRROR = '[hierarchy.app.resource.disk]\nkit = "mirror"\ndisk = "/dev/sdy"\nport = 7790\n'
ATTACHING = f"[hierarchy.app.resource.disk]\n{SCRIPT}"
ANONYMOUS = {"Type": "volume", "Name": "a" * 64, "Source": "/var/lib/docker/volumes/a/_data", "RW": True}


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    relocate(tmp_path, monkeypatch)
    return tmp_path


def filesystem(point: Path | str, keys: str = DISK, tag: str = "fs") -> str:
    return f'[hierarchy.app.resource.{tag}]\nkit = "filesystem"\nmount_point = "{point}"\n{keys}\n'


def make_search(root: Path, tables: str, accepted: Sequence[Path] = (), mounts: object = None) -> DataSearch:
    run = ScriptedRunner()
    run.respond(
        "systemctl", response="Id=shop.service\nLoadState=loaded\nActiveState=inactive\nStateDirectory=shop\n"
    )
    run.respond("podman", "container", "inspect", response="{}")
    run.respond("podman", "container", "inspect", "--format", "{{json .Mounts}}", response=json.dumps(mounts))
    run.respond("lsblk", response="/dev/sdz\n")
    options = ("--inverse", "--noheadings", "--raw", "--paths", "--output=KNAME", "--")
    run.respond("lsblk", *options, "/dev/group/data", response="/dev/dm-0\n/dev/md/disk\n/dev/sdy\n")
    run.respond("findfs", response=command_failure("findfs"))
    config = parse(cluster_toml(tables, tag="shop", key=root / "key"), root / "cluster.toml", kits())
    with closing(KitFactory(OWNER, config, root)) as factory:
        setup = Setup(config.cluster, factory.build(config), accepted)
    return DataSearch(OWNER, run, lambda _name: setup)


@on_loop
async def test_state_of_a_unit_is_a_hazard_until_it_is_replicated_or_accepted(root: Path) -> None:
    assert await make_search(root, UNIT).find_state(APP) == [], "the service is stateless so far"
    write(data := root / "var/lib/shop", "orders")
    ((tag, finding),) = await make_search(root, UNIT).find_state(APP)
    assert (tag, finding.code, finding.path) == ("shop", CheckId.DATA_STAYS_BEHIND, str(data))
    assert f"`kage ready app --accept {data}`" in finding.remedy
    assert await make_search(root, UNIT + filesystem(data)).find_state(APP) == []
    assert await make_search(root, UNIT, [data]).find_state(APP) == []
    bound = filesystem("/srv/shop", f'device = "{data}"\noptions = "bind"')
    assert await make_search(root, UNIT + bound).find_state(APP) == [], "a source has a check of its own"


@on_loop
async def test_search_that_runs_out_of_time_is_a_doubt_until_its_remedy_is_followed(root, monkeypatch):
    write(data := root / "var/lib/shop", "orders")
    monkeypatch.setattr(state, "time", SimpleNamespace(monotonic=count(step=state.TIMEOUT_S).__next__))
    ((about, finding),) = await make_search(root, UNIT).find_state(APP)
    assert (about, finding.certain) == (HAZARD_SEARCH, False)
    assert finding.problem.endswith(f"ran out of time in {data}")
    assert "`unverified_paths`" in finding.remedy
    assert await make_search(root, UNIT, [data]).find_state(APP) == []


@on_loop
async def test_volume_of_an_image_without_a_mount_is_a_hazard_unless_it_is_transient(root: Path) -> None:
    mounts = [ANONYMOUS | {"Destination": path} for path in ("/data", "/var/cache/nginx", "/tmp", "/run")]
    ((_, finding),) = await make_search(root, CONTAINER, mounts=mounts).find_state(APP)
    assert "nothing is mounted on the container's volume /data" in finding.problem
    assert await make_search(root, CONTAINER, [Path("/data")], mounts).find_state(APP) == []
    assert await make_search(root, CONTAINER).find_state(APP) == [], "the engine prints null without mounts"


@pytest.mark.parametrize("source", ["srv/shop", "var/lib/containers/storage/volumes/shop/_data"])
@on_loop
async def test_writable_mount_of_a_container_must_be_on_the_storage(root: Path, source: str) -> None:
    write(data := root / source, "orders")
    mount = {"Type": "bind", "Source": str(data), "Destination": "/data", "RW": True}
    ((_, finding),) = await make_search(root, CONTAINER, mounts=[mount]).find_state(APP)
    assert finding.path == str(data)
    assert await make_search(root, CONTAINER + filesystem(data), mounts=[mount]).find_state(APP) == []
    assert await make_search(root, CONTAINER, mounts=[mount | {"RW": False}]).find_state(APP) == []


@pytest.mark.parametrize(
    ("tables", "compared"),
    [
        (filesystem("/srv/a"), ["fs"]),
        (
            filesystem("/srv/a") + filesystem("/srv/b", 'device = "/srv/a/b"\noptions = "bind"', "inner"),
            ["fs"],
        ),
        (filesystem("/srv/a", 'device = "/dev/md/disk"') + MIRROR, []),
        (filesystem("/srv/a", f'device = "/dev/group/data"\n{ON_DISK}') + MIRROR, []),
        (filesystem("/srv/a", f"{DISK}\n{ON_DISK}") + MIRROR, ["fs"]),
        (filesystem("/srv/a", f"{DISK}\n{ON_DISK}") + ATTACHING, ["fs"]),
        (filesystem("/srv/a", f'device = "/dev/shm"\noptions = "bind"\n{ON_DISK}') + MIRROR, ["fs"]),
        (filesystem("/srv/a", f'device = "/dev/shm"\noptions = "bind"\n{ON_DISK}') + ATTACHING, []),
        (filesystem("/srv/a", 'device = "none"\ntype = "tmpfs"'), []),
        (filesystem("/srv/a", f'{DISK}\noptions = "ro"'), []),
        (filesystem("/var/cache/a"), []),
    ],
)
@on_loop
async def test_filesystem_that_nothing_brings_must_be_the_same_on_a_standby(
    root, monkeypatch, tables, compared
):
    monkeypatch.setattr(FilesystemKit, "storage_identity", identity := AsyncMock(return_value="UUID 1"))
    search = make_search(root, UNIT + tables)
    theirs = await search.identify_storage(APP)
    assert list(theirs) == compared
    assert [*await search.find_local_storage(APP), *await search.compare_storage(theirs, OWNER, APP)] == []
    identity.return_value = "UUID 2"
    hazards = await search.compare_storage(theirs, OWNER, APP)
    assert [(tag, finding.path) for tag, finding in hazards] == [(tag, "/srv/a") for tag in compared]
    assert await make_search(root, UNIT + tables, [Path("/srv/a")]).identify_storage(APP) == {}


@pytest.mark.parametrize("error", [TimeoutError(), KitError("fs", "check", "blkid has failed")])
@on_loop
async def test_filesystem_that_the_owner_cannot_identify_is_a_doubt(root, monkeypatch, error):
    monkeypatch.setattr(FilesystemKit, "storage_identity", AsyncMock(side_effect=[error, "UUID 2"]))
    search = make_search(root, UNIT + filesystem("/srv/a"))
    ((_, finding),) = await search.compare_storage(await search.identify_storage(APP), OWNER, APP)
    assert finding == doubt(f"{OWNER} cannot identify the filesystem of fs")


@pytest.mark.parametrize("device", ["LABEL=data", "/dev/drbd0"])
@on_loop
async def test_device_that_a_standby_cannot_read_before_a_takeover_is_no_hazard(root, monkeypatch, device):
    unreadable = KitError("fs", "identify", "wrong medium type") if device.startswith("/") else ["no device"]
    monkeypatch.setattr(FilesystemKit, "storage_identity", AsyncMock(side_effect=unreadable))
    search = make_search(root, UNIT + filesystem("/srv/a", f'device = "{device}"\n{ON_DISK}') + ATTACHING)
    assert await search.compare_storage({"fs": "UUID 1"}, OWNER, APP) == []


@on_loop
async def test_filesystem_on_the_system_disk_is_a_hazard(root: Path) -> None:
    tables = UNIT + filesystem("/srv/a", 'device = "/etc"\noptions = "bind"')
    ((tag, finding),) = await make_search(root, tables).find_local_storage(APP)
    assert (tag, finding.code, finding.path) == ("fs", CheckId.DATA_STAYS_BEHIND, "/srv/a")
    assert "on this node's system disk" in finding.problem
