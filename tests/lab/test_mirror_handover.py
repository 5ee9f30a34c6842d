"""Tests that a planned reconnection keeps a replica in sync, and that no fault during one loses data."""

import pytest

from recovery_kits.mirror.fine.helper import PROCESS_NAME
from tests.lab.fine_mirror import BLOCKS, fine_mirror
from tests.lab.guest import poll_until
from tests.lab.lab import ADDRESSES
from tests.lab.mirror_lab import DEAD_AFTER_MS
from tests.lab.recorded_mirror import FEW_BLOCKS, recorded_mirror
from tests.lab.writes import TIMEOUT_S

pytestmark = [
    pytest.mark.long,
    pytest.mark.cluster,
    pytest.mark.timeout(1_500),
    pytest.mark.usefixtures("built"),
]

GROWING = {"disk": "/dev/dm-0", "leg_mb": 310, "dead_after_ms": DEAD_AFTER_MS}


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_grow_and_return_to_comm_path_keep_replica_in_sync(mode: str) -> None:
    with fine_mirror(mode=mode, tls=True, **GROWING) as rig:
        preferred, other = ADDRESSES[rig.target]
        rig.write(FEW_BLOCKS)
        rig.lab.cut(rig.target, "eth0")
        poll_until(lambda: rig.leg()["address"] == other, TIMEOUT_S, "the leg uses the other path")
        rig.mirror.wait_leg(rig.source, "in-sync")
        resync, requests = rig.check_rejoin(), rig.mirror.requested_sets(rig.source)
        rig.write(BLOCKS)
        rig.lab.heal()
        poll_until(lambda: f"new connection to {preferred}" in rig.log, TIMEOUT_S, "the leg has returned")
        rig.mirror.enlarge(320)
        rig.mirror.control(rig.source, "grow")
        assert "the mirror grew" in rig.mirror.wait_job(rig.source)["text"]
        assert rig.check_rejoin() == resync
        assert rig.mirror.requested_sets(rig.source) == requests


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_faults_between_two_connections_lose_no_acknowledged_write(mode: str) -> None:
    with fine_mirror(mode=mode, **GROWING) as rig:
        for number, fault in enumerate(("agent", "source", "target", "helper")):
            rig.write(BLOCKS)
            rig.mirror.enlarge(312 + 2 * number)
            rig.arm("replace")
            rig.mirror.control(rig.source, "grow")
            rig.wait_trapped()
            if fault == "agent":
                rig.restart_agent(rig.without_target)
            elif fault == "source":
                rig.cut(rig.source)
                assert not rig.history.lost_blocks(rig.read_leg(rig.target))
                rig.boot_source()
            elif fault == "target":
                rig.cut(rig.target)
            else:
                rig.signal_helpers("KILL", PROCESS_NAME)
            rig.open_trap()
            rig.write(FEW_BLOCKS)
            if fault == "target":
                rig.mirror.start(rig.target)
                rig.mirror.wait_job(rig.source)  # The job may fail, and the next round repeats it.
            elif fault == "helper":
                assert "the mirror grew" in rig.mirror.wait_job(rig.source)["text"]
            print(f"{mode}, hand-over, {fault}: {rig.check_rejoin()}", flush=True)


def test_grow_of_coarse_mirror_attaches_the_replica_again_despite_fast_resync() -> None:
    with recorded_mirror(disk="/dev/dm-0", leg_mb=190, fast_resync=True) as rig:
        rig.write(FEW_BLOCKS)
        requests = len(rig.mirror.requested_sets(rig.source))
        rig.mirror.enlarge(200)
        rig.mirror.control(rig.source, "grow")
        assert "the mirror grew" in rig.mirror.wait_job(rig.source)["text"]
        assert rig.check_rejoin()["kind"] == "union"
        assert [rig.source] in rig.mirror.requested_sets(rig.source)[requests:]
