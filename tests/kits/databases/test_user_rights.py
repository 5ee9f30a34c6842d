"""Tests that a database's user gains nothing from the kit, and that the usual layouts still work."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from agent.config.load import parse
from agent.core.ids import NodeId, Tag
from agent.executor.factory import KitFactory
from agent.executor.starts.takeover import TakeoverVerifier
from agent.system.systemd import tmpfiles
from recovery_kits.contract import Check, KitError
from recovery_kits.databases.server import is_stock_directory
from recovery_kits.databases.unit import ServerUnit
from recovery_kits.registry import kits
from recovery_kits.testing import tools
from tests.kits.databases.conftest import DatabaseFactory
from tests.kits.databases.servers import Database, Mariadb, Postgresql
from tests.kits.databases.test_takeover import kit_of, needs_of
from tests.support.capabilities import MOUNTS, ROOT, installed, needs
from tests.support.output import raises_with_output
from tests.support.small_cluster import cluster_toml
from tests.support.unprivileged import SECRET, USER, Scene, give, plant_link, scene

__all__ = ["scene"]
pytestmark = needs(ROOT)
DB = Tag("db")


def move_socket(database: Database, directory: Path | str) -> None:
    is_postgresql = isinstance(database, Postgresql)
    database.configure(
        f"unix_socket_directories = '{directory}'" if is_postgresql else f"socket = {directory}/db.sock"
    )


def test_directory_that_the_user_cannot_create_fails_the_start(database: Database, scene: Scene) -> None:
    move_socket(database, scene.closed / "new")
    with pytest.raises(KitError, match=f"`d {scene.closed}/new 0755 {database.user} "):
        database.restore()
    assert scene.is_untouched()


@needs(MOUNTS)
@pytest.mark.parametrize(
    ("kind", "settings", "created"),
    [
        (Postgresql, "unix_socket_directories = '/var/run/postgresql'", "postgresql"),  # Debian
        (Postgresql, "unix_socket_directories = '/run/postgresql/a, {folder}'", "postgresql"),
        (
            Mariadb,
            "socket = /run/mysqld/mysqld.sock\npid-file = /var/run/mysqld/mysqld.pid",
            "mysqld",
        ),  # Debian
        (
            Mariadb,
            "socket = {folder}/data/mysql.sock\npid-file = /run/mariadb/mariadb.pid",
            "mariadb",
        ),  # RHEL
    ],
)
def test_directory_of_the_distribution_is_created_in_an_empty_run(
    make_database: DatabaseFactory, kind: type[Database], settings: str, created: str
) -> None:
    folder = make_database(kind).folder
    driver = [sys.executable, "-m", "tests.kits.databases.empty_run", kind.__name__, str(folder)]
    command = ["unshare", "--mount", "--propagation", "private", *driver, settings.format(folder=folder)]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[3], capture_output=True, text=True, timeout=120, check=False
    )
    assert done.stdout == f"/run/{created}:{kind.user}", done.stderr


@pytest.mark.parametrize("is_roots", [True, False])
def test_linked_data_directory_is_served(database: Database, *, is_roots: bool) -> None:
    real = database.data.rename(database.folder / "real")
    plant_link(database.data, real, "root" if is_roots else database.user)
    database.restore()
    assert database.check() == Check.ok()
    assert needs_of(database).identity == asyncio.run(kit_of(database).standby_identity())


def test_link_of_user_does_not_make_root_the_servers_user(mariadb: Database, scene: Scene) -> None:
    (scene.closed / "mysql").mkdir()
    mariadb.data.rename(mariadb.folder / "real")
    plant_link(mariadb.data, scene.closed, mariadb.user)
    with pytest.raises(KitError, match="link in this path is not root's"):
        mariadb.restore()


def test_log_is_quoted_unless_it_leads_to_a_file_of_root(postgresql: Postgresql, scene: Scene) -> None:
    postgresql.configure("shared_preload_libraries = missing")
    kit = postgresql.kit()
    with raises_with_output(KitError, 'could not access file "missing"'):
        asyncio.run(kit.restore())
    assert kit.traces().user == postgresql.user
    scene.secret.write_text(f"FATAL: {SECRET}\n")
    kit.server.log.unlink()
    plant_link(kit.server.log, scene.secret, postgresql.user)
    assert SECRET not in repr(asyncio.run(kit.server.explain_exit()))
    assert SECRET not in asyncio.run(postgresql.kit().server.log_tail())


def test_version_file_is_not_quoted(postgresql: Postgresql, scene: Scene) -> None:
    (version := postgresql.data / "PG_VERSION").unlink()
    plant_link(version, scene.secret, postgresql.user)
    with pytest.raises(KitError, match="Permission denied"):
        postgresql.restore()


def test_table_pointer_is_read_as_the_user(mariadb: Database, scene: Scene) -> None:
    plant_link(mariadb.data / "table.isl", scene.secret, mariadb.user)
    with pytest.raises(PermissionError):
        asyncio.run(kit_of(mariadb).data_paths())


def test_closed_directories_are_not_searched_for_links(mariadb: Database, scene: Scene) -> None:
    (inside := mariadb.data / "of-root").mkdir()
    for directory in (scene.closed, inside):
        directory.chmod(0o700)
        (directory / SECRET).symlink_to("/")
    link = plant_link(mariadb.data / "link", scene.closed, mariadb.user)
    names = {data.path.name for data in asyncio.run(kit_of(mariadb).data_paths())}
    assert names & {link.name, SECRET} == {link.name}


def test_included_file_of_root_is_neither_parsed_nor_compared(mariadb: Database, scene: Scene) -> None:
    mariadb.restore()
    scene.secret.write_text(f"!include /{SECRET}\n")
    hidden = scene.secret.rename(scene.closed / "secret.cnf")
    (public := scene.top / "public.cnf").write_text("[client]\n")
    mariadb.configure(f"!include {public}\n!includedir {scene.closed}")
    compared = {item.name for item in needs_of(mariadb).same}
    assert str(public) in compared
    assert compared.isdisjoint({str(hidden), f"{scene.closed}/*.cnf", f"/{SECRET}"})


@pytest.fixture
def declarations(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the host's only file in tmpfiles.d, which does not exist yet."""
    monkeypatch.setattr(tmpfiles, "CONFIG_DIRECTORIES", (tmp_path,))
    return tmp_path / "db.conf"


def report(database: Database) -> list[str]:
    """Return the remedies of `kage ready` for needed directories."""
    keys = f'kit = "{database.kit_type.kind}"\ndata = "{database.data}"\n'
    config = parse(cluster_toml(keys, tag=DB, key=database.folder / "key"), Path("cluster.toml"), kits())
    factory = KitFactory(NodeId("db-01"), config, database.folder)

    async def verify() -> list[str]:
        verifier, built = TakeoverVerifier(database.run), factory.build(config)
        expected, _ = await verifier.collect(config.cluster, built, DB, [])
        findings = await verifier.verify(built, DB, expected, "db-01")
        return [finding.remedy for finding in findings if finding.code == "needed-directory"]

    try:
        return asyncio.run(verify())
    finally:
        factory.close()


@needs(installed("/lib/systemd/systemd"))
@pytest.mark.parametrize("kind", [Postgresql, Mariadb])
def test_uncreated_directory_is_reported_with_a_line_that_creates_it(
    make_database: DatabaseFactory, kind: type[Database], scene: Scene, declarations: Path
) -> None:
    database = make_database(kind)
    database.restore()
    move_socket(database, directory := scene.closed / "100% new")
    ready = report(database)
    assert len(ready) == 1
    declarations.write_text(ready[0].split("`")[1])
    assert report(database) == ready
    subprocess.run(["systemd-tmpfiles", "--create", declarations], check=True)
    assert directory.owner() == database.user
    assert report(database) == []


@pytest.mark.usefixtures("declarations")
def test_existing_directory_is_reported_only_if_a_reboot_removes_it(
    postgresql: Postgresql, scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count(directory: Path | str) -> int:
        move_socket(postgresql, directory)
        return len(report(postgresql))

    postgresql.restore()
    assert count(f"/var/run/postgresql/new, {postgresql.folder}/new, {scene.closed}") == 0
    assert count(give(scene.home, postgresql.user)) == 0
    monkeypatch.setattr("agent.executor.starts.needed_directories.VOLATILE", scene.top)
    assert count(scene.home) == 1


def test_directory_that_the_unit_creates_is_not_needed() -> None:
    async def show(*_: str) -> str:
        command = "path=/usr/bin/install ; argv[]=install -d /var/run/own ; ignore_errors=no ; pid=0"
        return f"RuntimeDirectory=db/a\nExecStartPre={{ {command} }}\n"

    wanted = [
        Path(name) for name in ("/run/db", "/var/run/db/a", "/var/run/own", "/run/db/a/b", "/run/other")
    ]
    unit = ServerUnit("db.service", tools(show))  # type: ignore[arg-type]
    assert asyncio.run(unit.drop_created(wanted)) == wanted[-2:]


def test_directory_inside_a_stock_directory_of_another_user_is_needed(scene: Scene) -> None:
    stock = [scene.home, scene.closed, scene.top / "missing"]
    assert all(is_stock_directory(path, USER, stock) for path in stock)
    assert [is_stock_directory(path / "stats", USER, stock) for path in stock] == [True, False, True]
