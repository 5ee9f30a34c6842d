"""Tests for the catalogue of backups: whose they are, which are complete, and which one a restore gets."""

import asyncio
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from agent.backups import catalogue as snapshot_catalogue
from agent.backups.pruning import schedule_planner
from agent.backups.retention import (
    COPY_OF,
    HELD,
    HOLD,
    MIRROR,
    MIRROR_COUNT,
    SCHEDULED,
    SET,
    TESTED,
    VOLUMES,
    WHOLE,
    Snapshot,
    plan_retention,
)
from agent.backups.volumes import SnapshotError
from agent.config.load import parse
from agent.config.tables import BackupTable
from agent.config.toml.durations import DAY_MS
from recovery_kits.registry import kits
from tests.backups.snapshot_config import CONFIG, LINK
from tests.support.small_cluster import cluster_toml

START = datetime(2026, 1, 1, tzinfo=UTC)
A, B, C, D = (f"vol-{digit * 17}" for digit in "abcd")
LOG = f"""[hierarchy.groupware.resource.log]
kit = "mirror"
port = 7411
node.db-01.disk = "{LINK}{C.replace("-", "")}"
node.db-02.disk = "{LINK}{D.replace("-", "")}"
"""


def described(day, tags=(), **fields):
    tags = {MIRROR: "mirror-dir1", VOLUMES: f"{A} {B}", WHOLE: "yes", **dict(tags)}
    return {
        "SnapshotId": f"snap-{day}",
        "VolumeId": A,
        "StartTime": START + timedelta(days=day),
        "State": "completed",
        "Tags": [{"Key": key, "Value": value} for key, value in tags.items()],
        **fields,
    }


def copied(day, volumes="vol-x vol-y", **fields):
    """Describe a copy, which EC2 made much later than its original."""
    tags = {COPY_OF: f"snap-original {(START + timedelta(days=day)).isoformat()}", VOLUMES: volumes}
    return described(day, tags, VolumeId="vol-ffffffff", StartTime=START + timedelta(days=99 - day), **fields)


def catalogue_of(*snapshots, extra="", from_cluster=None):
    class Session:
        async def ec2(self, _operation, **_parameters):
            return {"Snapshots": snapshots}

        async def region(self):
            return "us-west-2"

    disks = {"first": LINK + A.replace("-", ""), "second": LINK + B.replace("-", "")}
    config = parse(CONFIG.format(region="us-west-2", **disks) + extra, Path("cluster.toml"), kits())
    return asyncio.run(
        snapshot_catalogue.read_catalogue(Session(), config, "groupware", from_cluster=from_cluster)
    )


@pytest.mark.parametrize(
    ("newest", "state"),
    [
        (described(2, State="pending"), "pending"),
        (described(2, State="error"), "failed"),
        (described(2, StorageTier="archive"), "archived"),
        (described(2, {WHOLE: ""}), "incomplete"),
    ],
)
def test_unusable_backup_is_listed_but_never_chosen(newest, state):
    catalogue = catalogue_of(described(1), newest)
    assert [backup.state for backup in catalogue.backups] == [state, "complete"]
    assert catalogue.choose().snapshots == {"mirror-dir1": "snap-1"}
    with pytest.raises(SnapshotError, match=f"it is {state}"):
        catalogue.choose("snap-2")


def test_set_is_complete_only_with_every_mirror():
    log = described(1, {SET: "one", MIRROR: "log", VOLUMES: C}, SnapshotId="snap-log", VolumeId=C)
    catalogue = catalogue_of(described(1, {SET: "one"}), log, described(2, {SET: "two"}), extra=LOG)
    assert catalogue.choose() == catalogue.choose("snap-log") == catalogue.choose("one")
    assert catalogue.choose().snapshots == {"mirror-dir1": "snap-1", "log": "snap-log"}


def test_copies_of_another_cluster_need_its_name_and_are_ordered_by_their_originals():
    copies = copied(1), copied(2), copied(3, State="pending")
    with pytest.raises(SnapshotError, match="has no complete backup"):
        catalogue_of(*copies).choose()
    chosen = catalogue_of(*copies, from_cluster="tokyo").choose()
    assert (chosen.id, chosen.taken_time) == ("snap-2", (START + timedelta(days=2)).timestamp())


def test_clusters_with_one_name_need_an_explicit_backup():
    catalogue = catalogue_of(copied(1), copied(2, "vol-staging"), from_cluster="tokyo")
    with pytest.raises(SnapshotError, match="several clusters"):
        catalogue.choose()
    assert catalogue.choose("snap-1").id == "snap-1"


def test_result_of_a_test_is_read_back_and_a_malformed_one_is_ignored():
    failed = described(2, snapshot_catalogue.tested_tag(passed=False))
    catalogue = catalogue_of(failed, described(1, {TESTED: "by hand"}))
    assert [backup.test_passed for backup in catalogue.backups] == [False, None]


def test_keep_neither_counts_nor_deletes_held_or_scheduled_snapshots():
    tags = [{}, {HOLD: ""}, {SCHEDULED: "yes"}, {}, {HOLD: "undo"}, {SCHEDULED: "yes"}]
    snapshots = [Snapshot.from_ec2(described(day, own)) for day, own in enumerate(tags)]
    retention = plan_retention(snapshots, ["mirror-dir1"], [A], 1)
    assert retention.expired == ["snap-0"]
    assert {(item.snapshot, item.reason) for item in retention.skipped} == {
        ("snap-4", HELD),
        ("snap-1", HELD),
    }


def test_snapshot_that_has_left_the_archive_temporarily_is_kept():
    snapshots = map(Snapshot.from_ec2, (described(1, RestoreExpiryTime=START), described(2)))
    assert plan_retention(snapshots, ["mirror-dir1"], [A], 1).kept == {"snap-1": "archived"}


@pytest.mark.parametrize("tags", [{MIRROR_COUNT: "1"}, {SCHEDULED: "yes"}, {}])
def test_backup_from_before_a_mirror_was_added_is_complete(tags):
    log = described(2, {SET: "two", MIRROR: "log", VOLUMES: C}, SnapshotId="snap-log", VolumeId=C)
    catalogue = catalogue_of(described(1, tags), described(2, {SET: "two"}), log, extra=LOG)
    earlier = catalogue.choose("snap-1")
    assert (earlier.missing_mirrors, earlier.snapshots) == (["log"], {"mirror-dir1": "snap-1"})
    assert not earlier.is_routine, "the schedule must back up the new mirror at once"
    assert catalogue.choose().missing_mirrors == []


def test_backup_of_an_earlier_release_is_complete_while_an_added_mirror_has_no_snapshot():
    backup = catalogue_of(described(1), extra=LOG).choose()
    assert (backup.missing_mirrors, backup.snapshots) == (["log"], {"mirror-dir1": "snap-1"})


def test_snapshot_that_omits_a_mirror_of_its_time_is_incomplete():
    log = described(2, {MIRROR: "log", VOLUMES: C, MIRROR_COUNT: "2"}, VolumeId=C)
    fragment = described(0, {SET: "one", SCHEDULED: "yes"})
    catalogue = catalogue_of(fragment, described(1, {MIRROR_COUNT: "2"}), log, described(3), extra=LOG)
    assert [backup.state for backup in catalogue.backups] == ["incomplete"] * 4


@pytest.mark.parametrize("from_cluster", [None, "garoon"])
def test_backups_of_a_renamed_mirror_are_found_across_replaced_volumes_and_never_deleted(from_cluster):
    oldest = described(1, {MIRROR: "old", VOLUMES: "vol-x vol-y"}, VolumeId="vol-x")
    unrelated = described(0, {MIRROR: "other", VOLUMES: "vol-z"}, VolumeId="vol-z")
    snapshots = (unrelated, oldest, described(2, {MIRROR: "old", VOLUMES: f"{A} vol-y"}), described(3))
    catalogue = catalogue_of(*snapshots, from_cluster=from_cluster)
    assert [backup.former_tags for backup in catalogue.backups] == [{}, *[{"mirror-dir1": "old"}] * 2]
    assert catalogue.choose("snap-1").snapshots == {"mirror-dir1": "snap-1"}
    assert plan_retention(catalogue.members, ["mirror-dir1"], [A], 1).expired == []


def of_other_volumes(day):
    return described(day, {VOLUMES: "vol-x vol-y"}, VolumeId="vol-x")


def test_backups_from_before_a_rename_are_found_after_all_volumes_are_lost():
    earlier = described(1, {MIRROR: "old", VOLUMES: "vol-x vol-y"}, VolumeId="vol-x")
    for from_cluster in (None, "garoon"):
        catalogue = catalogue_of(earlier, of_other_volumes(2), from_cluster=from_cluster)
        assert catalogue.choose("snap-1").former_tags == {"mirror-dir1": "old"}


def test_rebuilt_cluster_replaces_its_data_only_with_a_named_backup():
    catalogue = catalogue_of(of_other_volumes(1), of_other_volumes(2), described(3))
    assert [snapshot.id for snapshot in catalogue.members] == [catalogue.choose().id] == ["snap-3"]
    with pytest.raises(SnapshotError, match="the newest is snap-2") as raised:
        catalogue.choose(replaces=True)
    assert "--backup" in raised.value.hint
    assert catalogue.choose("snap-1", replaces=True).other_volumes
    with pytest.raises(SnapshotError, match=r"no complete backup, but .* the newest is snap-1"):
        catalogue_of(of_other_volumes(1)).choose()


def test_backups_of_a_running_cluster_with_the_same_name_do_not_prevent_the_default():
    catalogue = catalogue_of(of_other_volumes(1), described(2), of_other_volumes(3))
    assert catalogue.choose(replaces=True).id == "snap-2"


def test_default_skips_the_backup_that_undoes_a_restore():
    assert catalogue_of(described(1), described(2, {HOLD: "undo"})).choose().id == "snap-1"


def test_rebuilt_cluster_is_not_pointed_to_the_backup_of_a_damaged_disk():
    undo = described(2, {VOLUMES: "vol-x vol-y", HOLD: "undo"}, VolumeId="vol-x")
    assert catalogue_of(of_other_volumes(1), undo, described(3)).note.endswith("the newest is snap-1")


def test_rebuilt_cluster_without_own_backups_is_pointed_to_the_earlier_ones():
    with pytest.raises(SnapshotError, match=r"no complete backup, but .* the newest is snap-1"):
        catalogue_of(of_other_volumes(1)).choose(replaces=True)


def test_hierarchy_without_a_mirror_has_no_backups():
    config = parse(cluster_toml(), Path("cluster.toml"), kits(), None)
    assert snapshot_catalogue.mirrored_hierarchies(config) == {}
    with pytest.raises(SnapshotError, match="has no mirror"):
        snapshot_catalogue.mirror_tags(config, "app")


@pytest.mark.parametrize(("step", "expired"), [("backup", "snap-1"), ("copy", "snap-2")])
def test_step_of_the_schedule_counts_and_deletes_only_the_snapshots_that_it_has_made(step, expired):
    copies = [copied(day, f"{A} {B}") for day in (2, 4)]
    for copy in copies:
        copy["Tags"].append({"Key": SCHEDULED, "Value": "yes"})
    catalogue = catalogue_of(described(0), *copies, *(described(day, {SCHEDULED: "yes"}) for day in (1, 3)))
    schedule = BackupTable(every_ms=DAY_MS, keep=1, keep_copies=1)
    now = (START + timedelta(days=100)).timestamp()
    assert schedule_planner(schedule, {"backup": catalogue, step: catalogue}, step, now)({}).expired == [
        expired
    ]


def test_note_names_only_a_complete_backup_of_other_volumes():
    pending = {**of_other_volumes(2), "State": "pending"}
    assert catalogue_of(pending, described(3)).note == ""
    assert catalogue_of(of_other_volumes(1), pending, described(3)).note.endswith("the newest is snap-1")


def test_first_backup_replaces_the_data_if_there_are_none_of_other_volumes():
    assert catalogue_of(described(1)).choose(replaces=True).id == "snap-1"


def test_volumes_of_an_unrelated_mirror_do_not_hide_a_second_cluster_with_the_same_name():
    unrelated = described(3, {MIRROR: "other", VOLUMES: "vol-z"}, VolumeId="vol-z")
    catalogue = catalogue_of(copied(1, "vol-z"), copied(2), unrelated, from_cluster="tokyo")
    with pytest.raises(SnapshotError, match="several clusters"):
        catalogue.choose()


@pytest.mark.parametrize(("state", "unknown"), [("completed", {"other"}), ("error", set())])
def test_mirror_outside_the_configuration_is_reported_only_with_a_restorable_snapshot(state, unknown):
    other = described(2, {MIRROR: "other", VOLUMES: "vol-z"}, VolumeId="vol-z", State=state)
    assert catalogue_of(described(1), other).unknown_mirrors == unknown


@pytest.mark.parametrize(("tags", "state"), [({SCHEDULED: "yes"}, "complete"), ({}, "incomplete")])
def test_single_snapshot_of_an_earlier_release_had_all_mirrors_if_it_was_scheduled(tags, state):
    log = described(1, {MIRROR: "log", VOLUMES: C}, VolumeId=C)
    newest = catalogue_of(log, described(2, tags), extra=LOG).backups[0]
    assert (newest.id, newest.state) == ("snap-2", state)
