"""Tests the schedules, and runs a short one in containers."""

from itertools import groupby, islice
from pathlib import Path

import pytest

from tests.packaging import build_cache
from tests.soak import schedule
from tests.soak.checkers import Limits
from tests.soak.history import Notice, Promise, Sighting, Write
from tests.soak.hosts import Containers
from tests.soak.operations import OPERATIONS
from tests.soak.runner import Runner, Settings
from tests.support.capabilities import SYSTEMD, needs, program


def test_seed_determines_a_schedule_that_has_every_operation_and_can_be_parsed() -> None:
    steps, again, other = (list(islice(schedule.generate(seed), 60)) for seed in (1, 1, 2))
    assert steps == again != other
    assert {action.name for step in steps for action in step} == set(OPERATIONS)
    assert schedule.parse(schedule.render(steps)) == steps


@pytest.mark.parametrize("text", ["", "rebot", "reboot,", "reboot@db-01", "reboot:-1", "reboot:soon"])
def test_invalid_schedule_is_rejected_with_the_known_names(text: str) -> None:
    with pytest.raises(ValueError, match="the names are inspect, "):
        schedule.parse(text)


@pytest.mark.long
@pytest.mark.timeout(1_800)
@needs(SYSTEMD, program("pg_createcluster"), program("dpkg-deb"), program("openssl"))
def test_interrupted_restart_and_power_cut_violate_nothing(tmp_path: Path) -> None:
    (package,) = build_cache.current().glob("*.deb")
    with Containers(package) as hosts:
        # Only the order of events matters on a busy host. A run that passes never waits for these limits.
        limits = Limits(
            request_s=10, margin_s=300, detection_s=300, takeover_s=300, recovery_s=300, notice_s=300
        )
        runner = Runner(hosts, Settings(output=tmp_path, limits=limits))
        runner.run(schedule.parse("interrupt-restart,cut-power"))
    print((tmp_path / "timeline.txt").read_text())
    assert runner.violations == []
    servers = groupby(write.node for write in runner.history.select(Write) if write.node)
    assert [node for node, _ in servers] == ["db-01", "db-02"]
    assert {sighting.node for sighting in runner.history.select(Sighting)} == {"db-01", "db-02"}
    assert [promise.check for promise in runner.history.select(Promise)] == ["takeover"]
    assert any(notice.is_outage for notice in runner.history.select(Notice))
