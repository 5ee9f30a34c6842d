"""Servers, each with data of its own; all are ended after the test."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from agent.process.runner import Runner
from recovery_kits.databases.server import as_user
from tests.kits.databases.servers import Database, Mariadb, Postgresql

MEMORY = next((each for each in ("/dev/shm",) if os.access(each, os.W_OK)), None)  # else fsync takes seconds
Make = Callable[[type[Database]], Database]


@pytest.fixture(scope="session")
def template() -> Iterator[Callable[[type[Database]], Path]]:
    """New data of that kind, to be copied: to make it takes seconds."""
    made = dict[type[Database], Path]()

    def make(kind: type[Database]) -> Path:
        if kind not in made:
            made[kind] = folder = Path(tempfile.mkdtemp(prefix="kage-database-", dir=MEMORY))
            if os.geteuid() == 0:
                shutil.chown(folder, kind.user)
            install = [*as_user(kind.user), *kind.install(folder / "data")]
            subprocess.run(install, check=True, stdout=subprocess.DEVNULL, timeout=120, cwd="/")
        return made[kind] / "data"

    yield make
    for folder in made.values():
        shutil.rmtree(folder)


@pytest.fixture
def make_database(
    template: Callable[[type[Database]], Path], real_run: Runner, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Make]:
    """Makes one that isn't running."""
    made = list[Database]()

    def make(kind: type[Database]) -> Database:
        monkeypatch.setattr(kind.kit_type, "logs", Path("/nonexistent"))
        folder = Path(tempfile.mkdtemp(prefix="kage-database-", dir=MEMORY))
        folder.chmod(0o755)
        monkeypatch.setattr("recovery_kits.databases.kit.UNITS", folder / "units")
        subprocess.run(["cp", "-a", template(kind), folder / "data"], check=True, timeout=60)
        made.append(kind(folder, real_run))
        return made[-1]

    yield make
    for each in made:
        each.remove()  # a PostgreSQL that is killed leaves its shared memory behind
        shutil.rmtree(each.folder)


@pytest.fixture
def postgresql(make_database: Make) -> Postgresql:
    database = make_database(Postgresql)
    assert isinstance(database, Postgresql)
    return database


@pytest.fixture
def mariadb(make_database: Make) -> Database:
    return make_database(Mariadb)


@pytest.fixture(params=[Postgresql, Mariadb])
def database(request: pytest.FixtureRequest, make_database: Make) -> Database:
    """One of each kind."""
    return make_database(request.param)
