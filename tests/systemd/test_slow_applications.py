"""Tests which recoveries and planned stops of real applications outlast their default timeouts.

The executor runs in one systemd container, without an agent. The actions of each group run concurrently.
"""

import json
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import pytest

from agent.executor.overtime import MIN_DISK_BYTES
from tests.machines.machine import PROJECT, Machine
from tests.support.capabilities import SYSTEMD, program, require
from tests.systemd import slow_applications as slow
from tests.systemd.systemd_container import SystemdContainer
from tests.systemd.unit_cluster import CLUSTER_TABLES

pytestmark = pytest.mark.long

RECOVERIES = {
    "database": slow.crashed_postgresql("main", 5432),
    "notifying-cache": slow.loading_redis(6001),
    "checked-cache": slow.loading_redis(6002, "Type=exec"),
    "loading": slow.search(8001),
    "unavailable": slow.search(8003, is_broken=True),
    "unavailable-files": slow.nginx(8004, "return 503"),
    "hung": slow.hung_nginx(8005),
    # As with the default timeouts, a request of this check ends before the next sample of the progress.
    "hung-brief-clients": slow.hung_nginx(8006, visitors="127.0.0.1 {} close", check=', timeout = "100ms"'),
}
STOPS = {
    "saving": slow.saving_redis(6001),
    "stuck-with-timeout": slow.stuck_redis(6003, f"TimeoutStopSec={slow.WORK_S}"),
    "quiet": slow.quiet_worker(),
}


class Results(NamedTuple):
    """A container, and the outcome, the duration and the detail of the action on each of its resources."""

    box: SystemdContainer
    actions: dict[str, tuple[str, float, str]]

    def assert_finished_late(self, name: str) -> None:
        outcome, took_s, detail = self.actions[name]
        assert outcome == "ok", detail
        assert took_s > slow.TIMEOUT_S

    def assert_timed_out_on_time(self, name: str) -> None:
        outcome, _, detail = self.actions[name]
        assert (outcome, "still working" in detail) == ("timed-out", False), detail


def run_actions(folder: Path, action: str, applications: Mapping[str, slow.Application]) -> Iterator[Results]:
    require(SYSTEMD, *map(program, slow.PROGRAMS))
    config = CLUSTER_TABLES + "".join(
        application.describe(name) + f'timeouts.max_restore = "{4 * slow.WORK_S}s"\n'
        for name, application in applications.items()
    )
    for name, text in {**slow.FILES, "/etc/cluster.toml": config}.items():
        (path := folder / f"tree{name}").parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
        path.chmod(0o755 if text.startswith("#!") else 0o644)
    (folder / "disk").mkdir()
    box = SystemdContainer(Machine("slow", folder / "logs", disk=folder / "disk"), folder / "tree")
    try:
        box.machine.boot()
        box.boot()
        box.run("sh", "-ec", "\n".join(["cd /", slow.SETUP, *(app.install for app in applications.values())]))
        box.run("systemctl", "daemon-reload")
        box.run("systemctl", "start", *(application.unit for application in applications.values()))
        box.run("sh", "-ec", "\n".join(["cd /", *(app.disturb for app in applications.values())]))
        driver = (sys.executable, "-m", "tests.systemd.slow_driver", action, "/etc/cluster.toml")
        yield Results(box, json.loads(box.run(*driver, env={"PYTHONPATH": str(PROJECT)})))
    finally:
        box.machine.power_off()
        box.close()


@pytest.fixture(scope="class")
def recoveries(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Results]:
    yield from run_actions(tmp_path_factory.mktemp("recoveries"), "recover", RECOVERIES)


@pytest.fixture(scope="class")
def stops(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Results]:
    yield from run_actions(tmp_path_factory.mktemp("stops"), "remove", STOPS)


class TestRecovery:
    def test_crash_recovery_of_database_finishes(self, recoveries: Results) -> None:
        recoveries.assert_finished_late("database")
        assert recoveries.box.run("sh", "-ec", slow.COUNT_ROWS) == str(slow.ROWS)

    @pytest.mark.parametrize(("name", "port"), [("notifying-cache", 6001), ("checked-cache", 6002)])
    def test_redis_that_answers_loading_finishes(self, recoveries: Results, name: str, port: int) -> None:
        recoveries.assert_finished_late(name)
        assert "LOADING" in recoveries.box.path(f"/run/answers-{port}").read_text()
        assert recoveries.box.run("redis-cli", "-p", str(port), "dbsize") == str(slow.KEYS)

    def test_application_that_answers_503_while_it_loads_finishes(self, recoveries: Results) -> None:
        recoveries.assert_finished_late("loading")
        assert '"GET /image HTTP/1.1" 503' in recoveries.box.path("/mnt/disk/access-8001.log").read_text()

    @pytest.mark.parametrize(
        ("name", "port"),
        [("hung", 8005), ("hung-brief-clients", 8006), ("unavailable", 8003), ("unavailable-files", 8004)],
    )
    def test_serving_other_clients_is_no_progress(self, recoveries: Results, name: str, port: int) -> None:
        recoveries.assert_timed_out_on_time(name)
        assert recoveries.box.path(f"/mnt/disk/access-{port}.log").stat().st_size > 4 * MIN_DISK_BYTES


class TestPlannedStop:
    def test_slow_save_to_local_disk_finishes(self, stops: Results) -> None:
        stops.assert_finished_late("saving")
        assert f"{slow.KEYS} keys read" in stops.box.run("redis-check-rdb", "/var/lib/redis/6001/dump.rdb")

    def test_quiet_worker_finishes_its_job(self, stops: Results) -> None:
        stops.assert_finished_late("quiet")
        assert stops.box.path("/run/result").read_text() == "done"

    def test_stuck_unit_gets_its_own_timeout(self, stops: Results) -> None:
        stops.assert_finished_late("stuck-with-timeout")
