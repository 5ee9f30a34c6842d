"""Tests for snapshot retention, which deletes only this cluster's snapshots and counts only complete sets."""

import random
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from agent.backups.retention import (
    MIRROR,
    OTHER_MIRRORS,
    OTHER_VOLUMES,
    SET,
    SHARED_VOLUMES,
    TESTED,
    VOLUMES,
    WHOLE,
    Circumstances,
    Retention,
    Snapshot,
    plan_retention,
)


def snapshot(day: int, volumes: str = "a b", mirror: str = "data", **other: str) -> Snapshot:
    """Describe a snapshot of the first of `volumes`, with the id `MIRROR-DAY`."""
    tags = {MIRROR: mirror, VOLUMES: volumes, WHOLE: other.get("whole", "yes"), SET: other.get("set_id")}
    return Snapshot.from_ec2(
        {
            "SnapshotId": f"{mirror}-{day}",
            "VolumeId": other.get("volume") or volumes.split(maxsplit=1)[0],
            "StartTime": datetime(2026, 1, 1, tzinfo=UTC) + timedelta(days=day),
            "State": other.get("state", "completed"),
            "Tags": [{"Key": key, "Value": value} for key, value in tags.items() if value],
        }
    )


def pair(day: int, **log: str) -> list[Snapshot]:
    """Describe a set of the mirrors data and log."""
    return [snapshot(day, set_id=str(day)), snapshot(day, "c d", "log", set_id=str(day), **log)]


def reasons(retention: Retention) -> dict[str, str]:
    return {skipped.snapshot: skipped.reason for skipped in retention.skipped}


@pytest.mark.parametrize(("keep", "expired"), [(1, [4, 3, 1]), (2, [3, 1]), (4, [])])
def test_retention_counts_only_consistent_and_completed_snapshots(keep: int, expired: list[int]) -> None:
    newest = [snapshot(7, state="pending"), snapshot(6, whole=""), snapshot(5)]
    older = [snapshot(1), snapshot(3, whole=""), snapshot(4)]
    found = plan_retention([*older, *newest], ["data"], ["a", "b"], keep)
    assert found.expired == [f"data-{day}" for day in expired]


def test_set_with_a_pending_or_missing_member_does_not_count() -> None:
    sets = [*pair(5, state="pending"), pair(4)[0], *pair(3), *pair(2), snapshot(1)]
    assert plan_retention(sets, ["data", "log"], list("abcd"), 1).expired == ["data-2", "log-2", "data-1"]


def test_retention_of_one_mirror_neither_counts_nor_deletes_sets() -> None:
    found = plan_retention([*pair(4), snapshot(3), *pair(2), snapshot(1)], ["data"], ["a", "b"], 1)
    assert found.expired == ["data-1"]
    assert reasons(found) == dict.fromkeys(["data-4", "log-4", "data-2", "log-2"], OTHER_MIRRORS)


def test_interrupted_set_without_mirror_tags_expires_only_on_own_volumes() -> None:
    own, other = snapshot(2, "", "", volume="a", set_id="2"), snapshot(1, "", "", volume="x", set_id="1")
    assert plan_retention([*pair(3), own, other], ["data", "log"], list("abcd"), 1) == Retention([own.id], [])


def test_copied_snapshot_with_inherited_tags_is_kept() -> None:
    found = plan_retention([snapshot(2), snapshot(1, volume="vol-ffffffff")], ["data"], ["a", "b"], 1)
    assert (found.expired, reasons(found)) == ([], {"data-1": OTHER_VOLUMES})


def test_snapshot_is_kept_if_one_of_its_volumes_moved_to_another_cluster() -> None:
    snapshots = [snapshot(3, "c x"), snapshot(2, "a b"), snapshot(1, "c a b")]
    for volumes in (["a", "b"], ["c", "x"]):
        found = plan_retention(snapshots, ["data"], volumes, 1)
        assert (found.expired, reasons(found)["data-1"]) == ([], SHARED_VOLUMES)


@pytest.mark.parametrize("seed", range(20))
def test_clusters_that_replace_volumes_each_keep_exactly_their_newest_backups(seed: int) -> None:
    rng = random.Random(seed)
    volumes = {name: [f"{name}-a", f"{name}-b"] for name in ("production", "staging")}
    keep = {name: rng.randint(1, 5) for name in volumes}
    made = {name: list[str]() for name in volumes}
    account = list[Snapshot]()
    for day in range(60):
        name = rng.choice(list(volumes))
        rng.shuffle(volumes[name])  # This simulates a failover.
        if rng.random() < 0.5:
            volumes[name][rng.randrange(2)] = f"{name}-{day}"
        account.append(snapshot(day, " ".join(volumes[name])))
        made[name].append(account[-1].id)
        expired = plan_retention(account, ["data"], volumes[name], keep[name]).expired
        account = [item for item in account if item.id not in expired]
        assert {item.id for item in account} == {item for key in made for item in made[key][-keep[key] :]}


def test_backups_of_an_absent_standby_expire_through_the_tags_of_newer_ones() -> None:
    snapshots = [snapshot(3, "a"), snapshot(2, "b a"), snapshot(1, "", volume="b")]
    assert plan_retention(snapshots, ["data"], ["a"], 1) == Retention(["data-2", "data-1"], [])


def passed(item: Snapshot, fraction: str = "") -> Snapshot:
    return replace(item, tags={**item.tags, TESTED: f"2026-02-01T00:00:00{fraction}Z passed"})


@pytest.mark.parametrize(
    ("older", "newer", "has_command", "is_kept"),
    [
        (".003", ".003", True, False),
        (".003", ".002", True, True),
        (".003", "", True, True),  # Release 0.5.0 may have omitted the command.
        ("", ".001", True, True),
        ("", "", True, False),
        ("", ".003", True, False),
        (".002", ".001", False, True),
        ("", ".001", False, False),
        (".003", ".001", False, False),  # The command has since been deleted from the schedule.
    ],
)
def test_proved_backup_is_displaced_only_by_a_test_that_is_as_strict(
    older: str, newer: str, *, has_command: bool, is_kept: bool
) -> None:
    snapshots = [passed(snapshot(1), older), passed(snapshot(2), newer), snapshot(3)]
    circumstances = Circumstances(has_test_command=has_command)
    found = plan_retention(snapshots, ["data"], ["a"], 1, circumstances=circumstances)
    assert (found.kept["data-2"], found.expired) == ("proved", [] if is_kept else ["data-1"])


def test_backups_that_link_a_proved_one_to_the_present_volumes_are_kept() -> None:
    between = [snapshot(2, "b c"), snapshot(3, "b c"), snapshot(4, "c d"), snapshot(5, "d e")]
    found = plan_retention([passed(snapshot(1, "a b")), *between], ["data"], ["d", "e"], 1)
    assert found.kept == {"data-1": "proved", "data-3": "link", "data-4": "link"}
    assert found.expired == ["data-2"]


@pytest.mark.parametrize(
    ("states", "is_kept"),
    [
        (("completed", "completed"), False),
        (("completed", "pending"), True),
        (("completed", "error"), True),
        (("error", "error"), False),
    ],
)
def test_set_stays_while_its_copy_is_pending_or_partial(states: tuple[str, str], *, is_kept: bool) -> None:
    older = pair(1)
    copies = [
        replace(item, id=f"copy-{item.id}", original=item.id, state=state, restorable=state == "completed")
        for item, state in zip(older, states, strict=True)
    ]
    circumstances = Circumstances(counterparts=copies)
    found = plan_retention([*older, *pair(2)], ["data", "log"], list("abcd"), 1, circumstances=circumstances)
    assert found.expired == ([] if is_kept else ["data-1", "log-1"])


def failed(item: Snapshot, fraction: str) -> Snapshot:
    return replace(item, tags={**item.tags, TESTED: f"2026-02-01T00:00:00{fraction}Z failed"})


@pytest.mark.parametrize(
    ("fraction", "expired"), [(".003", ["data-2"]), (".033", [])], ids=["never passed", "passed before"]
)
def test_backup_that_has_failed_displaces_no_proved_one(fraction: str, expired: list[str]) -> None:
    snapshots = [passed(snapshot(1), ".003"), failed(snapshot(2), fraction), snapshot(3)]
    found = plan_retention(snapshots, ["data"], ["a"], 1)
    assert (found.kept["data-1"], found.expired) == ("proved", expired)


def test_every_proved_backup_stays_while_the_second_region_does_not_respond() -> None:
    snapshots = [snapshot(1), passed(snapshot(2)), passed(snapshot(3))]
    found = plan_retention(snapshots, ["data"], ["a"], 1, circumstances=Circumstances(counterparts=None))
    assert (found.kept, found.expired) == ({"data-2": "proved-pair"}, ["data-1"])


@pytest.mark.parametrize(("due_day", "hours", "is_kept"), [(1, 1, True), (1, 9, False), (2, 1, False)])
def test_superseded_backup_stays_while_its_test_may_be_running(
    due_day: int, hours: int, *, is_kept: bool
) -> None:
    now = snapshot(2).started + timedelta(hours=hours)
    circumstances = Circumstances(now=now.timestamp(), tests_from=snapshot(due_day).started.timestamp())
    found = plan_retention([snapshot(1), snapshot(2)], ["data"], ["a"], 1, circumstances=circumstances)
    assert found.expired == ([] if is_kept else ["data-1"])


def test_snapshot_of_another_mirror_on_the_same_volume_is_ignored() -> None:
    snapshots = [snapshot(1, mirror="log"), snapshot(2)]
    assert plan_retention(snapshots, ["data"], ["a"], 1) == Retention([], [])
