"""The base class of the database recovery kits, which starts, checks and stops a database server.

Invariants:
- Progress in a server's crash recovery extends the timeout of the restore, up to `timeouts.max_restore`.
- A server that rejects the check query or is in crash recovery is reported as UNKNOWN and causes no failover.
"""

from __future__ import annotations

import asyncio
import pwd
import signal
import time
from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar, Generic, TypeVar

from msgspec import Meta

from agent.core.model import Thing
from recovery_kits.contract import Check, CommandFailed, Finding, Kit, Same, Tools, WorksInPart
from recovery_kits.databases.server import DatabaseServer, as_user

START_GRACE_S = 1.0  # How long a starting server may have no process before it counts as exited.
RETRY_INTERVAL_S = 0.5  # The delay between attempts of the check query.
UNITS = Path("/etc/systemd/system")  # The directory in which `systemctl enable` creates its links.


@dataclass(frozen=True, kw_only=True)
class DatabaseParameters:
    """The parameters of the `postgresql` and `mariadb` kits."""

    data: Annotated[
        Path,
        Meta(description="The data directory, on the protected filesystem.", examples=["/mnt/data/db"]),
    ]
    config: Annotated[
        Path | None,
        Meta(
            description="The server's configuration file. Defaults to the file in `data` if there is one, "
            "and otherwise to the system's configuration, which is separate on each node."
        ),
    ] = None
    programs: Annotated[
        Path | None,
        Meta(
            description="The directory that contains the server and client executables. By default, it is "
            "detected automatically."
        ),
    ] = None
    user: Annotated[
        str | None,
        Meta(description="The user that runs the server. Defaults to the owner of `data`.", min_length=1),
    ] = None
    port: Annotated[
        int | None,
        Meta(description="The server's port. Defaults to the port in its configuration.", ge=1, le=65_535),
    ] = None
    query: Annotated[
        str,
        Meta(
            description="The SQL query of the health check, run as `user` on the local socket.", min_length=1
        ),
    ] = "SELECT 1"
    fast_within_ms: Annotated[
        int,
        Meta(
            description="How long a clean shutdown may take; at most half of `timeouts.remove` is used. "
            "After that, the server is stopped immediately and runs crash recovery at its next start.",
            ge=0,
            le=3_600_000,
        ),
    ] = 20_000


class MissingPrerequisiteError(Exception):
    """An error for a missing prerequisite of the database server on this node, with a suggested fix."""

    def __init__(self, problem: str, remedy: str) -> None:
        super().__init__(problem)
        self.problem, self.remedy = problem, remedy


@dataclass(frozen=True)
class Installation:
    """The operating system user and files with which a database server runs on this node."""

    user: str
    home: str

    @property
    def environment(self) -> dict[str, str]:
        """Return the environment variables for the database server and its client commands."""
        return {"HOME": self.home}

    def requirements(self) -> list[Same]:
        """Return the items that must match on another node for it to run the same database server."""
        return [Same("user", self.user)]


Installed = TypeVar("Installed", bound=Installation)


class DatabaseKit(Kit[DatabaseParameters], Generic[Installed]):
    """Base class for kits that run one database server whose data directory moves with the hierarchy."""

    brings, looks_at = (), ("files",)
    by_limits = True
    Parameters = DatabaseParameters
    program: ClassVar[str]  # The product name, such as "PostgreSQL".
    names: ClassVar[tuple[str, ...]]  # The possible names of the server's processes.
    title: ClassVar[str] = ""  # The title prefix of child processes, or "" for a single-process server.
    logs: ClassVar[Path]  # The distribution's log directory. If it is missing, the log is in `data`.

    def __init__(self, parameters: DatabaseParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        logs = self.logs if self.logs.is_dir() else parameters.data
        self.server = DatabaseServer(
            self.names, parameters.data, logs / f"kagemusha-{tools.tag}.log", parameters.user, self.title
        )

    @abstractmethod
    def _find_installation(self) -> Installed:
        """Locate the server's executables, configuration and user on this node.

        Blocks for a few milliseconds. Raise `MissingPrerequisiteError` if any of them is missing.
        """

    @abstractmethod
    async def _start(self, installed: Installed) -> None:
        """Start the database server in the background. Raise CommandFailed or OSError on failure."""

    @abstractmethod
    async def _run_query(self, installed: Installed, query: str) -> str | None:
        """Run `query` on the server, and return the error message, or "" if the query succeeds.

        Return None if the server is not accepting connections at all.
        """

    @abstractmethod
    async def _recovery_progress(self) -> str:
        """Describe the server's crash recovery, or return "" if it has not advanced since the last call."""

    @abstractmethod
    async def _stop_signals(self) -> Sequence[tuple[signal.Signals, float]]:
        """Return the signals that stop the server, in order, each with a timeout in seconds.

        The server is killed if it is still running after the last timeout.
        """

    @abstractmethod
    async def _config_findings(self, installed: Installed) -> list[Finding]:
        """Return findings for settings that could lose committed transactions or break a failover.

        May raise CommandFailed or OSError.
        """

    @abstractmethod
    def _unit_patterns(self) -> Sequence[str]:
        """Return glob patterns for the systemd units with which distributions start this kind of server.

        May block for a few milliseconds.
        """

    @classmethod
    def touches(cls, parameters: DatabaseParameters) -> tuple[Thing, ...]:
        """Return the data directory as the object that this resource manages on each node."""
        return (Thing(f"{cls.program} data {parameters.data}", local=True),)

    async def restore(self) -> None:
        """Start the server unless it is running, and wait until it answers the check query."""
        try:
            installed = await asyncio.to_thread(self._find_installation)
            if not await self.server.is_running():
                await self._start(installed)
            await self._wait_until_ready(installed)
        except MissingPrerequisiteError as missing:
            raise self.error("restore", f"{missing.problem} (fix: {missing.remedy})") from missing
        except (CommandFailed, OSError) as error:
            raise self.error("restore", str(error)) from error

    async def remove(self) -> None:
        """Shut the database server down cleanly, and kill it if the shutdown times out."""
        if not await self.server.processes():
            return
        for stop_signal, timeout_s in await self._stop_signals():
            if not await self.server.is_running():
                break
            await self.server.send_signal(stop_signal)
            if await self.server.wait_for_exit(timeout_s):
                return
            self.tools.log(f"{self.program} did not exit within {timeout_s:g} s of {stop_signal.name}")
        await self._kill("remove")

    async def force_remove(self) -> None:
        """Kill all server processes. Committed transactions are recovered from the log at the next start."""
        await self._kill("force-remove")

    async def quick_check(self) -> Check:
        """Run the check query on the database server.

        While the server runs but neither accepts connections nor makes recovery progress, retry until the
        agent's check timeout cancels this method.
        """
        while await self.server.processes():
            try:
                query_error = await self._run_query(
                    await asyncio.to_thread(self._find_installation), self.parameters.query
                )
            except (MissingPrerequisiteError, CommandFailed, OSError) as error:
                return Check.unknown(f"{self.program} is running, but the check query cannot be run: {error}")
            if query_error is not None:
                return Check.unknown(_describe_rejection(query_error)) if query_error else Check.ok()
            if progress := await self._recovery_progress():
                return Check.unknown(f"{self.program} is not ready yet: {progress}")
            await asyncio.sleep(RETRY_INTERVAL_S)
        return Check.failed(f"{self.program} is not running")

    async def validate(self) -> list[Finding]:
        """Check that this node can start the server, that systemd does not, and that commits are durable."""
        return [*await self._validate_data(), *await asyncio.to_thread(self._enabled_units)]

    async def relies_on(self) -> list[Same]:
        """Return the executable, user and configuration files outside `data` that all nodes must share."""
        try:
            needed = await asyncio.to_thread(lambda: self._find_installation().requirements())
        except (MissingPrerequisiteError, OSError) as error:
            raise self.error("relies-on", str(error)) from error
        return [item for item in needed if not Path(item.name).is_relative_to(self.parameters.data)]

    def _enabled_units(self) -> list[Finding]:
        """Return a note for each enabled systemd unit that starts this kind of database server at boot.

        These are only notes, because the unit may belong to a different server on the same host.
        """
        units = {link.name for pattern in self._unit_patterns() for link in UNITS.glob(f"*.wants/{pattern}")}
        return [
            Finding(
                f"{unit} starts a database server at boot that may use this resource's data, port or socket",
                "unless the database server that starts at boot has its own data, port "
                f"and socket, run: systemctl disable --now {unit}",
                note=True,
            )
            for unit in sorted(units)
        ]

    async def _validate_data(self) -> list[Finding]:
        if not await asyncio.to_thread(self.parameters.data.exists):
            return []  # The data is present only on the node where its filesystem is mounted.
        try:
            return await self._config_findings(await asyncio.to_thread(self._find_installation))
        except MissingPrerequisiteError as missing:
            return [Finding(missing.problem, missing.remedy)]
        except (CommandFailed, OSError) as error:
            return [
                Finding(
                    f"cannot load the {self.program} configuration: {error}", "correct the configuration file"
                )
            ]

    def _shutdown_timeout_s(self) -> float:
        return min(self.parameters.fast_within_ms, self.tools.limits.remove_ms // 2) / 1_000

    async def _run_client(self, installed: Installed, *client: str) -> str:
        """Run a client command as the server's user, and return its error output, or "" if it succeeds."""
        try:
            await self.tools.run(*as_user(installed.user), *client, env=installed.environment)
        except CommandFailed as error:
            return error.output.strip() or f"{client[0]} exited with {error.code}"
        return ""

    async def _kill(self, action: str) -> None:
        try:
            await self.server.kill()
        except OSError as error:
            raise self.error(action, str(error)) from error

    async def _wait_until_ready(self, installed: Installed) -> None:
        """Wait until the server answers the check query, and report crash recovery progress in the meantime.

        Raise KitError if the server exits, and `WorksInPart` if it accepts connections but rejects the query.
        """
        last_seen_s = time.monotonic()
        while True:
            if await self.server.processes():
                last_seen_s = time.monotonic()
            elif time.monotonic() - last_seen_s > START_GRACE_S:
                raise self.error("restore", await self.server.log_tail())
            query_error = await self._run_query(installed, self.parameters.query)
            if query_error == "":
                return
            if query_error:
                raise WorksInPart(self.tools.tag, "restore", _describe_rejection(query_error))
            if progress := await self._recovery_progress():
                self.tools.progress(progress)
            await self.server.pause()


def server_user(data: Path, user: str | None) -> pwd.struct_passwd:
    """Return the passwd entry of `user`, or of the data directory's owner if `user` is None.

    Raise `MissingPrerequisiteError` if the user does not exist, and OSError if the directory cannot be read.
    """
    try:
        return pwd.getpwnam(user) if user else pwd.getpwuid(data.stat().st_uid)
    except KeyError as error:
        description = user or f"with the UID that owns {data}"
        raise MissingPrerequisiteError(
            f"this node has no user {description}", "create the user with the same UID as on the other nodes"
        ) from error


def _describe_rejection(query_error: str) -> str:
    return f"the database server accepts connections but rejected the health check: {query_error}"
