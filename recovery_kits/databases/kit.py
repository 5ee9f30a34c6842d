"""What the kits of database servers have in common: how one is started, asked, waited for and ended.

Invariants:
- a server that recovers is never ended for want of time while it goes on;
- a server that refuses a connection, or that recovers, is no failure: it moves nothing.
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

UNSEEN_S = 1.0  # between the command that starts it and its first process
AGAIN_S = 0.5  # between two questions of a check
UNITS = Path("/etc/systemd/system")  # `systemctl enable` makes its links there


@dataclass(frozen=True, kw_only=True)
class DatabaseParameters:
    """What can be set of each of them."""

    data: Annotated[
        Path,
        Meta(description="The data directory, on the protected filesystem.", examples=["/mnt/data/db"]),
    ]
    config: Annotated[
        Path | None,
        Meta(
            description="Its configuration file. Without: the one in `data`, else the system's, of which "
            "each node has its own."
        ),
    ] = None
    programs: Annotated[
        Path | None,
        Meta(description="The folder of the server's program and its client; found by default."),
    ] = None
    user: Annotated[
        str | None, Meta(description="The user that runs it; by default the owner of `data`.", min_length=1)
    ] = None
    port: Annotated[
        int | None, Meta(description="Its port; without: the configuration's.", ge=1, le=65_535)
    ] = None
    query: Annotated[
        str, Meta(description="What a check asks, as `user` on the local socket.", min_length=1)
    ] = "SELECT 1"
    fast_within_ms: Annotated[
        int,
        Meta(
            description="How long a clean stop may take; at most half of `limits.remove`. After that it is "
            "ended at once, and recovers when it starts.",
            ge=0,
            le=3_600_000,
        ),
    ] = 20_000


class Missing(Exception):
    """What this node lacks, and what to do about it."""

    def __init__(self, problem: str, remedy: str) -> None:
        super().__init__(problem)
        self.problem, self.remedy = problem, remedy


@dataclass(frozen=True)
class Installation:
    """What is on this node to run a server with."""

    user: str
    home: str

    @property
    def environment(self) -> dict[str, str]:
        """Of its commands."""
        return {"HOME": self.home}

    def needs(self) -> list[Same]:
        """What another node must have alike to run the same server."""
        return [Same("user", self.user)]


Installed = TypeVar("Installed", bound=Installation)


class DatabaseKit(Kit[DatabaseParameters], Generic[Installed]):
    """One server on data that moves."""

    brings, looks_at = (), ("files",)
    by_limits = True
    Parameters = DatabaseParameters
    program: ClassVar[str]  # "PostgreSQL"
    names: ClassVar[tuple[str, ...]]  # of its processes
    title: ClassVar[str] = ""  # what its processes call themselves, but for the first one; "": there is one
    logs: ClassVar[Path]  # where the distribution's own server has its log, if that folder exists

    def __init__(self, parameters: DatabaseParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        logs = self.logs if self.logs.is_dir() else parameters.data
        self.server = DatabaseServer(
            self.names, parameters.data, logs / f"kagemusha-{tools.tag}.log", parameters.user, self.title
        )

    @abstractmethod
    def _find(self) -> Installed:
        """What it is started with; blocks for milliseconds. Raises Missing."""

    @abstractmethod
    async def _start(self, installed: Installed) -> None:
        """Start it. Raises CommandFailed, OSError."""

    @abstractmethod
    async def _refusal(self, installed: Installed, query: str) -> str | None:
        """Why it doesn't answer this; "" if it does, None while it takes no connections at all."""

    @abstractmethod
    async def _progress(self) -> str:
        """What its recovery does; "" if it has done nothing since the last look."""

    @abstractmethod
    async def _ways_to_stop(self) -> Sequence[tuple[signal.Signals, float]]:
        """Signals, each with the seconds that it has; after the last one the server is killed."""

    @abstractmethod
    async def _findings(self, installed: Installed) -> list[Finding]:
        """What would make it lose what it has acknowledged. Raises CommandFailed, OSError."""

    @abstractmethod
    def _units(self) -> Sequence[str]:
        """Patterns of the units by which a distribution starts such a server; blocks for milliseconds."""

    @classmethod
    def touches(cls, parameters: DatabaseParameters) -> tuple[Thing, ...]:
        """The data."""
        return (Thing(f"{cls.program} data {parameters.data}", local=True),)

    async def restore(self) -> None:
        """Start it unless it runs, and return when it has recovered and answers."""
        try:
            installed = await asyncio.to_thread(self._find)
            if not await self.server.runs():
                await self._start(installed)
            await self._until_ready(installed)
        except Missing as missing:
            raise self.error("restore", f"{missing.problem}: {missing.remedy}") from missing
        except (CommandFailed, OSError) as problem:
            raise self.error("restore", str(problem)) from problem

    async def remove(self) -> None:
        """Stop it cleanly; kill it where that takes too long."""
        if not await self.server.processes():
            return
        for number, within_s in await self._ways_to_stop():
            if not await self.server.runs():
                break
            await self.server.send(number)
            if await self.server.gone_within(within_s):
                return
            self.tools.log(f"it hasn't ended {within_s:g} s after {number.name}")
        await self._kill("remove")

    async def force_remove(self) -> None:
        """Kill all of its processes. What was acknowledged is in its log, and recovered when it starts."""
        await self._kill("force-remove")

    async def quick_check(self) -> Check:
        """Ask the query. What isn't answered is asked again until the check's own limit is over."""
        while await self.server.processes():
            try:
                refusal = await self._refusal(await asyncio.to_thread(self._find), self.parameters.query)
            except (Missing, CommandFailed, OSError) as problem:
                return Check.unknown(f"it runs, and can't be asked: {problem}")
            if refusal is not None:
                return Check.unknown(_in_part(refusal)) if refusal else Check.ok()
            if progress := await self._progress():
                return Check.unknown(f"it isn't ready: {progress}")
            await asyncio.sleep(AGAIN_S)
        return Check.failed("it doesn't run")

    async def validate(self) -> list[Finding]:
        """This node can start it, nothing else does, and it keeps what it acknowledges."""
        return [*await self._validate_data(), *await asyncio.to_thread(self._enabled_units)]

    async def relies_on(self) -> list[Same]:
        """Its programs, its user, and configuration that doesn't come along with the data."""
        try:
            needed = await asyncio.to_thread(lambda: self._find().needs())
        except (Missing, OSError) as problem:
            raise self.error("relies-on", str(problem)) from problem
        return [each for each in needed if not Path(each.name).is_relative_to(self.parameters.data)]

    def _enabled_units(self) -> list[Finding]:
        """Notes, for a unit may be that of another server beside this one."""
        units = {link.name for pattern in self._units() for link in UNITS.glob(f"*.wants/{pattern}")}
        return [
            Finding(
                f"{unit} starts a server at boot, which may take this one's data, port or socket",
                f"unless it has its own of each: systemctl disable --now {unit}",
                note=True,
            )
            for unit in sorted(units)
        ]

    async def _validate_data(self) -> list[Finding]:
        if not await asyncio.to_thread(self.parameters.data.exists):
            return []  # it comes with the filesystem
        try:
            return await self._findings(await asyncio.to_thread(self._find))
        except Missing as missing:
            return [Finding(missing.problem, missing.remedy)]
        except (CommandFailed, OSError) as problem:
            return [Finding(f"its configuration can't be used: {problem}", "correct it")]

    def _clean_stop_s(self) -> float:
        return min(self.parameters.fast_within_ms, self.tools.limits.remove_ms // 2) / 1_000

    async def _ask(self, installed: Installed, *client: str) -> str:
        """Run a client as the server's user; what it complains of, "" if of nothing."""
        try:
            await self.tools.run(*as_user(installed.user), *client, env=installed.environment)
        except CommandFailed as failed:
            return failed.output.strip() or f"{client[0]} exited with {failed.code}"
        return ""

    async def _kill(self, action: str) -> None:
        try:
            await self.server.kill()
        except OSError as problem:
            raise self.error(action, str(problem)) from problem

    async def _until_ready(self, installed: Installed) -> None:
        seen_s = time.monotonic()
        while True:
            if await self.server.processes():
                seen_s = time.monotonic()
            elif time.monotonic() - seen_s > UNSEEN_S:
                raise self.error("restore", await self.server.last_words())
            refusal = await self._refusal(installed, self.parameters.query)
            if refusal == "":
                return
            if refusal:
                raise WorksInPart(self.tools.tag, "restore", _in_part(refusal))
            if progress := await self._progress():
                self.tools.progress(progress)
            await self.server.pause()


def owner(data: Path, user: str | None) -> pwd.struct_passwd:
    """That user, or else who owns the data. Raises Missing, OSError."""
    try:
        return pwd.getpwnam(user) if user else pwd.getpwuid(data.stat().st_uid)
    except KeyError as unknown:
        whom = user or f"who owns {data}"
        raise Missing(f"this node has no user {whom}", "make it, with the same number") from unknown


def _in_part(refusal: str) -> str:
    return f"it takes connections, but not this one: {refusal}"
