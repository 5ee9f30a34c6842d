"""Fixtures for real database servers. Each server has its own data directory and is stopped after the
test.
"""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from agent.process.runner import Runner
from recovery_kits.linux.users import as_user
from tests.kits.databases.servers import Database, Mariadb, Mysql, Mysql80, Mysql84, Postgresql
from tests.support.capabilities import installed, program, require

# The data is kept on tmpfs if possible, because fsync can take seconds on the test host's disk.
TMPFS_DIR = next((path for path in ("/dev/shm",) if os.access(path, os.W_OK)), None)
DatabaseFactory = Callable[[type[Database]], Database]
# Debian has no MySQL package, so these tests need `make mysql`. `make test-mysql` runs them.
MYSQL = [pytest.param(kind, marks=pytest.mark.long) for kind in (Mysql80, Mysql84)]
SERVERS = {Postgresql: [installed(Postgresql.programs)], Mariadb: [program("mariadbd"), program("mariadb")]}


@pytest.fixture(scope="session")
def template() -> Iterator[Callable[[type[Database]], Path]]:
    """Yield a factory for data directories to copy. Each kind is initialized once, because that takes
    seconds.
    """
    folders = dict[type[Database], Path]()

    def make(kind: type[Database]) -> Path:
        if kind not in folders:
            folders[kind] = folder = Path(tempfile.mkdtemp(prefix="kage-database-", dir=TMPFS_DIR))
            if os.geteuid() == 0:
                shutil.chown(folder, kind.user)
            if issubclass(kind, Mysql):
                kind.prepare(folder)
            install = [*as_user(kind.user), *kind.install(folder / "data")]
            subprocess.run(install, check=True, stdout=subprocess.DEVNULL, timeout=120, cwd="/")
        return folders[kind] / "data"

    yield make
    for folder in folders.values():
        shutil.rmtree(folder)


@pytest.fixture
def make_database(
    template: Callable[[type[Database]], Path], real_run: Runner, monkeypatch: pytest.MonkeyPatch
) -> Iterator[DatabaseFactory]:
    """Yield a factory for database servers that are not yet running."""
    databases = list[Database]()

    def make(kind: type[Database]) -> Database:
        require(*SERVERS.get(kind, ()))
        monkeypatch.setattr(kind.kit_type, "logs", Path("/nonexistent"))
        folder = Path(tempfile.mkdtemp(prefix="kage-database-", dir=TMPFS_DIR))
        folder.chmod(0o755)
        shutil.chown(folder, kind.user)  # The server's user creates the directory of its socket there.
        monkeypatch.setattr("recovery_kits.databases.kit.UNITS", folder / "units")
        subprocess.run(["cp", "-a", template(kind), folder / "data"], check=True, timeout=60)
        databases.append(kind(folder, real_run))
        return databases[-1]

    yield make
    for database in databases:
        database.remove()  # A killed PostgreSQL would leak its shared memory.
        shutil.rmtree(database.folder)


@pytest.fixture
def postgresql(make_database: DatabaseFactory) -> Postgresql:
    database = make_database(Postgresql)
    assert isinstance(database, Postgresql)
    return database


@pytest.fixture
def mariadb(make_database: DatabaseFactory) -> Database:
    return make_database(Mariadb)


@pytest.fixture(params=MYSQL)
def mysql(request: pytest.FixtureRequest, make_database: DatabaseFactory) -> Database:
    return make_database(request.param)


@pytest.fixture(params=[Mariadb, *MYSQL])
def mariadb_or_mysql(request: pytest.FixtureRequest, make_database: DatabaseFactory) -> Database:
    return make_database(request.param)


@pytest.fixture(params=[Postgresql, Mariadb, *MYSQL])
def database(request: pytest.FixtureRequest, make_database: DatabaseFactory) -> Database:
    """Return a server of each kind in turn."""
    return make_database(request.param)
