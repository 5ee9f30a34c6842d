"""Locates PostgreSQL's executables and configuration on this node. Functions block for a few milliseconds."""

import re
from dataclasses import dataclass
from pathlib import Path

from agent.system.files import user_paths
from agent.system.package_hints import install_hint
from recovery_kits.contract import Same
from recovery_kits.databases.kit import Installation, MissingPrerequisiteError, server_user

PROGRAM_DIRS = (
    "/usr/lib/postgresql/{}/bin",
    "/usr/pgsql-{}/bin",
    "/usr/bin",
)  # The directories used by Debian, the PGDG RPMs and Amazon Linux.
CONFIGS = Path("/etc/postgresql")  # Debian stores configurations here, by version and cluster name.
_VERSION = re.compile(r"[0-9]+(\.[0-9]+)?")
_MAX_VERSION_BYTES = 64
_DATA = re.compile(r"^\s*data_directory\s*=?\s*'([^']*)'", re.MULTILINE)


@dataclass(frozen=True)
class PostgresqlInstallation(Installation):
    """The executables and configuration of the PostgreSQL major version that created a data directory."""

    version: str  # The major version, such as "15".
    programs: Path
    config: Path

    def requirements(self) -> list[Same]:
        """Return the user, server executable and configuration files, which must match on every node."""
        files = [
            self.config,
            *self.config.parent.glob("pg_*.conf"),
            *self.config.parent.glob("conf.d/*.conf"),
        ]
        config_files = [Same("file", str(file)) for file in sorted(files)]
        return [*super().requirements(), Same("program", str(self.programs / "postgres")), *config_files]


def find_installation(
    data: Path, programs: Path | None, config: Path | None, user: str | None
) -> PostgresqlInstallation:
    """Locate the PostgreSQL installation that matches the version in the data directory's PG_VERSION file.

    Raise `MissingPrerequisiteError` if the data, user, executables or configuration file are missing.
    """
    try:
        account = server_user(data, user)
        with user_paths.acting_as(account.pw_name):
            version = user_paths.read_text(data / "PG_VERSION", _MAX_VERSION_BYTES).strip()
    except OSError as error:
        raise MissingPrerequisiteError(
            f"{data} is not a PostgreSQL data directory: {error.strerror}", "correct `data`"
        ) from error
    if not _VERSION.fullmatch(version):  # The version becomes a part of paths.
        raise MissingPrerequisiteError(f"{data}/PG_VERSION does not contain a version", "correct `data`")
    candidates = [programs] if programs else [Path(directory.format(version)) for directory in PROGRAM_DIRS]
    bin_dir = next((directory for directory in candidates if (directory / "postgres").exists()), None)
    if bin_dir is None:
        raise MissingPrerequisiteError(
            f"cannot find PostgreSQL {version} in {' or '.join(map(str, candidates))}",
            f"{install_hint('postgres', version=version)}, or set `programs`",
        )
    config = config or _config(data, version)
    return PostgresqlInstallation(account.pw_name, account.pw_dir, version, bin_dir, config)


def unit_patterns() -> tuple[str, ...]:
    """Return glob patterns for the systemd units that start a PostgreSQL server.

    On Debian, postgresql.service is excluded, because it starts only the clusters that their start.conf
    selects.
    """
    patterns = ("postgresql-[0-9]*.service", "postgresql@*.service")
    return patterns if CONFIGS.is_dir() else (*patterns, "postgresql.service")


def _config(data: Path, version: str) -> Path:
    if (data / "postgresql.conf").exists():
        return data / "postgresql.conf"
    if (path := debian_config(data, version)) is not None:
        return path
    raise MissingPrerequisiteError(
        f"{data} contains no postgresql.conf, and none in {CONFIGS / version} refers to that data directory",
        "set `config`, preferably to a file on the protected filesystem",
    )


def debian_config(data: Path, version: str) -> Path | None:
    """Return the postgresql.conf in /etc/postgresql that Debian's tools would use for `data`, or None."""
    for path in sorted((CONFIGS / version).glob("*/postgresql.conf")):
        match = _DATA.search(user_paths.read_text(path))
        if match is not None and Path(match[1]) == data:
            return path
    return None
