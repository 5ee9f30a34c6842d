"""Where PostgreSQL is on this node, and how it is configured; all of it blocks for milliseconds."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from recovery_kits.contract import Same
from recovery_kits.databases.kit import Installation, Missing, owner

PROGRAMS = (
    "/usr/lib/postgresql/{}/bin",
    "/usr/pgsql-{}/bin",
    "/usr/bin",
)  # Debian, PGDG's RPMs, Amazon Linux
CONFIGS = Path("/etc/postgresql")  # Debian keeps them there, by version and name
_DATA = re.compile(r"^\s*data_directory\s*=?\s*'([^']*)'", re.MULTILINE)


@dataclass(frozen=True)
class PostgresqlInstallation(Installation):
    """Of the version that has written the data."""

    version: str  # the major one: "15"
    programs: Path
    config: Path

    def needs(self) -> list[Same]:
        """With the server's program, and the files beside its configuration."""
        files = [
            self.config,
            *self.config.parent.glob("pg_*.conf"),
            *self.config.parent.glob("conf.d/*.conf"),
        ]
        named = [Same("file", str(each)) for each in sorted(files)]
        return [*super().needs(), Same("program", str(self.programs / "postgres")), *named]


def find(data: Path, programs: Path | None, config: Path | None, user: str | None) -> PostgresqlInstallation:
    """By what the data says. Raises Missing."""
    try:
        version = (data / "PG_VERSION").read_text().strip()
        runner = owner(data, user)
    except OSError as problem:
        raise Missing(f"{data} has no PostgreSQL data: {problem.strerror}", "correct `data`") from problem
    places = [programs] if programs else [Path(each.format(version)) for each in PROGRAMS]
    found = next((each for each in places if (each / "postgres").exists()), None)
    if found is None:
        raise Missing(
            f"PostgreSQL {version} isn't in {' or '.join(map(str, places))}",
            f"install that version (Debian: postgresql-{version}), or set `programs`",
        )
    config = config or _config(data, version)
    return PostgresqlInstallation(runner.pw_name, runner.pw_dir, version, found, config)


def units() -> tuple[str, ...]:
    """Debian's postgresql.service is none of them: it starts only the clusters whose start.conf says so."""
    own = ("postgresql-[0-9]*.service", "postgresql@*.service")
    return own if CONFIGS.is_dir() else (*own, "postgresql.service")


def _config(data: Path, version: str) -> Path:
    if (data / "postgresql.conf").exists():
        return data / "postgresql.conf"
    if (path := debians_config(data, version)) is not None:
        return path
    raise Missing(
        f"there is no postgresql.conf in {data}, and none in {CONFIGS / version} is for it",
        "set `config`, best to a file on the protected filesystem",
    )


def debians_config(data: Path, version: str) -> Path | None:
    """The one that Debian's own tools would start a server on this data with."""
    for path in sorted((CONFIGS / version).glob("*/postgresql.conf")):
        named = _DATA.search(path.read_text(errors="replace"))
        if named is not None and Path(named[1]) == data:
            return path
    return None
