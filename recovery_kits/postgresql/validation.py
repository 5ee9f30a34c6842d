"""Finds problems that could prevent PostgreSQL from starting, start it twice, or lose committed data."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

from agent.system.files import user_paths
from agent.system.text import shell_word
from recovery_kits.contract import CommandFailed, Finding, Run
from recovery_kits.linux.users import as_user
from recovery_kits.postgresql.installation import PostgresqlInstallation, debian_config
from recovery_kits.sdk.output import read_output
from recovery_kits.sdk.results import split_error

_CORRUPTION = "corrupt the data"
DURABILITY_SETTINGS = {  # The settings that must be on, each with what a power failure can do if it is off.
    "fsync": _CORRUPTION,
    "full_page_writes": _CORRUPTION,
    "synchronous_commit": "lose the most recent commits",
}


async def findings(
    run: Run, data: Path, installed: PostgresqlInstallation, *, is_guarded: bool = False
) -> list[Finding]:
    """Check the data directory's permissions, Debian's automatic start, and the durability settings."""
    results = list(
        await asyncio.to_thread(
            lambda: [
                *_permission_findings(data),
                *(() if is_guarded else _autostart_findings(data, installed.version)),
            ]
        )
    )
    try:
        settings = {
            name: await read_setting(run, data, installed, name)
            for name in (*DURABILITY_SETTINGS, "archive_command")
        }
    except (CommandFailed, OSError) as error:
        reason, output = split_error(error)
        problem = f"PostgreSQL cannot load {installed.config}: {reason}"
        return [*results, Finding(problem, "correct the configuration file", output=output)]
    for name, consequence in DURABILITY_SETTINGS.items():
        if settings[name] == "off":
            problem = f"{name} is off, so a power failure may {consequence}"
            results.append(Finding(problem, f"remove the {name} setting from {installed.config}"))
    if settings["archive_command"] not in {"", "(disabled)"}:
        problem = "archive_command is set, so a clean shutdown waits for WAL archiving to finish"
        remedy = "make sure that archive_command fails quickly when the archive is unavailable"
        results.append(Finding(problem, remedy, note=True))
    return results


async def read_setting(run: Run, data: Path, installed: PostgresqlInstallation, name: str) -> str:
    """Return the value that a setting would have if the server were started now."""
    command = (str(installed.programs / "postgres"), "-D", str(data), "-c", f"config_file={installed.config}")
    switch = await asyncio.to_thread(as_user, installed.user)
    return (await read_output(run, *switch, *command, "-c", f"data_directory={data}", "-C", name)).strip()


def _permission_findings(data: Path) -> Iterator[Finding]:
    if data.stat().st_mode & 0o027:
        yield Finding(
            f"other users can access {data}, so PostgreSQL refuses to start", f"chmod 0700 {shell_word(data)}"
        )


def _autostart_findings(data: Path, version: str) -> Iterator[Finding]:
    """Yield a finding if Debian's start.conf for this data directory starts the server at boot."""
    config = debian_config(data, version)
    if config is None or not (start := config.with_name("start.conf")).exists():
        return
    lines = [line.partition("#")[0].strip() for line in user_paths.read_text(start).splitlines()]
    if "auto" in lines:
        problem = f"Debian starts the PostgreSQL cluster {version} {start.parent.name} automatically at boot"
        yield Finding(problem, f"change auto to manual in {start}", code="starts-at-boot")
