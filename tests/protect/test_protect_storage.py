"""Tests that `kage protect --mirror` creates no mirror unless the disks of all nodes may be erased."""

import dataclasses
from collections.abc import Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from agent.api.reports.mirrors import DiskDetails, MirrorDetails, MirrorOnNode
from agent.api.requests.hosts import DiskState, HostError, HostReport, HostRequest, ListDisks
from agent.guided import mirror_creation
from agent.guided.hosts import mirror_setup
from agent.guided.mirror_creation import CreationOptions
from agent.guided.steps import StepError
from agent.protect.cluster import Cluster
from agent.protect.data.storage import Storage
from agent.terminal.sentences import to_lines
from recovery_kits.linux import disks as linux_disks
from tests.protect.protect_options import parse_protect
from tests.protect.test_protect_procedure import MIRRORED, STATELESS, UNIT, site

__all__ = ["site"]

CONFIG = '[cluster]\nname = "shop"\n'
BLANK = DiskDetails(path="/dev/b", state="blank", size_bytes=100)


class FakeCluster(Cluster):
    """Two nodes whose agents accept every change. The disk of db-01 is blank."""

    def __init__(self, standby_disk: DiskDetails, erase: str) -> None:
        self.options = parse_protect("app", "--mirror=/dev/b", f"--erase-unrecognised={erase}")
        self.me, self.nodes, self.text = "db-01", ["db-01", "db-02"], CONFIG
        disks = zip(self.nodes, (BLANK, standby_disk), strict=True)
        nodes = {
            node: MirrorOnNode(standing="alive", in_sync=False, details=MirrorDetails(disk=disk))
            for node, disk in disks
        }
        client: Any = SimpleNamespace(mirror=lambda _tag: SimpleNamespace(nodes=nodes, in_sync=[]))
        self.client = client

    def change_host(self, node: str, request: HostRequest) -> HostReport:
        return HostReport()

    def change(self, edit: Callable[[str], str]) -> None:
        self.text = edit(self.text)


@pytest.fixture
def created(monkeypatch: pytest.MonkeyPatch) -> list[CreationOptions]:
    """Provide the options of each creation of a mirror."""
    calls = list[CreationOptions]()
    monkeypatch.setattr(mirror_creation, "create_mirror", calls.append)
    return calls


@pytest.mark.parametrize(
    ("disk", "reason"),
    [
        (DiskDetails(state="foreign", why="/dev/b holds ext4"), "db-02: /dev/b holds ext4"),
        (DiskDetails(state="ok", path="/dev/b"), "db-02: /dev/b is not blank"),
        (DiskDetails(state="unrecognised"), "on db-02 has unrecognised content"),
        (DiskDetails(state="blank", size_bytes=99), "on db-02 is smaller"),
    ],
)
def test_unusable_standby_disk_withdraws_the_mirror(
    created: list[CreationOptions], disk: DiskDetails, reason: str
) -> None:
    cluster = FakeCluster(disk, erase="db-01")
    with pytest.raises(StepError, match=reason):
        Storage(cluster, "db").step().apply()
    assert (cluster.text, created) == (CONFIG, [])


def test_confirmed_unrecognised_disk_is_used_without_overwriting_anything_else(
    created: list[CreationOptions],
) -> None:
    cluster = FakeCluster(DiskDetails(state="unrecognised"), erase="db-02")
    Storage(cluster, "db").step().apply()
    (options,) = created
    assert (options.tag, options.node, options.overwrite) == ("db-mirror", "db-01", False)
    assert cluster.resources("mirror")[0][2]["node"]["db-02"] == {"disk": "/dev/b"}


def test_new_mirror_has_no_key_for_a_coarse_bitmap() -> None:
    assert "fast_resync" not in Storage(FakeCluster(BLANK, erase=""), "db").tables


@pytest.mark.slow
def test_creation_waits_until_formerly_in_sync_node_has_reported_its_blank_disk(created):
    cluster, reports = FakeCluster(BLANK, erase=""), ["blank", "unknown", "unknown"]
    mirror = cluster.client.mirror("db-mirror")

    def fetch(_tag):
        if reports:
            mirror.nodes["db-02"] = replace(mirror.nodes["db-02"], in_sync=True, holds=reports.pop())
        return mirror

    cluster.client.mirror = fetch
    Storage(cluster, "db").step().apply()
    assert (len(created), reports) == (1, [])


def test_instance_store_is_refused_with_each_nodes_free_volumes_unless_allowed():
    disk = DiskState(path="/dev/b", size_bytes=100, is_blank=True, is_instance_store=True)
    cluster, volume = (
        FakeCluster(BLANK, erase=""),
        DiskState(path="/dev/vol", size_bytes=2**33, is_blank=True),
    )

    def respond(node, request):
        if isinstance(request, ListDisks) and node == "db-02":
            raise StepError("the node is unreachable")
        return HostReport(
            disk=disk if node == "db-02" else replace(volume, size_bytes=100), free_disks=[volume]
        )

    cluster.change_host = respond
    with pytest.raises(StepError, match="/dev/b on db-02 is an instance store volume") as raised:
        Storage(cluster, "db").require_usable_disk(1)
    assert raised.value.hint.endswith("db-01: /dev/vol (8 GiB, blank)\n    db-02: unknown")
    cluster.options = dataclasses.replace(cluster.options, use_instance_store=True)
    Storage(cluster, "db").require_usable_disk(1)


def test_disks_are_classified_by_the_model_beneath_partitions_and_stacked_devices(tmp_path, monkeypatch):
    def describe(disk):
        if disk == "/dev/nvme0n1":
            raise HostError("it holds a partition table")
        return disk

    ebs, ephemeral = "Amazon Elastic Block Store", "Amazon EC2 NVMe Instance Storage"
    files = {f"nvme{number}n1/device/model": model for number, model in enumerate([ebs, ephemeral, ebs, ebs])}
    files |= {"nvme1n1/nvme1n1p1/partition": "1", "dm-0/slaves/nvme1n1p1": "", "nvme3n1/holders/dm-1": ""}
    for name, text in files.items():
        (file := tmp_path / "block" / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{text:40}\n")
    (tmp_path / "class/block").mkdir(parents=True)
    for folder in (*tmp_path.glob("block/*"), tmp_path / "block/nvme1n1/nvme1n1p1"):
        (tmp_path / "class/block" / folder.name).symlink_to(folder)
    names = ("nvme0n1", "nvme1n1", "nvme1n1p1", "dm-0", "absent")
    found = [name for name in names if linux_disks.is_instance_store(f"/dev/{name}", tmp_path)]
    assert found == ["nvme1n1", "nvme1n1p1", "dm-0"]
    monkeypatch.setattr(mirror_setup, "describe_disk", describe)
    assert mirror_setup.list_free_disks(tmp_path) == ["/dev/nvme2n1"]


def test_plan_estimates_a_later_full_resync():
    cluster, disk = (
        FakeCluster(BLANK, erase=""),
        DiskState(path="/dev/b", size_bytes=100 << 30, is_blank=True),
    )
    cluster.change_host = lambda _node, _request: HostReport(disk=disk)
    storage = Storage(cluster, "db")
    storage.require_usable_disk(1)
    (note,) = storage.notes()
    assert "db-mirror, as after the replacement of a disk, copies 100 GiB in about 14 min" in note


def test_plan_names_the_unrecognised_content_that_it_erases(monkeypatch):
    monkeypatch.setattr("agent.protect.data.storage.describe_full_resync", AsyncMock(return_value=""))
    cluster = FakeCluster(BLANK, erase="db-02")
    cluster.change_host = lambda node, _: HostReport(
        disk=DiskState(path="/dev/b", size_bytes=100, is_blank=node == "db-01")
    )
    disks = Storage(cluster, "db")
    disks.require_usable_disk(1)
    erased = [line.text for line in to_lines(disks.step().detail) if line.topic == "erased"]
    assert erased[1:] == ["This erases the unrecognised content of the disk on db-02."]


def leave_unused_mirror(site):
    """Run `kage protect` until its mirror has been created."""
    site.kill(MIRRORED, Storage, "mount_here")


def test_move_is_continued_only_on_the_node_that_has_begun_it(site):
    leave_unused_mirror(site)
    begun_here = site.agents.text
    site.agents.text = begun_here.replace('["a", "b"]', '["b", "a"]')
    assert "the move of app was started on b" in site.refuse(MIRRORED)
    site.agents.text = begun_here
    site.succeed(MIRRORED)
    site.agents.text = site.agents.text.replace('["a", "b"]', '["b", "a"]')
    site.succeed("protect worker --name app --data SECOND")


def test_existing_mirror_is_neither_checked_for_blank_disks_nor_created_again(site):
    leave_unused_mirror(site)
    site.disk = replace(site.disk, is_blank=False)
    site.succeed(MIRRORED)
    assert "create mirror" not in site.events


def test_mirror_is_created_if_its_in_sync_set_is_that_of_a_deleted_hierarchy(site):
    site.agents.in_sync = ["a", "b"]
    site.kill(MIRRORED, mirror_creation, "create_mirror")
    site.succeed(MIRRORED)
    assert "create mirror" in site.events


def test_creation_continues_if_only_this_node_has_a_replica(site):
    site.kill(MIRRORED, mirror_creation, "create_mirror")
    site.agents.disks["a"] = DiskDetails(state="ok")
    site.succeed(MIRRORED)
    assert "create mirror" in site.events


@pytest.mark.parametrize("disk", [None, DiskDetails()], ids=["no report", "not inspected yet"])
def test_mirror_is_not_created_while_the_content_of_a_disk_is_unknown(site, disk):
    site.agents.disks["b"] = disk
    assert "the content of the disk on b is unknown" in site.fail(MIRRORED)
    assert ("create mirror" in site.events, site.resources) == (False, {})


def test_failed_creation_ends_the_command_before_any_unit_stops(site, monkeypatch):
    monkeypatch.setattr(mirror_creation, "create_mirror", lambda _: 1)
    assert "the mirror is not in service" in site.fail(MIRRORED)
    assert (site.running, site.agents.standby_requests) == ({UNIT}, [])


def test_disk_that_is_too_small_for_the_data_is_refused(site):
    site.disk = replace(site.disk, size_bytes=4_096)
    assert "is too small" in site.refuse(MIRRORED)


def test_unrecognised_content_is_accepted_for_a_plan_but_not_for_an_unattended_run(site, monkeypatch):
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: False))
    site.disk = replace(site.disk, is_blank=False)
    assert "This erases the unrecognised content" in site.succeed(f"{MIRRORED} --dry-run")
    assert "add --erase-unrecognised a,b" in site.refuse(MIRRORED)


def test_hierarchy_without_a_mirror_does_not_get_one(site):
    site.succeed(STATELESS)
    words = "protect worker --name app --data FIRST --mirror /dev/disk/by-id/one"
    assert "a new mirror needs its own" in site.refuse(words)


@pytest.mark.parametrize(("disk", "is_refused"), [("/dev/disk/by-id/two", True), ("/dev/sdb", False)])
def test_resumed_command_may_name_another_disk_only_by_an_unstable_name(site, disk, is_refused):
    leave_unused_mirror(site)
    code, output = site.run(f"protect app --data FIRST --mirror {disk} --dry-run")
    assert (bool(code), "already uses /dev/disk/by-id/one" in output) == (is_refused, is_refused)


@pytest.mark.parametrize(
    ("disk", "is_refused"),
    [
        (f"{linux_disks.BY_ID}vol0a_1", False),
        (f"{linux_disks.BY_ID}vol0a-ns-1", False),
        ("/dev/disk/by-path/pci-0000:00:1f.0-nvme-1", False),
        ("/dev/disk/by-diskseq/2", False),
        (f"{linux_disks.BY_ID}vol0a1", True),
        (f"{linux_disks.BY_ID}vol0a-part1", True),
        ("/dev/mapper/data", True),
    ],
)
def test_repeated_command_may_name_the_volume_by_an_alias(disk, is_refused):
    cluster = FakeCluster(BLANK, erase="")
    cluster.options = dataclasses.replace(
        cluster.options, mirror=f"db-01=/dev/b,db-02={linux_disks.BY_ID}vol0a"
    )
    cluster.text += Storage(cluster, "db").tables
    cluster.options = dataclasses.replace(cluster.options, mirror=f"db-01=/dev/b,db-02={disk}")
    with pytest.raises(StepError, match="already uses") if is_refused else nullcontext():
        assert Storage(cluster, "db").is_configured


def test_local_link_identifies_only_the_local_disk(tmp_path):
    (link := tmp_path / "data").symlink_to("/dev/b")
    cluster = FakeCluster(BLANK, erase="")
    cluster.text += Storage(cluster, "db").tables
    cluster.options = dataclasses.replace(cluster.options, mirror=f"db-01={link},db-02=/dev/b")
    assert Storage(cluster, "db").is_configured
    cluster.options = dataclasses.replace(cluster.options, mirror=str(link))
    with pytest.raises(StepError, match="already uses /dev/b on db-02"):
        Storage(cluster, "db")


@pytest.mark.parametrize(("second", "is_refused"), [("vol0a_1", True), ("vol0b", False)])
def test_one_name_may_mean_a_volume_on_each_node_but_not_a_shared_one(monkeypatch, second, is_refused):
    monkeypatch.setattr("agent.protect.data.storage.describe_full_resync", AsyncMock(return_value=""))
    cluster = FakeCluster(BLANK, erase="")
    links = {"db-01": f"{linux_disks.BY_ID}vol0a", "db-02": linux_disks.BY_ID + second}
    cluster.change_host = lambda node, _: HostReport(
        disk=DiskState(path=links[node], size_bytes=100, is_blank=True)
    )
    storage = Storage(cluster, "db")
    with pytest.raises(StepError, match="both use the volume vol-0a") if is_refused else nullcontext():
        storage.require_usable_disk(1)
    assert all(link in storage.tables for link in links.values())


def test_mirror_path_is_refused_without_a_mirror_and_may_be_repeated_with_one(site):
    assert "applies only to a new mirror" in site.refuse(f"{STATELESS} --mirror-path main")
    site.succeed(f"{MIRRORED} --mirror-path main")
    assert "Nothing needs to be changed" in site.succeed(f"{MIRRORED} --mirror-path main")
