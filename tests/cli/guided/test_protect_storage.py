"""Tests that `kage protect --mirror` creates no mirror unless the disks of all nodes may be erased."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from agent.api.reports.mirrors import DiskDetails, MirrorDetails, MirrorOnNode
from agent.cli.guided.protect.cluster import Cluster
from agent.cli.guided.protect.storage import Storage
from agent.cli.guided.steps import StepError
from agent.cli.operate import mirror_destructive
from agent.cli.ui.sentences import to_lines
from agent.services.hosts import mirror_setup
from agent.services.hosts.messages import DiskState, HostError, HostReport, HostRequest, ListDisks
from recovery_kits.linux import disks as linux_disks

CONFIG = '[cluster]\nname = "shop"\n'
BLANK = DiskDetails(path="/dev/b", state="blank", size_bytes=100)


class FakeCluster(Cluster):
    """Two nodes whose agents accept every change. The disk of db-01 is blank."""

    def __init__(self, standby_disk: DiskDetails, erase: str) -> None:
        self.options = Namespace(mirror="/dev/b", erase_unrecognised=erase, json=False, mirror_path=None)
        self.me, self.nodes, self.text = "db-01", ["db-01", "db-02"], CONFIG
        disks = zip(self.nodes, (BLANK, standby_disk), strict=True)
        nodes = {
            node: MirrorOnNode(standing="alive", in_sync=False, details=MirrorDetails(disk=disk))
            for node, disk in disks
        }
        client: Any = SimpleNamespace(mirror=lambda _tag: SimpleNamespace(nodes=nodes, in_sync=[]))
        self.client, self.outdated = client, []
        self.new_hierarchy_keys = {"defaults": "0.6"}

    def change_host(self, node: str, request: HostRequest) -> HostReport:
        return HostReport()

    def change(self, edit: Callable[[str], str]) -> None:
        self.text = edit(self.text)


@pytest.fixture
def created(monkeypatch: pytest.MonkeyPatch) -> list[Namespace]:
    """Provide the arguments of each `kage mirror create`."""
    calls = list[Namespace]()
    monkeypatch.setattr(mirror_destructive, "create", calls.append)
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
    created: list[Namespace], disk: DiskDetails, reason: str
) -> None:
    cluster = FakeCluster(disk, erase="db-01")
    with pytest.raises(StepError, match=reason):
        Storage(cluster, "db").step().apply()
    assert (cluster.text, created) == (CONFIG, [])


def test_confirmed_unrecognised_disk_is_used_without_overwriting_anything_else(
    created: list[Namespace],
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


@pytest.mark.parametrize(
    "disk",
    [
        DiskState(path="/dev/b", size_bytes=100, is_blank=True, is_instance_store=True),
        DiskState(
            path="/dev/disk/by-id/nvme-Amazon_EC2_NVMe_Instance_Storage_1", size_bytes=100, is_blank=True
        ),
    ],
)
def test_instance_store_is_refused_with_each_nodes_free_volumes_unless_allowed(disk):
    cluster, volume = (
        FakeCluster(BLANK, erase=""),
        DiskState(path="/dev/vol", size_bytes=2**33, is_blank=True),
    )

    def respond(node, request):
        if isinstance(request, ListDisks) and node == "db-02":
            raise StepError("an older agent rejects the request")
        return HostReport(
            disk=disk if node == "db-02" else replace(volume, size_bytes=100), free_disks=[volume]
        )

    cluster.change_host, cluster.options.use_instance_store = respond, False
    with pytest.raises(StepError, match="/dev/b on db-02 is an instance store volume") as raised:
        Storage(cluster, "db").require_usable_disk(1)
    assert raised.value.hint.endswith("db-01: /dev/vol (8 GiB, blank)\n    db-02: unknown")
    cluster.options.use_instance_store = True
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
    monkeypatch.setattr("agent.cli.guided.protect.storage.describe_full_resync", AsyncMock(return_value=""))
    cluster = FakeCluster(BLANK, erase="db-02")
    cluster.options.use_instance_store = False
    cluster.change_host = lambda node, _: HostReport(
        disk=DiskState(path="/dev/b", size_bytes=100, is_blank=node == "db-01")
    )
    disks = Storage(cluster, "db")
    disks.require_usable_disk(1)
    erased = [line.text for line in to_lines(disks.step().detail) if line.topic == "erased"]
    assert erased[1:] == ["This erases the unrecognised content of the disk on db-02."]
