"""Finds a database server that systemd runs, and describes what differs between the database products."""

import os
import re
import stat
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

import msgspec

from agent.core.text.phrases import message
from agent.guided import host
from agent.guided.hosts import system
from agent.guided.steps import StepError
from agent.system.files import user_paths
from agent.system.files.atomic_file import create_file
from agent.system.manual import page
from agent.system.processes import procfs
from agent.system.text import is_nameable, shell_word
from agent.terminal import exits
from agent.terminal.sentences import Sentence
from recovery_kits.databases.kit import MissingPrerequisiteError
from recovery_kits.databases.listeners import tcp_listeners
from recovery_kits.linux.processes import Process
from recovery_kits.mariadb.installation import MARIADB, MYSQL
from recovery_kits.postgresql.installation import CONFIGS, find_installation
from recovery_kits.postgresql.kit import PostgresqlKit

_DEBIAN_FILES = ("start.conf", "pg_ctl.conf", "environment")  # Only Debian's tools read these.
_LISTEN_EVERYWHERE = "listen_addresses = '*'  # Added by kage protect, for the virtual IP address.\n"
# The options of a MariaDB or MySQL server that the kit passes on, or that it does not need.
_KNOWN_OPTIONS = ("--defaults-file=", "--basedir=", "--datadir=", "--pid-file=", "--user=", "--daemonize")
# The same for PostgreSQL. Debian's pg_ctlcluster adds the last two if the configuration lacks them.
_KNOWN_SETTINGS = ("data_directory", "port", "external_pid_file", "unix_socket_directories")


@dataclass(frozen=True)
class Engine:
    """A database product that `kage protect` can move to a mirror."""

    kit: str
    title: str
    processes: tuple[str, ...]
    units: tuple[str, ...]  # Glob patterns.
    port: int
    essential: str  # An entry of the data directory without which the server refuses to start.


ENGINES = {
    engine.kit: engine
    for engine in (
        Engine(
            "postgresql",
            PostgresqlKit.program,
            PostgresqlKit.names,
            ("postgresql.service", "postgresql@*.service", "postgresql-[0-9]*.service"),
            5432,
            "global/pg_control",
        ),
        Engine(
            "mariadb", MARIADB.name, MARIADB.servers, ("mariadb.service", "mariadb@*.service"), 3306, "mysql"
        ),
        Engine(
            "mysql",
            MYSQL.name,
            MYSQL.servers,
            ("mysql.service", "mysqld.service", "mysql@*.service", "mysqld@*.service"),
            3306,
            MYSQL.marker,
        ),
    )
}


class Server(msgspec.Struct, frozen=True, kw_only=True):
    """A database server as it ran before its data was moved."""

    kit: str
    unit: str
    data: str
    config: str | None  # None if the server reads the system's option files.
    port: int
    listens_everywhere: bool

    def resource_keys(self, data: Path) -> dict[str, object]:
        """Return the keys of a resource that runs this server on the directory `data`."""
        # The configuration of PostgreSQL moves with its data; see `move_postgresql_config`.
        config = None if self.kit == "postgresql" else self.config
        port = None if self.port == ENGINES[self.kit].port else self.port
        return {"kit": self.kit, "data": data, "config": config, "port": port}


def find_engine(service: str) -> Engine | None:
    """Return the database product that a product name or a unit name refers to, or None."""
    unit = _unit_name(service)
    matching = (engine for engine in ENGINES.values() if any(fnmatch(unit, glob) for glob in engine.units))
    return next(matching, None)


def find_units(engine: Engine, service: str) -> list[str]:
    """Return the units on this host that can run a server, or only the instance that `service` names."""
    unit = _unit_name(service)
    if "@" in unit or "-" in unit:
        return [unit]
    if engine.kit == "postgresql" and CONFIGS.is_dir():  # Debian's postgresql.service is only a wrapper.
        clusters = sorted(file.parent for file in CONFIGS.glob("*/*/postgresql.conf"))
        return [f"postgresql@{cluster.parent.name}-{cluster.name}.service" for cluster in clusters]
    listing = ("--no-legend", "--plain", "--", *engine.units)
    output = host.systemctl("list-units", "--all", *listing)
    names = [line.split()[0] for line in output.splitlines() if line.strip()]
    units = [host.show_unit(name) for name in (unit, *names)]
    return sorted({properties["Id"] for properties in units if properties["LoadState"] == "loaded"})


def find_server(engine: Engine, service: str) -> Server | None:
    """Return the server that systemd runs on this host, or None. Raise StepError if there are several."""
    pids = {unit: int(host.show_unit(unit)["MainPID"] or 0) for unit in find_units(engine, service)}
    running = [unit for unit, pid in pids.items() if pid]
    if len(running) > 1:
        cli = f"name one of them, as in: kage protect {shell_word(running[0])} --mirror DISK"
        raise StepError(
            Sentence(message("mistake-several-servers", name=engine.title, units=running)),
            Sentence(message("hint-one-unit", name=running[0]), cli=cli),
            exits.USAGE,
            field="units",
        )
    return _inspect(engine, running[0], pids[running[0]]) if running else None


@host.step_errors()
def starts_at_boot(unit: str) -> bool:
    """Return whether systemd or Debian's start.conf starts a database server at boot."""
    return system.unit_state(unit).enabled


@host.step_errors()
def disable(unit: str) -> None:
    """Keep a database server from starting at boot."""
    system.set_enabled(unit, enabled=False)


def set_listen_everywhere(data: Path, *, enabled: bool) -> None:
    """Add or remove the setting that makes PostgreSQL listen on all addresses, as ALTER SYSTEM would."""
    line = f"\n{_LISTEN_EVERYWHERE}".encode()
    flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_SYNC
    with user_paths.acting_as(user_paths.find_owner(data)):
        descriptor = os.open(data / "postgresql.auto.conf", flags, 0o600)
    with os.fdopen(descriptor, "r+b") as file:
        content = file.read()
        if enabled and line not in content:
            file.write(line)
        elif not enabled and content.endswith(line):
            file.truncate(len(content) - len(line))


def move_postgresql_config(server: Server, copy: Path, *, listen_everywhere: bool) -> None:
    """Put a PostgreSQL server's configuration in a copy of its data directory, so that all nodes share it."""
    data, config = Path(server.data), Path(server.config or "")
    with user_paths.acting_as(user_paths.find_owner(data)):  # That user controls both directories.
        if config.parent != data:
            _copy_settings(config.parent, copy)
        text = _adapt_postgresql_config(config, data, listen_everywhere=listen_everywhere)
        (copy / "postgresql.conf").write_text(text, errors="surrogateescape")


def _copy_settings(directory: Path, copy: Path) -> None:
    """Copy the files of a configuration directory that the current user may read."""
    for source in sorted(directory.rglob("*")):
        target = copy / source.relative_to(directory)
        if source.name in _DEBIAN_FILES:
            continue
        try:
            if source.is_dir():
                target.mkdir(exist_ok=True)
                continue
            content = user_paths.read_bytes(source)
        except PermissionError:  # The server cannot read the file either.
            continue
        target.unlink(missing_ok=True)  # An earlier pass may have left a read-only copy.
        create_file(target, content, mode=stat.S_IMODE(source.stat().st_mode) & 0o777)


def _adapt_postgresql_config(config: Path, data: Path, *, listen_everywhere: bool) -> str:
    """Return the text of postgresql.conf without the paths that a move of `data` outdates."""
    directories = "|".join(re.escape(str(directory)) for directory in (config.parent, data))
    paths = rf"data_directory\b|external_pid_file\b|(hba|ident)_file[ \t=]+'({directories})/pg_\2\.conf'"
    text = user_paths.read_bytes(config).decode(errors="surrogateescape")
    text = re.sub(rf"^[ \t]*({paths})", r"# Disabled by kage protect: \1", text, flags=re.MULTILINE)
    if listen_everywhere:
        text += f"\n{_LISTEN_EVERYWHERE}"
    return text


def _inspect(engine: Engine, unit: str, pid: int) -> Server:
    data = Path(procfs.read_link(pid, "cwd"))
    argv = list(procfs.read_command_line(pid))
    while argv and not argv[-1]:  # A server that shortens its arguments pads them with terminators.
        argv.pop()
    if not (data / engine.essential).exists() or (engine.kit == "mariadb" and (data / MYSQL.marker).exists()):
        actual = "mariadb" if (data / MARIADB.marker).exists() else "mysql"
        cli = f"try: kage protect {shell_word(actual)} --mirror DISK"
        raise StepError(
            f"{unit} does not run {engine.title} in {data}",
            "" if engine.kit == "postgresql" else Sentence(message("hint-one-unit", name=actual), cli=cli),
            field="units",
        )
    config: str | None
    if engine.kit == "postgresql":
        config = str(_postgresql_config(unit, data))
        _require_known_options(unit, unknown_postgresql_options(argv[1:], Path(config), data))
    else:
        _require_known_options(unit, [option for option in argv[1:] if not option.startswith(_KNOWN_OPTIONS)])
        config = next((item.partition("=")[2] for item in argv if item.startswith("--defaults-file=")), None)
    for path in (str(data), config or ""):
        if not is_nameable(path):
            raise StepError(f"{unit} uses {path}, whose name is not printable UTF-8", "rename it")
    listeners = tcp_listeners(Process(pid, tuple(argv)))
    return Server(
        kit=engine.kit,
        unit=unit,
        data=str(data),
        config=config,
        port=min((port for _, port in listeners), default=engine.port),
        listens_everywhere=any(address.is_unspecified for address, _ in listeners),
    )


def unknown_postgresql_options(arguments: Sequence[str], config: Path, data: Path) -> list[str]:
    """Return the settings on a PostgreSQL server's command line that a move would lose."""
    unknown, words = list[str](), iter(arguments)
    files = {"config_file": config.name, "hba_file": "pg_hba.conf", "ident_file": "pg_ident.conf"}
    for word in words:
        flag, value = (word, next(words, "")) if word in {"-c", "-D", "-p"} else (word[:2], word[2:])
        name, _, setting = value.partition("=")
        name = name.replace("-", "_") if flag in {"-c", "--"} else ""
        is_moved = name in files and (data / setting).resolve() == config.with_name(files[name]).resolve()
        if not (flag in {"-D", "-p"} or name in _KNOWN_SETTINGS or is_moved):
            unknown.append(f"-c {value}" if flag == "-c" else word)
    return unknown


def _require_known_options(unit: str, unknown: Sequence[str]) -> None:
    if unknown:
        raise StepError(
            f"{unit} starts the server with {unknown[0]}, which the cluster would not use",
            "move that setting to the server's configuration file on every node, and restart the server",
        )


def _postgresql_config(unit: str, data: Path) -> Path:
    if (data / "standby.signal").exists():
        raise StepError(f"{unit} is a replica of another server", "run this command on the primary server")
    start = system.start_conf(unit)
    try:
        return find_installation(data, None, start and start.with_name("postgresql.conf"), None).config
    except MissingPrerequisiteError as error:
        raise StepError(error.problem, f"see {page('examples/postgresql/by-hand.md')}") from error


def _unit_name(service: str) -> str:
    return service if service.endswith(".service") else f"{service}.service"
