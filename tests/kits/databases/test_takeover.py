"""Tests what the database kits state about a takeover, with real servers."""

import asyncio
import getpass
import random
import shutil
from pathlib import Path

import pytest

from recovery_kits.contract import KitError, Same, TakeoverNeeds, VerifiesTakeover
from recovery_kits.databases.takeover import Include, read_config_tree
from recovery_kits.mariadb import takeover as mariadb_takeover
from recovery_kits.postgresql import takeover as postgresql_takeover
from tests.kits.databases.servers import Database, Postgresql


def kit_of(database: Database, **parameters: object) -> VerifiesTakeover:
    """Return a new kit for the database."""
    kit: object = database.kit(**parameters)  # type: ignore[arg-type]
    assert isinstance(kit, VerifiesTakeover)
    return kit


def directory(database: Database, name: str) -> Path:
    """Create a directory next to the data directory, owned by the server's user."""
    (path := database.folder / name).mkdir()
    shutil.chown(path, database.user)
    return path


def outside(database: Database) -> set[str]:
    """Return the top-level entries next to the data directory in which the kit finds data."""
    paths = (data.path.resolve() for data in asyncio.run(kit_of(database).data_paths()))
    return {path.relative_to(database.folder).parts[0] for path in paths} - {"data"}


def needs_of(database: Database) -> TakeoverNeeds:
    """Return the needs of the running server."""
    return asyncio.run(kit_of(database).takeover_needs())


def test_default_server_has_all_data_in_its_directory_and_needs_only_existing_files(
    database: Database,
) -> None:
    with pytest.raises(KitError, match="is not running"):
        needs_of(database)
    database.restore()
    needs = needs_of(database)
    assert outside(database) == set()
    assert [file for file in needs.files if not Path(file.path).exists()] == []
    assert needs.identity == asyncio.run(kit_of(database).standby_identity())
    assert needs.identity[f"the ID of the database in {database.data}"]


def test_node_without_the_data_reports_only_its_parameters(database: Database) -> None:
    shutil.rmtree(database.data)
    assert [data.path for data in asyncio.run(kit_of(database).data_paths())] == [database.data]
    identity = asyncio.run(kit_of(database, port=1234).standby_identity())
    assert identity["the parameter `port`"] == "1234"
    assert all(name.startswith("the parameter") for name in identity)


def test_postgresql_data_includes_wal_tablespaces_and_links_but_not_logs(postgresql: Postgresql) -> None:
    data = postgresql.data
    (data / "pg_wal").symlink_to((data / "pg_wal").rename(postgresql.folder / "wal"))
    (postgresql.folder / "wal/further").symlink_to(directory(postgresql, "further"))
    (data / "log").symlink_to(directory(postgresql, "logs"))
    (data / "server.crt").symlink_to(postgresql.folder / "server.crt")
    postgresql.restore()
    postgresql.query(f"CREATE TABLESPACE space LOCATION '{directory(postgresql, 'space')}'")
    assert outside(postgresql) == {"wal", "further", "space"}


def test_postgresql_needs_the_libraries_of_every_database_and_of_the_next_start(
    postgresql: Postgresql,
) -> None:
    postgresql.restore()
    postgresql.query(
        """CREATE DATABASE "it's ""odd"" =\\" TEMPLATE template0 ENCODING UTF8 LOCALE 'C.UTF-8' """
    )
    connect = postgresql_takeover._connect('it\'s "odd" =\\')
    command = [*postgresql.client_command(connect), "-c", "CREATE EXTENSION hstore"]
    asyncio.run(postgresql.run(*command))
    postgresql.query("ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements, 'misspelled'")
    postgresql.configure("SSL = false\nssl = yes")
    needs = needs_of(postgresql)
    names = {Path(file.path).name for file in needs.files}
    assert {"hstore.so", "hstore.control", "pg_stat_statements.so", "misspelled.so", "pg_hba.conf"} <= names
    assert "server.key" in names
    assert Same("locale", "C.UTF-8") in needs.same


def test_mariadb_data_includes_logs_and_remote_tables(mariadb: Database) -> None:
    (mariadb.data / "ib_logfile0").rename(directory(mariadb, "redo") / "ib_logfile0")
    mariadb.configure(f"innodb-log-group-home-dir = {mariadb.folder}/redo")
    mariadb.configure(f"log-bin = {directory(mariadb, 'binary')}/log")
    mariadb.restore()
    mariadb.query(
        f"CREATE DATABASE d; CREATE TABLE d.i (n int) DATA DIRECTORY '{directory(mariadb, 'innodb')}'"
    )
    mariadb.query(f"CREATE TABLE d.m (n int) ENGINE MyISAM DATA DIRECTORY '{directory(mariadb, 'myisam')}'")
    mariadb.configure(f"innodb-undo-directory = {mariadb.folder}/undo")
    assert outside(mariadb) == {"redo", "binary", "innodb", "myisam", "undo"}


def test_mariadb_needs_included_files_plugins_and_certificates(mariadb: Database) -> None:
    mariadb.restore()
    included = directory(mariadb, "conf.d")
    (included / "a.cnf").write_text(
        "[mysqld]\nplugin_load_add = audit=server_audit\nssl-cert = /etc/db.pem\n"
    )
    mariadb.configure(f"!includedir {included}")
    needs = needs_of(mariadb)
    assert {"a.cnf", "server_audit.so", "db.pem"} <= {Path(file.path).name for file in needs.files}
    assert Same("listing", f"{included}/*.cnf") in needs.same


def test_mysql_needs_installed_components_and_tablespace_directories(mysql: Database) -> None:
    mysql.configure(f"innodb-directories = {directory(mysql, 'spaces')}")
    mysql.restore()
    mysql.query("INSTALL COMPONENT 'file://component_log_sink_json'")
    assert {"auth_socket.so", "component_log_sink_json.so"} <= {
        Path(file.path).name for file in needs_of(mysql).files
    }
    assert outside(mysql) == {"spaces"}


def test_loaded_plugins_are_found_in_the_memory_map() -> None:
    libraries = [
        line.split()[-1] for line in Path("/proc/self/maps").read_text().splitlines() if ".so" in line
    ]
    library = Path(libraries[0])
    pid = int(Path("/proc/self").resolve().name)
    exited = 2**22 + 1  # This is above the highest possible process ID.
    assert (library, "a loaded plugin") in set(mariadb_takeover._plugins(library.parent, "", [exited, pid]))


def test_config_tree_survives_an_include_cycle_and_lists_missing_files(tmp_path: Path) -> None:
    (tmp_path / "a.conf").write_text("include_dir '.'\ninclude_if_exists 'gone'\n")
    tree = read_config_tree([tmp_path / "a.conf"], postgresql_takeover.parse_includes, getpass.getuser())
    assert (tree.files, tree.existing()) == ([tmp_path / "a.conf", tmp_path / "gone"], [tmp_path / "a.conf"])


@pytest.mark.parametrize("seed", range(3))
def test_include_parsers_find_exactly_the_active_directives(seed: int) -> None:
    rng, base = random.Random(seed), Path("/base")
    for _ in range(300):
        name = "a" + "".join(rng.choices("ab '#=.é", k=rng.randrange(6))) + "z"
        is_directory, prefix = rng.random() < 0.5, rng.choice(["", " \t", "#", "x_"])
        keyword = "include_dir" if is_directory else rng.choice(["include", "INCLUDE", "include_if_exists"])
        quoted = name.replace("'", "''")
        text = f"port = 1\n{prefix}{keyword}{rng.choice([' ', '=', ' = ', ''])}'{quoted}' # 'other'\n"
        expected = [] if prefix.strip() else [Include(base / name, "[!.]*.conf" if is_directory else "")]
        assert list(postgresql_takeover.parse_includes(text, base)) == expected, text
        text = f"[mysqld]\n{prefix}!include{'dir' if is_directory else ''} /base/{name} \r\n"
        expected = [] if prefix.strip() else [Include(base / name, "*.cnf" if is_directory else "")]
        assert list(mariadb_takeover.parse_includes(text, base)) == expected, text
