"""The `container` recovery kit: runs one Podman or Docker container on the active node.

Invariants:
- The container exists only on the node where it is in service: `restore` creates it from its image, and
  `remove` deletes it. No engine can therefore start it at boot, and persistent data must be on volumes.
- No image is ever pulled. `validate` reports a missing image before a failover needs it.
- An unresponsive engine does not count as a failure of the container.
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
from recovery_kits.container.engine import ENGINE_ERROR_CODE, ContainerState, inspect_container
from recovery_kits.contract import Check, CommandFailed, Finding, Kit, KitError

POLL_INTERVAL_S = 0.5
# The `run` options that this kit controls.
RESERVED_OPTIONS = ("--name", "--restart", "--rm", "--pull", "--detach", "-d")
# After a power failure, Podman's storage may still reserve the name of a container that Podman does not list.
_ENGINE_OPTIONS = {"podman": ("--replace",), "docker": ()}
_LOG_TAIL_LINES = "3"


@dataclass(frozen=True, kw_only=True)
class ContainerParameters:
    """The `container` kit's parameters."""

    name: Annotated[
        str,
        Meta(
            description="The name of the container, which is the same on every node.",
            pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]*$",
        ),
    ]
    image: Annotated[
        str,
        Meta(
            description="The container image, with a tag or digest. It must already be present on every "
            "node, because it is never pulled.",
            pattern=r"^[^-\s]\S*$",
            examples=["registry.example.com/shop:7.1"],
        ),
    ]
    engine: Annotated[Literal["podman", "docker"], Meta(description="The container engine to use.")] = (
        "podman"
    )
    options: Annotated[
        tuple[str, ...],
        Meta(
            description="Additional options for `podman run` or `docker run`, one argument per string.",
            examples=["--network=host"],
        ),
    ] = ()
    command: Annotated[
        tuple[str, ...],
        Meta(description="The command to run in the container, with its arguments. Defaults to the image's."),
    ] = ()
    check: Annotated[
        tuple[str, ...],
        Meta(
            description="A health check command that runs inside the container and exits with 0 if the "
            "application works. Without it, only the container's state is checked."
        ),
    ] = ()
    stop_within_ms: Annotated[
        int,
        Meta(
            description="How long the container may take to stop gracefully before it is killed. At most "
            "half of `timeouts.remove` is used.",
            ge=0,
            le=3_600_000,
        ),
    ] = 10_000

    def __post_init__(self) -> None:
        """Raise BadParameter if `options` contains an option that this kit controls."""
        for option in self.options:
            if (flag := option.partition("=")[0]) in RESERVED_OPTIONS:
                raise BadParameter(
                    "options", f"remove {flag}: Kagemusha controls how and where the container is started"
                )


class ContainerKit(Kit[ContainerParameters]):
    """Creates, checks and deletes one Podman or Docker container."""

    kind = "container"
    brings, looks_at = (), ()
    by_limits = True
    summary = "a Podman or Docker container"
    _main_pid = 0  # The PID of the container's main process at the last inspection, or 0.
    Parameters = ContainerParameters

    @classmethod
    def touches(cls, parameters: ContainerParameters) -> tuple[Thing, ...]:
        """Return the container's name and its definition as the objects that this resource manages.

        Because the definition is included, a change of image, options or command replaces the container.
        """
        definition = " ".join((*parameters.options, parameters.image, *parameters.command))
        return tuple(
            Thing(f"{parameters.engine} container {identity}", local=True)
            for identity in (parameters.name, f"{parameters.name} of {definition}")
        )

    @classmethod
    def notes(cls, parameters: ContainerParameters) -> tuple[str, ...]:
        """Warn if the image has no tag or the tag `latest`, which may resolve differently on each node."""
        tag = parameters.image.rpartition("/")[2].partition(":")[2]
        if tag not in {"", "latest"}:
            return ()
        return (f"{parameters.image} may be a different image on each node. Use a fixed tag or a digest.",)

    async def restore(self) -> None:
        """Create and start the container unless it is already running, and wait until its check passes."""
        parameters, state = self.parameters, await self._inspect_or_raise("restore")
        if state is None or state.failure_reason:
            if state is not None:
                await self._delete("restore")
            fixed_options = (
                "--detach",
                "--restart=no",
                "--pull=never",
                f"--name={parameters.name}",
                *_ENGINE_OPTIONS[parameters.engine],
            )
            await self._run_engine(
                "restore", "run", *parameters.options, *fixed_options, parameters.image, *parameters.command
            )
        last_reason = ""
        while reason := await self._not_ready_reason("restore"):
            if reason != last_reason:
                self.tools.log(last_reason := reason)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def remove(self) -> None:
        """Stop the container gracefully, and delete it."""
        if await self._inspect_or_raise("remove") is not None:
            timeout_s = min(self.parameters.stop_within_ms, self.tools.limits.remove_ms // 2) // 1_000
            await self._try_engine("remove", "stop", "-t", str(timeout_s), self.parameters.name)
            await self._delete("remove")

    async def force_remove(self) -> None:
        """Kill the container, and delete it."""
        if await self._inspect_or_raise("force-remove") is not None:
            await self._try_engine("force-remove", "kill", self.parameters.name)
            await self._delete("force-remove")

    async def quick_check(self) -> Check:
        """Check that the container is running, and run the configured `check` command inside it."""
        parameters, state_check = self.parameters, await self._check_state()
        if state_check.why or not parameters.check:
            return state_check
        try:
            await self.tools.run(parameters.engine, "exec", parameters.name, *parameters.check)
        except CommandFailed as error:
            reason = f"{' '.join(parameters.check)} exited with {error.code}: {error.output.strip()}"
            if error.code == ENGINE_ERROR_CODE:
                return Check.unknown(reason)
            # Docker also exits with 1 if its daemon has stopped in the meantime, so inspect the state again.
            state_check = await self._check_state()
            return state_check if state_check.why else Check.failed(reason)
        except OSError as error:
            return Check.unknown(f"cannot run {parameters.engine}: {error}")
        return Check.ok()

    def processes(self) -> Collection[int]:
        """Return the PID of the container's main process, if it was running at the last inspection."""
        return (self._main_pid,) if self._main_pid else ()

    async def validate(self) -> list[Finding]:
        """Check that the container engine is installed and responds, and that the image is on this node."""
        engine, image = self.parameters.engine, self.parameters.image
        if find_program(engine) is None:
            return [
                Finding(
                    f"{engine} is not installed",
                    "install the container engine (Debian package: podman or docker.io), or correct `engine`",
                )
            ]
        try:
            await self.tools.run(engine, "ps", "--quiet")
        except (CommandFailed, OSError) as error:
            return [Finding(f"{engine} is not responding: {error}", f"systemctl enable --now {engine}")]
        try:
            await self.tools.run(engine, "image", "inspect", "--format", "{{.Id}}", image)
        except (CommandFailed, OSError):
            return [Finding(f"the image {image} is not present on this node", f"{engine} pull {image}")]
        return []

    async def _check_state(self) -> Check:
        """Check the container's state as the engine reports it, without running the `check` command."""
        parameters = self.parameters
        try:
            state = await self._inspect()
        except (CommandFailed, OSError, ValueError) as error:
            return Check.unknown(f"{parameters.engine} is not responding: {error}")
        if state is None:
            return Check.failed(f"the container {parameters.name} does not exist")
        return (
            Check.failed(f"{parameters.name}: {state.failure_reason}") if state.failure_reason else Check.ok()
        )

    async def _not_ready_reason(self, action: str) -> str:
        """Return why the starting container does not pass its check yet, or "" if it passes.

        Raise KitError, with the container's last log lines, if the container has failed or disappeared.
        """
        state = await self._inspect_or_raise(action)
        if state is None or state.failure_reason:
            reason = state.failure_reason if state else "the container was deleted while it was starting"
            raise self.error(action, "; ".join([reason, *await self._log_tail()]))
        return (await self.quick_check()).why

    async def _delete(self, action: str) -> None:
        delete = ("rm", "--force", self.parameters.name)
        # Retry once, because Podman may notice only during the first attempt that the process is gone.
        if not await self._try_engine(action, *delete):
            await self._run_engine(action, *delete)
        if (state := await self._inspect_or_raise(action)) is not None:
            raise self.error(
                action,
                f"the container {self.parameters.name} still exists after deletion (state: {state.status})",
            )

    async def _log_tail(self) -> list[str]:
        lines = list[str]()
        name, engine = self.parameters.name, self.parameters.engine
        try:
            await self.tools.run(engine, "logs", "--tail", _LOG_TAIL_LINES, name, log=lines.append)
        except (CommandFailed, OSError):
            return []
        return lines

    async def _inspect_or_raise(self, action: str) -> ContainerState | None:
        try:
            return await self._inspect()
        except (CommandFailed, OSError, ValueError) as error:
            raise self.error(action, f"{self.parameters.engine} is not responding: {error}") from error

    async def _inspect(self) -> ContainerState | None:
        """Inspect the container and record the PID of its main process. Errors from the engine propagate."""
        state = await inspect_container(self.tools.run, self.parameters.engine, self.parameters.name)
        self._main_pid = state.pid if state is not None and state.running else 0
        return state

    async def _try_engine(self, action: str, *arguments: str) -> bool:
        """Run an engine command and return whether it succeeded. A failure is only logged.

        Use this where the container may already have exited, and a later step verifies the result.
        """
        try:
            await self._run_engine(action, *arguments)
        except KitError as error:
            self.tools.log(str(error))
            return False
        return True

    async def _run_engine(self, action: str, *arguments: str) -> None:
        try:
            await self.tools.run(self.parameters.engine, *arguments, log=self.tools.log)
        except (CommandFailed, OSError) as error:
            raise self.error(action, str(error)) from error
