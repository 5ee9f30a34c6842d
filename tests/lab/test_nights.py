"""Tests of operational incidents on a real mirror, many during a resync. None may lose an acknowledged
record.

Most tests share one cluster. Each ends with the service running, both replicas in sync and identical, and a
filesystem without errors.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle, takewhile

import pytest

from agent.api.analysis.mirror_warnings import remarks
from tests.lab.disk import some
from tests.lab.mirror_lab import kill_server
from tests.lab.replicated import DISK_MB, OTHER, RESYNC_LIMIT, TAG, WITHIN_S, Replicated
from tests.machines.machine import CommandFailed
from tests.machines.records import Records
from tests.machines.reference import HIERARCHY, KAGE, NODES, RESOURCE, RUNTIME, environment
from tests.machines.settings import Settings

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(1_800)]

MOUNTED, BY_HAND = "/mnt/DIR1", "/run/by-hand"
SLOWLY = 2_000_000  # In bytes per second. A full resync then takes almost a minute.
PAUSE_S = 0.2  # Pause between two records. Without it, the guests have no CPU time for anything else.
FLAPS_FOR_S = 60.0
FLAPS_S = (1, 3, 7, 12)  # A resyncing leg is dropped after 5 s, and an in-sync leg after 10 s.


@pytest.fixture(scope="module")
def settings() -> Settings:
    """Mount the filesystem with `discard`, as is common, and give the quick checks a generous timeout."""
    patient = {f"{RESOURCE}.{tag}.limits": {"quick_check": "2min"} for tag in ("fs-dir1", "cyde_5_0")}
    return {f"{RESOURCE}.fs-dir1.options": "discard", **patient}


@contextmanager
def night(cluster: Replicated) -> Iterator[tuple[str, str, Records]]:
    """Yield the owner, the standby and a running record writer for one incident.

    Afterwards, assert that no acknowledged record is missing and, on ext4, that both replicas are identical
    and clean.
    """
    owner = begin_whole(cluster)
    records = cluster.start_records(PAUSE_S)
    yield owner, OTHER[owner], records
    records.wait_more(20, WITHIN_S)
    owner = begin_whole(cluster)
    records.stop()
    print(f"{len(records.acknowledged())} records, longest wait {records.longest_wait_s():.1f} s")
    assert cluster.missing(records, owner) == []
    if cluster.filesystem == "ext4":
        compare(cluster, owner)


def begin_whole(cluster: Replicated) -> str:
    """Bring the cluster back to a healthy state and return its owner, so that one failed test does not fail
    the next.
    """
    cluster.network.heal()
    if off := [node for node in NODES if not cluster.machines[node].on]:
        cluster.start(*off)
    cluster.wait_until(lambda: any(map(cluster.in_service, NODES)), WITHIN_S, "it is in service")
    owner = next(filter(cluster.in_service, NODES))
    ask(cluster, owner, "throttle", bytes_per_s=RESYNC_LIMIT)
    cluster.wait_whole(owner)
    return owner


def compare(cluster: Replicated, owner: str) -> None:
    """Assert that both disk images are identical and clean. A frozen ext4 is as consistent as an unmounted
    one.
    """
    cluster.machines[owner].run("fsfreeze", "--freeze", MOUNTED)
    try:
        assert cluster.differing_chunks() == []
        assert cluster.filesystem_errors() == ""
    finally:
        cluster.machines[owner].run("fsfreeze", "--unfreeze", MOUNTED)


def ask(cluster: Replicated, node: str, verb: str, /, **body: object) -> str:
    """Repeat a mirror command until the agent accepts it, and return the reply.

    An agent on a busy host may reject the command while it is still probing its resources.
    """
    answers = list[str]()

    def accepted() -> bool:
        answer = cluster.api(node).ask_mirror(TAG, verb, body)
        answers.append(answer.text)
        return answer.accepted

    cluster.wait_until(accepted, WITHIN_S, f"{verb} is accepted")
    return answers[-1]


def copy_everything(cluster: Replicated, owner: str, to: str, percent: float) -> None:
    """Start a throttled full resync and wait until it reaches `percent`.

    The progress is read from /proc/mdstat, because sysfs updates it only in steps of one sixteenth.
    """
    ask(cluster, owner, "throttle", bytes_per_s=SLOWLY)
    ask(cluster, owner, "full-resync", node=to)

    def far_enough() -> bool:
        copied = re.search(r"recovery = *([\d.]+)%", cluster.machines[owner].read("/proc/mdstat"))
        return copied is not None and float(copied[1]) >= percent

    cluster.wait_until(far_enough, WITHIN_S, f"{percent} % are copied")


def stop_copying_at(cluster: Replicated, owner: str, percent: int) -> None:
    """Make md halt a resync at `percent` until the array is reassembled. Polling could miss that point."""
    cluster.machines[owner].shell(
        f"""
        cd "/sys/block/$(basename "$(readlink -f /dev/md/dir1)")"
        echo $(($(cat size) * {percent} / 100)) >md/sync_max
        """
    )


def holds(cluster: Replicated, seen_by: str, node: str) -> str:
    """Return the state of a node's mirror disk (such as "partial"), as the node `seen_by` reports it."""
    return cluster.mirror(seen_by).nodes[node].holds


def test_xfs_survives_power_cut_during_resync_and_full_filesystem(built: None, settings: Settings) -> None:
    """This test runs first, before the shared cluster exists, because four emulated guests are too slow."""
    with Replicated(settings, "xfs") as cluster:
        cluster.begin()
        lose_power_in_a_copy(cluster, 50)
        fill_and_discard(cluster)
        cluster.end(cluster.any_owner())
        assert cluster.differing_chunks() == []
        cluster.boot()  # Boots without starting the agents.
        for node in NODES:
            cluster.machines[node].shell(
                """
                mdadm --assemble --run --readonly --config=none /dev/md/copy /dev/vda
                xfs_repair -n /dev/md/copy
                """
            )


@pytest.mark.parametrize("percent", [5, 50, 95])
def test_partial_replica_cannot_be_forced_after_source_power_cut(cluster: Replicated, percent: int) -> None:
    lose_power_in_a_copy(cluster, percent)


def lose_power_in_a_copy(cluster: Replicated, percent: int) -> None:
    """Cut the source's power at `percent` of a full resync, and assert that the partial replica cannot be
    forced.
    """
    with night(cluster) as (owner, other, _records):
        stop_copying_at(cluster, owner, percent)
        copy_everything(cluster, owner, other, percent - 1)
        cluster.power_cut(owner, some(seed=percent))
        cluster.wait_until(lambda: holds(cluster, other, other) == "partial", WITHIN_S, "it knows its copy")
        said = f"the copy of {other} is incomplete and can't be used: start {owner}"
        cluster.wait_until(
            lambda: said in "\n".join(remarks(cluster.mirror(other))), WITHIN_S, "it says what to do"
        )
        sacrifice = {"node": other, "lose_writes_of": [owner]}
        assert not cluster.api(other).ask_mirror(TAG, "force", sacrifice).accepted
        cluster.start(owner)
        cluster.wait_in_service(owner, WITHIN_S)


def test_standby_that_returns_first_after_total_outage_has_every_record(
    cluster: Replicated,
) -> None:
    with night(cluster) as (owner, other, _records):
        cluster.power_cut(owner, some(seed=5))
        cluster.power_cut(other, some(seed=6))
        cluster.start(other)
        cluster.wait_in_service(other, WITHIN_S)
        cluster.start(owner)


def test_stale_former_source_starts_nothing_until_newer_replica_returns(cluster: Replicated) -> None:
    with night(cluster) as (old, new, records):
        cluster.power_cut(old, some(seed=7))
        cluster.wait_in_service(new, WITHIN_S)
        cluster.wait_until(lambda: cluster.hierarchy(new).in_sync == [new], WITHIN_S, "it goes on alone")
        records.wait_more(20, WITHIN_S)
        cluster.power_cut(new, some(seed=8))
        cluster.start(old)
        # Until the node has requested votes, it still believes that both replicas are in sync.
        dated = lambda: cluster.mirror(old).nodes[old].as_of_time is not None  # noqa: E731
        cluster.wait_until(dated, WITHIN_S, "it knows until when its copy got every write")
        said = f"the copy of {old} lacks writes that {new} may have: start {new}"
        cluster.wait_until(lambda: said in "\n".join(remarks(cluster.mirror(old))), WITHIN_S, "it says so")
        assert not cluster.in_service(old)
        cluster.start(new)
        cluster.wait_in_service(new, WITHIN_S)


def test_resync_completes_without_data_loss_despite_flapping_network(cluster: Replicated) -> None:
    with night(cluster) as (owner, other, records):
        copy_everything(cluster, owner, other, 5)
        until = time.monotonic() + FLAPS_FOR_S
        for flap_s in takewhile(lambda _: time.monotonic() < until, cycle(FLAPS_S)):
            cluster.network.part(*NODES)
            time.sleep(flap_s)
            cluster.network.heal()
            time.sleep(4)
        records.wait_more(20, WITHIN_S)


def test_switchover_during_resync_is_rejected_and_resync_continues(cluster: Replicated) -> None:
    with night(cluster) as (owner, other, _records):
        copy_everything(cluster, owner, other, 5)
        asked = cluster.api(owner).bring_in_service(HIERARCHY, other)
        assert not asked.accepted
        assert "its copy lacks writes" in asked.text


@pytest.mark.parametrize("size", ["empty", "larger", "smaller"])
def test_replacement_disk_is_resynced_or_reported_as_too_small(cluster: Replicated, size: str) -> None:
    with night(cluster) as (owner, other, records):
        disk = cluster.machines[other].data
        whole = DISK_MB[cluster.filesystem] << 20
        cluster.power_cut(other)
        cluster.wait_until(lambda: cluster.hierarchy(owner).in_sync == [owner], WITHIN_S, "it goes on alone")
        disk.replace({"empty": whole, "larger": whole * 2, "smaller": whole // 2}[size])
        cluster.start(other)
        if size == "smaller":
            cluster.wait_until(
                lambda: "too small" in "\n".join(remarks(cluster.mirror(owner))), WITHIN_S, "it is told"
            )
            records.wait_more(20, WITHIN_S)
            cluster.power_cut(other)
            disk.replace(whole)
            cluster.start(other)


def test_manual_mount_of_standby_replica_is_blocked_or_undone_by_recover(
    cluster: Replicated,
) -> None:
    by_hand = f"""
    mdadm --assemble --run --config=none /dev/md/hand /dev/vda
    mkdir -p {BY_HAND}
    mount /dev/md/hand {BY_HAND}
    date >{BY_HAND}/by-hand
    sync -f {BY_HAND}
    """
    with night(cluster) as (owner, other, records):
        guest = cluster.machines[other]
        with pytest.raises(CommandFailed, match="busy"):
            guest.shell(by_hand)
        cluster.agents[other].stop()
        with pytest.raises(CommandFailed, match="busy"):
            guest.shell(by_hand)
        kill_server(guest)  # A persistent operator would do this.
        guest.shell(by_hand)
        cluster.agents[other].start()
        told = f"in use: mounted on {BY_HAND}; stop that, then: kage recover {TAG}"
        cluster.wait_until(
            lambda: told in "\n".join(remarks(cluster.mirror(other))), WITHIN_S, "it is told what is wrong"
        )
        assert cluster.hierarchy(owner).in_sync == [owner]
        records.wait_more(20, WITHIN_S)
        guest.shell(f"umount {BY_HAND}")
        cluster.kage(other, "recover", TAG)
        cluster.wait_whole(owner)
        assert "by-hand" not in cluster.machines[owner].shell(f"ls {MOUNTED}")


def test_switchover_of_frozen_filesystem_loses_no_record(cluster: Replicated) -> None:
    """The application blocks in a write and cannot be killed, so the owner self-fences and the standby takes
    over.
    """
    with night(cluster) as (owner, other, _records):
        cluster.machines[owner].shell(f"fsfreeze --freeze {MOUNTED}")
        cluster.switch_over(other)
        cluster.wait_whole(other)
        # Clear the failure that caused the reset, which makes the node ineligible.
        cluster.kage(owner, "recover", "cyde_5_0")


def test_full_filesystem_switches_over_and_replicas_match_after_discard(
    cluster: Replicated,
) -> None:
    fill_and_discard(cluster)


def fill_and_discard(cluster: Replicated) -> None:
    """Fill the filesystem, switch over, free the space, and verify the replicas while the service runs."""
    with night(cluster) as (owner, other, records):
        guest, filler = cluster.machines[owner], f"{MOUNTED}/filler"
        timeout_s = WITHIN_S * DISK_MB[cluster.filesystem] / DISK_MB["ext4"]
        guest.shell(
            f"! dd if=/dev/urandom of={filler} bs=64k; ! dd if=/dev/zero of={filler}2; sync -f {MOUNTED}",
            within_s=timeout_s,
        )
        cluster.switch_over(other)
        guest = cluster.machines[other]
        guest.shell(f"rm {filler}*; sync -f {MOUNTED}")
        with pytest.raises(CommandFailed, match="not supported"):
            guest.run("fstrim", MOUNTED)
        records.wait_more(20, WITHIN_S)
        cluster.wait_whole(other)
        ask(cluster, other, "verify")

        def compared() -> bool:
            details = cluster.mirror(other).nodes[other].details
            assert details is not None
            assert details.job is not None
            # An overloaded guest was dropped from the in-sync set.
            if "ask again when all are complete" in details.job.text:
                cluster.wait_whole(other)
                ask(cluster, other, "verify")
                return False
            assert details.job.state != "failed", details.job
            return details.job.state == "done"

        cluster.wait_until(compared, timeout_s, "the copies are compared")


def test_commands_suggested_by_status_recreate_mirror_on_blank_disks(cluster: Replicated) -> None:
    """Both disks are blank, as instance store volumes are after the instances were stopped."""
    for node in NODES:
        if cluster.machines[node].on:
            cluster.power_off(node)
        cluster.machines[node].data.replace(DISK_MB[cluster.filesystem] << 20)
    cluster.start()
    seen_by = NODES[0]
    named = re.compile(r"start again without data: (kage .* (\S+))$", re.MULTILINE)

    def found() -> re.Match[str] | None:
        return named.search("\n".join(remarks(cluster.mirror(seen_by))))

    cluster.wait_until(found, WITHIN_S, "commands are named")
    told = found()
    assert told is not None
    for command in f"{told[1]} --mkfs ext4".split(" && "):
        print(command)
        argv = (KAGE, "--socket", f"{RUNTIME}/agent.sock", *command.split()[1:])
        cluster.machines[seen_by].run(*argv, env=environment(seen_by), within_s=WITHIN_S)
    cluster.wait_in_service(told[2], WITHIN_S)
    cluster.wait_whole(told[2])
    compare(cluster, told[2])
