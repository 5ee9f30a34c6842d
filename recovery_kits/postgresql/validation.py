"""What would keep PostgreSQL from starting here, start it twice, or lose what it has acknowledged."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

from recovery_kits.contract import CommandFailed, Finding, Run
from recovery_kits.databases.server import as_user
from recovery_kits.postgresql.installation import PostgresqlInstallation, debians_config

_BROKEN = "the data may be broken"
SAFE = {  # what may be after a power cut where it is off
    "fsync": _BROKEN,
    "full_page_writes": _BROKEN,
    "synchronous_commit": "the last commits may be lost",
}


async def findings(run: Run, data: Path, installed: PostgresqlInstallation) -> list[Finding]:
    """All of them."""
    found = list(await asyncio.to_thread(lambda: [*_mode(data), *_starts_itself(data, installed.version)]))
    try:
        settings = {name: await _setting(run, data, installed, name) for name in (*SAFE, "archive_command")}
    except (CommandFailed, OSError) as failed:
        return [*found, Finding(f"{installed.config} can't be used: {failed}", "correct it")]
    for name, harm in SAFE.items():
        if settings[name] == "off":
            loss = f"{name} is off: after a power cut {harm}"
            found.append(Finding(loss, f"delete it in {installed.config}"))
    if settings["archive_command"] not in {"", "(disabled)"}:
        slow = "archive_command is set, and a clean stop waits for it"
        found.append(Finding(slow, "make sure that it ends soon when the archive is unavailable", note=True))
    return found


async def _setting(run: Run, data: Path, installed: PostgresqlInstallation, name: str) -> str:
    command = (str(installed.programs / "postgres"), "-D", str(data), "-c", f"config_file={installed.config}")
    return (await run(*as_user(installed.user), *command, "-C", name)).strip()


def _mode(data: Path) -> Iterator[Finding]:
    if data.stat().st_mode & 0o027:
        yield Finding(f"others may use {data}, and PostgreSQL won't start then", f"chmod 0700 {data}")


def _starts_itself(data: Path, version: str) -> Iterator[Finding]:
    """Debian starts at boot what start.conf beside the configuration says."""
    config = debians_config(data, version)
    if config is None or not (start := config.with_name("start.conf")).exists():
        return
    lines = [line.partition("#")[0].strip() for line in start.read_text(errors="replace").splitlines()]
    if "auto" in lines:
        problem = f"Debian's cluster {version} {start.parent.name} starts automatically at boot"
        yield Finding(problem, f"write manual in {start}")
