"""Finds where a PostgreSQL server stores its data, and what it loads from the host.

Settings are read from the configuration files and not from the running server, because a takeover starts a
new server. Functions may raise CommandFailed or OSError.
"""

import asyncio
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from agent.decoding import decode_json
from agent.system.files import user_paths
from recovery_kits.contract import DataPath, NeededFile, Run, Same, TakeoverNeeds
from recovery_kits.databases.kit import DatabaseParameters
from recovery_kits.databases.takeover import (
    Include,
    drop_unreadable,
    identity,
    listeners,
    read_config_tree,
    with_links,
)
from recovery_kits.linux.processes import Process
from recovery_kits.linux.users import as_user
from recovery_kits.postgresql.installation import PostgresqlInstallation
from recovery_kits.postgresql.validation import read_setting
from recovery_kits.sdk.output import read_output

_PRELOADS = ("shared_preload_libraries", "session_preload_libraries", "local_preload_libraries")
_TLS_FILES = ("ssl_ca_file", "ssl_crl_file", "ssl_dh_params_file")
_LOCALES = ("lc_messages", "lc_monetary", "lc_numeric", "lc_time")
_SETTINGS = (
    *(*_PRELOADS, *_LOCALES, "dynamic_library_path", "hba_file", "ident_file"),
    *("logging_collector", "log_directory", "ssl", "ssl_cert_file", "ssl_key_file", *_TLS_FILES),
)
_INCLUDE = re.compile(
    r"""^[ \t]*include(_if_exists|_dir)?(?:[ \t]*=[ \t]*|[ \t]+|(?='))"""
    r"""(?:'((?:[^'\n]|'')*)'|"([^"\n]*)"|([^\s#]+))""",
    re.MULTILINE | re.IGNORECASE,
)
# Each query returns rows of a kind and a value, as JSON arrays.
_SETTINGS_QUERY = """
SELECT json_build_array(name, CASE WHEN vartype <> 'bool' THEN next WHEN next::bool THEN 'on' ELSE 'off' END)
FROM (
    SELECT name, vartype,
        coalesce(written, CASE source WHEN 'configuration file' THEN boot_val ELSE setting END, '') AS next
    FROM pg_settings LEFT JOIN (
        SELECT DISTINCT ON (lower(name)) lower(name) AS name, setting AS written FROM pg_file_settings
        ORDER BY lower(name), seqno DESC
    ) files USING (name)
) settings WHERE name = ANY ('{%s}')
"""
_CLUSTER_QUERY = """
SELECT json_build_array(name, setting) FROM pg_config WHERE name IN ('PKGLIBDIR', 'SHAREDIR')
UNION ALL SELECT json_build_array('database', datname) FROM pg_database
    WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2
UNION ALL SELECT json_build_array('locale', name)
    FROM pg_database, unnest(ARRAY[datcollate::text, datctype::text]) name
UNION ALL SELECT json_build_array('library', plugin) FROM pg_replication_slots WHERE plugin IS NOT NULL
"""
_DATABASE_QUERY = """
SELECT json_build_array('extension', extname) FROM pg_extension
UNION ALL SELECT json_build_array('library', probin) FROM pg_proc
    WHERE oid >= 16384 AND prolang = (SELECT oid FROM pg_language WHERE lanname = 'c') GROUP BY probin
"""


def system_identifier(data: Path) -> str:
    """Return the number that initdb assigned to a data directory, or "" if this node does not have it."""
    try:
        with user_paths.open_file(data / "global/pg_control") as control:
            return str(int.from_bytes(control.read(8), sys.byteorder))
    except FileNotFoundError:
        return ""


async def data_paths(run: Run, data: Path, installed: PostgresqlInstallation) -> list[DataPath]:
    """Return the data directory, the WAL, the tablespaces and all other symbolic links to data."""
    logs = data / await read_setting(run, data, installed, "log_directory")
    tree = await asyncio.to_thread(read_config_tree, [installed.config], parse_includes, installed.user)
    tablespaces = await asyncio.to_thread(
        user_paths.call_as, installed.user, lambda: sorted((data / "pg_tblspc").iterdir())
    )
    paths = [
        DataPath(data, "the data directory"),
        DataPath(data / "pg_wal", "the WAL directory"),
        *(DataPath(link, "the tablespace") for link in tablespaces),
    ]
    return await with_links(
        run, installed.user, paths, [logs, *tree.files, *(listing.parent for listing in tree.listings)]
    )


async def takeover_needs(
    run: Run,
    parameters: DatabaseParameters,
    installed: PostgresqlInstallation,
    *,
    connection: Sequence[str],
    main: Sequence[Process],
) -> TakeoverNeeds:
    """Return the configuration, libraries, extensions, certificates and locales that the server loads.

    `connection` has the options with which psql reaches the running server, and `main` is its main process.
    """
    data, settings_query = parameters.data, _SETTINGS_QUERY % ",".join(_SETTINGS)
    catalog = await _query(run, installed, connection, settings_query, _CLUSTER_QUERY)
    if hidden := [name for name in _SETTINGS if name not in catalog]:
        raise OSError(f"the user {installed.user} cannot read the setting {hidden[0]}")
    settings = {name: catalog[name][0] for name in _SETTINGS}
    # One client visits all databases in turn, so that the check uses few connections.
    visits = [
        command for name in catalog.get("database", ()) for command in (_connect(name), _DATABASE_QUERY)
    ]
    for kind, values in (await _query(run, installed, connection, *visits)).items():
        catalog[kind] = [*catalog.get(kind, ()), *values]
    needs = await asyncio.to_thread(_needs, data, installed, settings, catalog)
    return replace(
        needs, listeners=await listeners(main), identity=await identity(parameters, system_identifier)
    )


def parse_includes(text: str, directory: Path) -> Iterator[Include]:
    """Yield the include directives of postgresql.conf, pg_hba.conf or pg_ident.conf."""
    for variant, quoted, double_quoted, bare in _INCLUDE.findall(text):
        path = directory / (quoted.replace("''", "'") or double_quoted or bare)
        yield Include(path, "[!.]*.conf" if variant.lower() == "_dir" else "")


async def _query(
    run: Run, installed: PostgresqlInstallation, connection: Sequence[str], *commands: str
) -> dict[str, list[str]]:
    """Run psql commands, and return the distinct values in the resulting rows by their kind."""
    client = (str(installed.programs / "psql"), *connection, "-U", installed.user, "-d", "postgres")
    options = ("-XwAtq", "--set=ON_ERROR_STOP=1", *(f"--command={command}" for command in commands))
    # The session is a superuser's, so it must not resolve names in schemas that other roles control.
    environment = {**installed.environment, "PGOPTIONS": "-c search_path=pg_catalog"}
    output = await read_output(
        run, *await asyncio.to_thread(as_user, installed.user), *client, *options, env=environment
    )
    values = dict[str, list[str]]()
    for line in sorted(set(output.split("\n")) - {""}):
        kind, value = decode_json(line, type=tuple[str, str])
        values.setdefault(kind, []).append(value)
    return values


def _connect(database: str) -> str:
    """Return the psql command that connects to a database, whose name may contain any character."""
    escaped = database.replace("\\", "\\\\").replace("'", "\\'").replace('"', '""')
    return f"\\connect -reuse-previous=on \"dbname='{escaped}'\""


def _needs(
    data: Path,
    installed: PostgresqlInstallation,
    settings: Mapping[str, str],
    catalog: Mapping[str, Sequence[str]],
) -> TakeoverNeeds:
    roots = [installed.config, data / "postgresql.auto.conf"]
    tree = read_config_tree(
        [*roots, data / settings["hba_file"], data / settings["ident_file"]], parse_includes, installed.user
    )
    loaded = dict(_loaded_files(data, settings, catalog))
    loaded |= {
        data / settings[name]: name for name in _TLS_FILES if settings["ssl"] == "on" and settings[name]
    }
    readable = dict.fromkeys(tree.existing(), "the configuration") | loaded
    readable[installed.programs / "psql"] = "the health check"
    files = [NeededFile(path=str(path), why=why, user=installed.user) for path, why in readable.items()]
    if settings["ssl"] == "on":  # Each node may have a certificate of its own.
        certificate, key = (str(data / settings[name]) for name in ("ssl_cert_file", "ssl_key_file"))
        files += [
            NeededFile(path=certificate, why="ssl_cert_file", user=installed.user),
            NeededFile(
                path=key, why="ssl_key_file", user=installed.user, private=True, certificate=certificate
            ),
        ]
    if settings["logging_collector"] == "on" and (logs := data / settings["log_directory"]).exists():
        files.append(NeededFile(path=str(logs), why="log_directory", user=installed.user, writable=True))
    locales = {*catalog["locale"], *(settings[name] for name in _LOCALES)} - {"", "C", "POSIX"}
    same = [
        *tree.items(),
        *(Same("file", str(path)) for path in loaded),
        *(Same("locale", name) for name in sorted(locales)),
    ]
    return TakeoverNeeds(same=drop_unreadable(same, installed.user), files=files)


def _loaded_files(
    data: Path, settings: Mapping[str, str], catalog: Mapping[str, Sequence[str]]
) -> Iterator[tuple[Path, str]]:
    """Yield each library and extension control file that the server uses, with what refers to it."""
    (library_dir,), (share_dir,) = catalog["PKGLIBDIR"], catalog["SHAREDIR"]

    def locate(name: str) -> Path:
        """Find a library as the server does. If it is missing, return the path at which it is expected."""
        directories = [""] if "/" in name else settings["dynamic_library_path"].split(":")
        candidates = [
            data / str(Path(directory, name + suffix)).replace("$libdir", library_dir, 1)
            for suffix in ("" if name.endswith(".so") else ".so", "")
            for directory in directories
        ]
        return next((path for path in candidates if path.is_file()), candidates[0])

    for name in catalog.get("library", ()):
        yield locate(name), "a function or replication slot in the database"
    for name in catalog.get("extension", ()):
        # The server reads the control file only to create or update the extension, and may find it elsewhere.
        if (control := Path(share_dir, "extension", f"{name}.control")).exists():
            yield control, f"the extension {name}"
    for setting in _PRELOADS:
        for name in filter(None, (entry.strip().strip('"') for entry in settings[setting].split(","))):
            is_plugin = setting == "local_preload_libraries" and "/" not in name
            yield locate(f"$libdir/plugins/{name}" if is_plugin else name), setting
