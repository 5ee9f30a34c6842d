"""Tests that `kage protect` leaves a database alone if the cluster runs it or a move would change it."""

import os
from argparse import Namespace
from pathlib import Path

import pytest

from agent.guided.hosts import system
from agent.guided.steps import StepError
from agent.protect.cluster import Cluster
from agent.protect.data import database
from agent.protect.inspection import engines

UNIT, ENGINE = "postgresql@15-main.service", engines.ENGINES["postgresql"]
AS_UNIT = f'{{ kit = "systemd", unit = "{UNIT}" }}'
AS_WRAPPER = '{ kit = "systemd", unit = "postgresql.service" }'
AS_DATABASE = '{ kit = "postgresql", data = "/proc/self/cwd" }'


class FakeCluster(Cluster):
    """The node db-01 of a cluster whose hierarchy `db` has one resource and runs on `owner`."""

    def __init__(self, folder: Path, resource: str) -> None:
        self.options = Namespace(service=UNIT, more_services=[], hierarchy=None, state_dir=folder)
        self.me = "db-01"
        self.text = f'[hierarchy.db]\nnodes = ["db-01", "db-02"]\nresource.server = {resource}\n'


@pytest.fixture(autouse=True)
def running_unit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this process the running server of `UNIT`, whose data directory is the working directory."""
    output = f"Id={UNIT}\nActiveState=active\nMainPID={os.getpid()}\nPartOf=postgresql.service\n"
    server = engines.Server(kit=ENGINE.kit, unit=UNIT, data=".", config=None, port=1, listens_everywhere=True)
    monkeypatch.setattr(system, "run", lambda *_: output)
    monkeypatch.setattr(engines, "find_server", lambda *_: server)


@pytest.mark.parametrize("resource", [AS_UNIT, AS_WRAPPER, AS_DATABASE])
def test_server_that_the_cluster_runs_is_not_moved(tmp_path: Path, resource: str) -> None:
    cluster = FakeCluster(tmp_path, resource)
    with pytest.raises(StepError, match="the hierarchy db already manages"):
        database.find_new_server(cluster, ENGINE, UNIT, "new")


@pytest.mark.parametrize(
    ("arguments", "unknown"),
    [
        ("-D /data -c config_file=/conf/postgresql.conf -c external_pid_file=/run/main.pid", []),
        ("-D/data -p 5433 --port=5433 --config-file=/conf/postgresql.conf", []),
        ("-c hba_file=/conf/pg_hba.conf -c ident_file=/other", ["-c ident_file=/other"]),
        ("-D /data -c archive_mode=on", ["-c archive_mode=on"]),
        ("--max-connections=500 -i", ["--max-connections=500", "-i"]),
        ("-c config_file=/other.conf", ["-c config_file=/other.conf"]),
    ],
)
def test_postgresql_settings_on_the_command_line_are_found(arguments: str, unknown: list[str]) -> None:
    config, data = Path("/conf/postgresql.conf"), Path("/data")
    assert engines.unknown_postgresql_options(arguments.split(), config, data) == unknown
