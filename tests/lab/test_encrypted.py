"""A mirror over TLS between real kernels: relays carry what the kernel's network block devices say."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.guest import look_until
from tests.lab.lab import QUICK, VmLab
from tests.lab.mirror_lab import MirrorLab, differences, shut_down
from tests.lab.writes import LIMIT_S, MOUNT

pytestmark = [pytest.mark.exhaustive, pytest.mark.cluster]

SOURCE, TARGET = "db-01", "db-02"
NODES = (SOURCE, TARGET)
DISK_MB = 16  # an emulated machine encrypts slowly


@pytest.fixture(scope="module")
def mirror(built: None) -> Iterator[MirrorLab]:
    """In service on db-01, whole on both, mounted."""
    with VmLab(NODES, disk_mb=DISK_MB, kind=QUICK) as lab:
        lab.start()
        mirror = MirrorLab(lab, tls=None)  # as where the file doesn't say
        mirror.dead_after_ms = 20_000  # to load what speaks TLS takes seconds here
        mirror.begin()
        yield mirror


def relays(mirror: MirrorLab) -> list[str]:
    """The pids of the source's, in the order in which they were started."""
    return mirror.lab.guests[SOURCE].shell("pgrep -P 1 -f '[/]relay /run' || true").split()


def test_a_new_target_gets_everything_and_counts_only_then(mirror: MirrorLab) -> None:
    look_until(lambda: mirror.asked(SOURCE)[-1] == list(NODES), LIMIT_S, "the voters are asked")
    assert mirror.asked(SOURCE)[0] == [SOURCE]
    assert mirror.leg(SOURCE)["last_resync"]["kind"] == "full"
    assert mirror.ask(SOURCE, "details")["encrypted"]
    assert mirror.ask(TARGET, "details")["encrypted"]


def test_a_killed_relay_costs_a_pause_and_no_copy(mirror: MirrorLab) -> None:
    asked, before = len(mirror.asked(SOURCE)), mirror.leg(SOURCE)["last_resync"]
    with mirror.writing(SOURCE) as writes:
        look_until(lambda: len(relays(mirror)) == 2, LIMIT_S, "one carries the writes, one is ready")
        carrying, ready = relays(mirror)
        mirror.lab.guests[SOURCE].shell(f"kill -9 {carrying}")
        look_until(lambda: relays(mirror)[:1] == [ready], LIMIT_S, "the other one is left")
        writes.go_on()
        print(f"the longest wait for an answer was {writes.longest_s():.1f} s")
    assert mirror.wait_leg(SOURCE, "in-sync")["last_resync"] == before
    assert len(mirror.asked(SOURCE)) == asked


def test_a_mirror_of_the_first_release_is_encrypted_while_it_is_written_to(mirror: MirrorLab) -> None:
    """The link is made anew. If that takes longer than `dead_after`, what was written meanwhile is copied."""
    mirror.make_clear(SOURCE)
    look_until(lambda: len(relays(mirror)) == 1, LIMIT_S, "writes go in the clear, one relay is ready")
    with mirror.writing(SOURCE) as writes:
        for node in (TARGET, SOURCE):
            assert not mirror.ask(node, "details")["encrypted"]
        for node in (TARGET, SOURCE):
            mirror.control(node, "encrypt")
        look_until(lambda: len(relays(mirror)) == 2, LIMIT_S, "one carries the writes, one is ready")
        writes.go_on()
        print(f"the longest wait for an answer was {writes.longest_s():.1f} s")
    resync = mirror.wait_leg(SOURCE, "in-sync")["last_resync"]
    assert resync is None or resync["kind"] == "union", "never all of it"
    mirror.lab.guests[SOURCE].run("umount", MOUNT)
    mirror.ask(SOURCE, "remove")
    shut_down(mirror.lab)
    assert differences(mirror.lab) == 0
