"""Retention over days of the real schedule: random faults, and stories that endanger the last good backup."""

import random

import pytest

from tests.backups.schedule_world import CHECK, HOUR_S, NODES, RESOURCES, SECOND, World

pytestmark = pytest.mark.slow

TESTED_HOURLY = {"every": "1h", "keep": 2, "test_every": "1h", "test_command": CHECK}


@pytest.fixture
def start(monkeypatch):
    worlds = []
    yield lambda **schedule: worlds.append(World(monkeypatch, **schedule)) or worlds[-1]
    for world in worlds:
        world.close()


def qualities(region):
    return [snapshot.is_good for snapshot in region.snapshots.values()]


@pytest.mark.parametrize("command", [None, "true"])
def test_laxer_manual_test_neither_replaces_a_failure_nor_ends_its_alarm(start, command):
    world = start(**TESTED_HOURLY)
    world.wait(0.5)
    world.is_good = False
    world.wait(3)
    world.run_manual_test(command)
    world.wait(0.2)
    assert list(world.home.snapshots.values())[-1].tags["kagemusha:tested"].endswith("failed")
    world.wait(1)
    assert (qualities(world.home), world.alarms()) == ([True, False, False], ["backup-test-failed"])


def test_schedule_tests_a_backup_that_has_passed_only_a_laxer_test(start):
    world = start(**TESTED_HOURLY)
    world.stop(world.standby())
    world.is_good = False
    world.wait(0.3)
    world.run_manual_test(None)
    world.start(world.standby())
    world.wait(0.4)
    assert world.alarms() == ["backup-test-failed"]


def test_failed_repetitions_expose_neither_the_last_proved_backup_nor_its_copy(start):
    world = start(**TESTED_HOURLY, copy_to=SECOND, keep_copies=1)
    world.wait(0.5)
    world.is_good = False
    world.wait(3)
    for _ in range(2):
        world.fail_manual_test(world.proved[0].id, CHECK)
        world.wait(1)
    assert (qualities(world.home), qualities(world.second)) == ([True, False, False], [True, False])
    world.is_good = True
    world.wait(2)
    assert world.proved[0].id not in world.home.snapshots


def test_mistyped_command_does_not_expose_a_backup_that_was_proved_by_hand(start):
    world = start(every="1h", keep=1)
    world.wait(0.5)
    world.run_manual_test(CHECK)
    world.is_good = False
    world.fail_manual_test(world.proved[0].id, "mistyped")
    world.wait(2)
    world.run_manual_test(None)
    world.wait(1)
    assert qualities(world.home)[0]


def test_backup_that_has_failed_since_its_proof_displaces_no_older_one(start):
    world = start(**TESTED_HOURLY | {"keep": 3})
    world.wait(1.5)
    world.is_good = False
    world.fail_manual_test(world.proved[1].id, CHECK)
    world.wait(5)
    assert qualities(world.home) == [True, True, False, False, False]


def test_no_backup_is_taken_while_only_a_bind_mount_is_in_service(start):
    world = start(every="1h", keep=3)
    world.wait(2.5)
    world.is_good = False
    world.running -= {"db", "mail"}
    world.wait(4)
    assert (qualities(world.home), world.alarms()) == ([True] * 3, ["backup-overdue"])


def test_backups_of_a_partly_stopped_service_displace_only_each_other(start):
    world = start(every="1h", keep=2)
    world.wait(2.5)
    world.is_good = False
    world.running -= {"db"}
    world.wait(6)
    assert qualities(world.home) == [True, True, False, False]
    world.running = set(RESOURCES)
    world.wait(2)
    assert [snapshot.ran for snapshot in world.home.snapshots.values()] == [True, True]


def test_backup_outlives_a_test_that_takes_longer_than_its_retention(start):
    world = start(**TESTED_HOURLY | {"keep": 1})
    world.test_duration_s = 5 * HOUR_S
    world.wait(6)
    assert (len(world.proved), world.alarms()) == (1, [])


def test_proved_pair_outlives_the_interval_between_tests(start):
    world = start(**TESTED_HOURLY | {"test_every": "168h"}, copy_to=SECOND, keep_copies=1)
    world.wait(0.5)
    world.is_good = False
    world.wait(12)
    assert (qualities(world.home), qualities(world.second)) == ([True, False, False], [True, False])


def test_owner_keeps_the_proved_backup_and_the_alarm_while_the_standby_is_down(start):
    world = start(**TESTED_HOURLY)
    world.wait(0.5)
    world.is_good = False
    world.wait(2)
    world.stop(world.standby())
    world.wait(0.5)
    assert world.alarms() == ["backup-test-failed"]
    world.wait(24)
    assert qualities(world.home)[0]
    assert len(world.home.snapshots) <= 11, "the proved one, and those of the last eight hours"


def test_proved_backup_that_an_outage_has_skipped_is_copied_later(start):
    world = start(**TESTED_HOURLY, copy_to=SECOND, keep_copies=1)
    world.second.responds = False
    world.wait(0.5)
    world.is_good = False
    world.wait(3)
    world.second.responds = True
    world.wait(3)
    assert sorted(qualities(world.second)) == [False, True]


@pytest.mark.parametrize(("at", "hour"), [("3:00", 3), ("03:00+09:00", 18), ("23:00:00-02:00", 1)])
def test_daily_backups_are_taken_at_the_time_of_day_and_kept_for_the_minimum_age(start, at, hour):
    world = start(every="24h", at=at, keep=1, keep_days=2)
    world.wait(24 * 3 + hour + 1)
    assert [snapshot.taken % (24 * HOUR_S) // 300 for snapshot in world.home.snapshots.values()] == [
        hour * 12
    ] * 2


def disturb(world, rng):
    """Cause one random fault, or end one."""
    region = rng.choice([world.home, world.second, world.second])
    match rng.choice(["data", "data", "stop", "standby", "owner", "region", "speed", "test", "lock"]):
        case "data":
            world.is_good = not world.is_good
        case "stop":
            world.running = set(RESOURCES - rng.choice([set(), set(), {"db"}, {"db", "mail"}]))
        case "standby":
            rng.choice([world.start, world.start, world.stop])(world.standby())
        case "owner":
            world.fail_over()
            if rng.random() < 0.7:
                world.start(world.standby())
        case "region":
            region.responds = not region.responds or rng.random() < 0.3
        case "speed":
            region.duration_s = rng.choice([0, 600, 3 * HOUR_S])
            world.test_duration_s = rng.choice([60, 1_800, 4 * HOUR_S])
        case "test":
            world.run_manual_test(rng.choice([None, "true", CHECK]))
        case "lock" if region.snapshots:
            rng.choice(list(region.snapshots.values())).is_locked = True


@pytest.mark.parametrize("seed", range(12))
def test_proved_backup_is_never_lost_before_a_newer_one_is_proved(start, seed):
    rng = random.Random(seed)
    every_h = rng.choice([1, 2, 3])
    keep = {"keep": rng.randint(1, 3), "keep_copies": rng.randint(1, 2)}
    days = rng.choice([0, 0, 0, 1])
    tests = {"test_every": f"{rng.choice([1, 4, 12])}h", "test_command": CHECK}
    world = start(every=f"{every_h}h", copy_to=SECOND, keep_days=days, **keep, **tests)
    deleted = []

    def check(region, snapshot):
        if not snapshot.is_whole():
            return
        deleted.append(snapshot)
        newer = [item for item in region.complete() if item.taken > snapshot.taken]
        assert world.now() - snapshot.taken >= days * 24 * HOUR_S
        successors = [item for item in newer if item.ran or not snapshot.ran]
        assert len(successors) >= keep["keep" if region is world.home else "keep_copies"]
        proved = {item.id for item in world.proved}
        if {snapshot.id, snapshot.original} & proved:
            assert any({item.id, item.original} & proved for item in successors), "the last proved one"

    world.before_deletion = check
    for _ in range(40):
        world.wait(rng.uniform(0, 1.5 * every_h))
        disturb(world, rng)
        if world.proved and rng.random() < 0.1:
            world.fail_manual_test(world.proved[-1].id, CHECK)

    world.is_good = True
    world.running = set(RESOURCES)
    world.test_duration_s = 60
    for node in NODES:
        world.start(node)
    for region in (world.home, world.second):
        region.responds = True
        region.duration_s = 60
        for snapshot in region.snapshots.values():
            snapshot.is_locked = False
    healed = world.now()
    world.wait(30)
    assert (world.alarms(), bool(deleted)) == ([], True)
    assert world.proved[-1].taken > healed
    for region, number in zip((world.home, world.second), keep.values(), strict=True):
        # The last proved backup and the pair may stay in addition, and a new backup may be pending.
        assert len(region.snapshots) <= max(number, days * 24 // every_h + 1) + 3
