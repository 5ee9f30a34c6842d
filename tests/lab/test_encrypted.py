"""Tests of an encrypted mirror between real kernels, where relay processes carry the NBD traffic over TLS."""

from collections.abc import Iterator

import pytest

from tests.lab.guest import poll_until
from tests.lab.lab import DEFAULT_GUEST, VmLab
from tests.lab.mirror_lab import MirrorLab, count_differing_blocks, shut_down
from tests.lab.writes import MOUNT, TIMEOUT_S

pytestmark = [pytest.mark.exhaustive, pytest.mark.cluster]

SOURCE, TARGET = "db-01", "db-02"
NODES = (SOURCE, TARGET)
DISK_MB = 16  # Small, because encryption is slow in an emulated guest.


@pytest.fixture(scope="module")
def mirror(built: None) -> Iterator[MirrorLab]:
    """Provide an encrypted mirror that is in service and mounted on db-01, with both replicas in sync."""
    with VmLab(NODES, disk_mb=DISK_MB, kind=DEFAULT_GUEST) as lab:
        lab.start()
        mirror = MirrorLab(lab, tls=None)  # The default, as when cluster.toml does not set `tls`.
        mirror.dead_after_ms = 20_000  # Importing the TLS modules takes seconds in a guest.
        mirror.set_up()
        yield mirror


def relays(mirror: MirrorLab) -> list[str]:
    """Return the pids of the source's relay processes, oldest first."""
    return mirror.lab.guests[SOURCE].shell("pgrep -P 1 -f '[/]relay /run' || true").split()


def test_new_encrypted_target_joins_in_sync_set_after_full_resync(mirror: MirrorLab) -> None:
    poll_until(lambda: mirror.requested_sets(SOURCE)[-1] == list(NODES), TIMEOUT_S, "the voters are asked")
    assert mirror.requested_sets(SOURCE)[0] == [SOURCE]
    assert mirror.leg(SOURCE)["last_resync"]["kind"] == "union"
    assert mirror.call(SOURCE, "details")["encrypted"]
    assert mirror.call(TARGET, "details")["encrypted"]


def test_killed_relay_is_replaced_without_resync(mirror: MirrorLab) -> None:
    asked, before = len(mirror.requested_sets(SOURCE)), mirror.leg(SOURCE)["last_resync"]
    with mirror.writing(SOURCE) as writes:
        poll_until(lambda: len(relays(mirror)) == 2, TIMEOUT_S, "one carries the writes, one is ready")
        carrying, ready = relays(mirror)
        mirror.lab.guests[SOURCE].shell(f"kill -9 {carrying}")
        poll_until(lambda: relays(mirror)[:1] == [ready], TIMEOUT_S, "the other one is left")
        writes.wait_for_progress()
        print(f"the longest wait for an answer was {writes.longest_s():.1f} s")
    assert mirror.wait_leg(SOURCE, "in-sync")["last_resync"] == before
    assert len(mirror.requested_sets(SOURCE)) == asked


def test_unencrypted_mirror_switches_to_tls_under_load_without_full_resync(mirror: MirrorLab) -> None:
    """Enabling TLS reconnects the link. If that exceeds `dead_after`, the missed writes are resynced."""
    mirror.disable_tls(SOURCE)
    poll_until(lambda: len(relays(mirror)) == 1, TIMEOUT_S, "writes go in the clear, one relay is ready")
    with mirror.writing(SOURCE) as writes:
        for node in (TARGET, SOURCE):
            assert not mirror.call(node, "details")["encrypted"]
        for node in (TARGET, SOURCE):
            mirror.control(node, "encrypt")
        poll_until(lambda: len(relays(mirror)) == 2, TIMEOUT_S, "one carries the writes, one is ready")
        writes.wait_for_progress()
        print(f"the longest wait for an answer was {writes.longest_s():.1f} s")
    resync = mirror.wait_leg(SOURCE, "in-sync")["last_resync"]
    assert resync is None or resync["kind"] == "union", "never all of it"
    mirror.lab.guests[SOURCE].run("umount", MOUNT)
    mirror.call(SOURCE, "remove")
    shut_down(mirror.lab)
    assert count_differing_blocks(mirror.lab) == 0
