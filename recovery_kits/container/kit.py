"""One container of Podman or Docker.

Invariants:
- a container is there only where it is in service: `remove` deletes it, `restore` makes it from its image. So
  no engine starts it at boot, and what must last lies on volumes;
- nothing is pulled: an image that lacks is found by `validate`, not in a failover;
- an engine that doesn't answer is no failure of its container.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated, Literal

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.core.model import Thing
from agent.system.programs import find_program
from recovery_kits.container.engine import NO_ANSWER, State, look
from recovery_kits.contract import Check, CommandFailed, Finding, Kit, KitError

POLL_S = 0.5
OURS = ("--name", "--restart", "--rm", "--pull", "--detach", "-d")  # of `run`
# After a power cut Podman's storage may keep the name of a container that Podman doesn't list.
_BESIDES = {"podman": ("--replace",), "docker": ()}
_LAST_LINES = "3"


@dataclass(frozen=True, kw_only=True)
class ContainerParameters:
    """The `container` kit's parameters."""

    name: Annotated[
        str, Meta(description="The container's name, on every node.", pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]*$")
    ]
    image: Annotated[
        str,
        Meta(
            description="With a tag or digest. It must be on each node: none is pulled.",
            pattern=r"^[^-\s]\S*$",
            examples=["registry.example.com/shop:7.1"],
        ),
    ]
    engine: Annotated[Literal["podman", "docker"], Meta(description="Whose command runs it.")] = "podman"
    options: Annotated[
        tuple[str, ...], Meta(description="Of `podman run`, one string each.", examples=["--network=host"])
    ] = ()
    command: Annotated[
        tuple[str, ...], Meta(description="The program and its arguments; without: the image's.")
    ] = ()
    check: Annotated[
        tuple[str, ...],
        Meta(description="A command in the container that exits with 0 when it works. Without: it runs."),
    ] = ()
    stop_within_ms: Annotated[
        int,
        Meta(
            description="How long it may take to end by itself, before it is killed; at most half of "
            "`limits.remove`.",
            ge=0,
            le=3_600_000,
        ),
    ] = 10_000

    def __post_init__(self) -> None:
        """Raises BadParameter for options that the kit sets itself."""
        for option in self.options:
            if (word := option.partition("=")[0]) in OURS:
                raise BadParameter(
                    "options", f"leave out {word}: Kagemusha starts it, and only where it may run"
                )


class ContainerKit(Kit[ContainerParameters]):
    """A container, such as one of registry.example.com/shop:7.1."""

    kind = "container"
    brings, looks_at = (), ()
    by_limits = True
    summary = "a container of Podman or Docker"
    _main = 0  # the number of its first process, when the engine was last asked
    Parameters = ContainerParameters

    @classmethod
    def touches(cls, parameters: ContainerParameters) -> tuple[Thing, ...]:
        """The container, and what it is made of: another image is another container."""
        made_of = " ".join((*parameters.options, parameters.image, *parameters.command))
        return tuple(
            Thing(f"{parameters.engine} container {each}", local=True)
            for each in (parameters.name, f"{parameters.name} of {made_of}")
        )

    @classmethod
    def notes(cls, parameters: ContainerParameters) -> tuple[str, ...]:
        """A tag that moves is another image on each node."""
        tag = parameters.image.rpartition("/")[2].partition(":")[2]
        if tag not in {"", "latest"}:
            return ()
        return (f"{parameters.image} may be another image on each node: name it by a tag that stays",)

    async def restore(self) -> None:
        """Make it anew unless it runs, and return when it works."""
        given, state = self.parameters, await self._look("restore")
        if state is None or state.trouble:
            if state is not None:
                await self._delete("restore")
            how = (
                "--detach",
                "--restart=no",
                "--pull=never",
                f"--name={given.name}",
                *_BESIDES[given.engine],
            )
            await self._engine("restore", "run", *given.options, *how, given.image, *given.command)
        said = ""
        while why := await self._not_working("restore"):
            if why != said:
                self.tools.log(said := why)
            await asyncio.sleep(POLL_S)

    async def remove(self) -> None:
        """Stop it, and delete it."""
        if await self._look("remove") is not None:
            within_s = min(self.parameters.stop_within_ms, self.tools.limits.remove_ms // 2) // 1_000
            await self._try("remove", "stop", "-t", str(within_s), self.parameters.name)
            await self._delete("remove")

    async def force_remove(self) -> None:
        """Kill it, and delete it."""
        if await self._look("force-remove") is not None:
            await self._try("force-remove", "kill", self.parameters.name)
            await self._delete("force-remove")

    async def quick_check(self) -> Check:
        """Look whether it runs, and ask its check."""
        given, seen = self.parameters, await self._runs()
        if seen.why or not given.check:
            return seen
        try:
            await self.tools.run(given.engine, "exec", given.name, *given.check)
        except CommandFailed as problem:
            why = f"{' '.join(given.check)} exited with {problem.code}: {problem.output.strip()}"
            if problem.code == NO_ANSWER:
                return Check.unknown(why)
            seen = await self._runs()  # Docker exits with 1 also where its service has gone meanwhile
            return seen if seen.why else Check.failed(why)
        except OSError as problem:
            return Check.unknown(f"{given.engine} can't be run: {problem}")
        return Check.ok()

    def processes(self) -> Collection[int]:
        """The container's first."""
        return (self._main,) if self._main else ()

    async def validate(self) -> list[Finding]:
        """The engine answers, and has the image."""
        engine, image = self.parameters.engine, self.parameters.image
        if find_program(engine) is None:
            return [
                Finding(
                    f"{engine} isn't installed", "install it (Debian: podman, docker.io), or correct `engine`"
                )
            ]
        try:
            await self.tools.run(engine, "ps", "--quiet")
        except (CommandFailed, OSError) as problem:
            return [Finding(f"{engine} doesn't answer: {problem}", f"systemctl enable --now {engine}")]
        try:
            await self.tools.run(engine, "image", "inspect", "--format", "{{.Id}}", image)
        except (CommandFailed, OSError):
            return [Finding(f"this node doesn't have the image {image}", f"{engine} pull {image}")]
        return []

    async def _runs(self) -> Check:
        """As far as the engine knows."""
        given = self.parameters
        try:
            state = await self._state()
        except (CommandFailed, OSError, ValueError) as problem:
            return Check.unknown(f"{given.engine} doesn't answer: {problem}")
        if state is None:
            return Check.failed(f"there is no container {given.name}")
        return Check.failed(f"{given.name}: {state.trouble}") if state.trouble else Check.ok()

    async def _not_working(self, action: str) -> str:
        """Why it doesn't yet; "" when it does. Raises KitError when it won't."""
        state = await self._look(action)
        if state is None or state.trouble:
            trouble = state.trouble if state else "somebody has deleted it"
            raise self.error(action, "; ".join([trouble, *await self._last_words()]))
        return (await self.quick_check()).why

    async def _delete(self, action: str) -> None:
        delete = ("rm", "--force", self.parameters.name)
        if not await self._try(action, *delete):  # Podman may find out only now that its process is gone
            await self._engine(action, *delete)
        if (state := await self._look(action)) is not None:
            raise self.error(action, f"{self.parameters.name} was deleted, and is still {state.status}")

    async def _last_words(self) -> list[str]:
        lines = list[str]()
        name, engine = self.parameters.name, self.parameters.engine
        try:
            await self.tools.run(engine, "logs", "--tail", _LAST_LINES, name, log=lines.append)
        except (CommandFailed, OSError):
            return []
        return lines

    async def _look(self, action: str) -> State | None:
        try:
            return await self._state()
        except (CommandFailed, OSError, ValueError) as problem:
            raise self.error(action, f"{self.parameters.engine} doesn't answer: {problem}") from problem

    async def _state(self) -> State | None:
        """Raises what `look` raises."""
        state = await look(self.tools.run, self.parameters.engine, self.parameters.name)
        self._main = state.pid if state is not None and state.running else 0
        return state

    async def _try(self, action: str, *words: str) -> bool:
        """The same where a failure says little: the container may have ended. What counts comes next."""
        try:
            await self._engine(action, *words)
        except KitError as problem:
            self.tools.log(str(problem))
            return False
        return True

    async def _engine(self, action: str, *words: str) -> None:
        try:
            await self.tools.run(self.parameters.engine, *words, log=self.tools.log)
        except (CommandFailed, OSError) as problem:
            raise self.error(action, str(problem)) from problem
