"""The `container` recovery kit: runs one Podman or Docker container on the active node.

Invariants:
- The container exists only on the node where it is in service: `restore` creates it from its image, and
  `remove` deletes it. No engine can therefore start it at boot, and persistent data must be on volumes.
- No image is ever pulled. `validate` reports a missing image before a failover needs it.
- An unresponsive engine does not count as a failure of the container, but a vanished process does.
- Without the engine, `remove` succeeds only if it is certain that nothing of the container runs.
"""

import asyncio
import re
import signal
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.toml.typed import FOLDED
from agent.core.enums import Action
from agent.core.model import MAX_PROLONGED_STOP_MS, Thing
from agent.core.text.output import join_output
from agent.decoding import decode_json
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.container.engine import ENGINE_ERROR_CODE, ContainerState, inspect_container
from recovery_kits.container.images import running_image, stored_image
from recovery_kits.container.main_process import MainProcess
from recovery_kits.contract import (
    Check,
    CommandFailed,
    Finding,
    Kit,
    KitError,
    TakeoverNeeds,
    Tools,
    VerifiesTakeover,
)
from recovery_kits.linux.runtime_record import RuntimeRecord
from recovery_kits.linux.shutdown import shutdown_deadline, wait_for_shutdown
from recovery_kits.sdk.log_lines import summarize_evidence
from recovery_kits.sdk.results import LAST_LINES, split_error
from recovery_kits.sdk.traces import LeavesTraces, Traces
from recovery_kits.sdk.workload import ShowsWorkload, Workload

LOG_LINES = 40  # The lines of a failed start that are searched for the decisive one.
POLL_INTERVAL_S = 0.5
# The share of `timeouts.quick_check` for which the engine may take to inspect the container. A hung engine
# would otherwise time out the check, which counts as a failure of the container.
INSPECT_TIMEOUT_SHARE = 0.75
INSPECT_EXITED_TIMEOUT_S = 5.0  # A shorter limit applies once the main process is known to have exited.
KILL_TIMEOUT_S = 5.0  # How long a killed container may take to exit.
# The `run` options that this kit controls.
RESERVED_OPTIONS = ("--name", "--restart", "--rm", "--pull", "--detach", "-d")
# After a power failure, Podman's storage may still reserve the name of a container that Podman does not list.
_ENGINE_OPTIONS = {"podman": ("--replace",), "docker": ()}


@dataclass(frozen=True, kw_only=True)
class ContainerParameters:
    """The `container` kit's parameters."""

    name: Annotated[
        str,
        Meta(
            description="The name of the container, which is the same on every node.",
            pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]*$",
            extra={"safe": True},
        ),
    ]
    image: Annotated[
        str,
        Meta(
            description="The container image, with a tag or digest. It must already be present on every "
            "node, because it is never pulled.",
            pattern=r"^[^-\s]\S*$",
            examples=["registry.example.com/shop:7.1"],
            extra={"safe": True, "rule": FOLDED},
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
            description="How long a stopping container may make no progress before it is killed. The whole "
            "stop may take half of `timeouts.remove`. Unless that is set, a planned stop may also take as "
            "long as this value or the option `--stop-timeout` allows.",
            ge=0,
            le=3_600_000,
            extra={"alias": "stop_timeout"},
        ),
    ] = 10_000

    def __post_init__(self) -> None:
        """Raise BadParameter if `options` contains an option that this kit controls."""
        for option in self.options:
            if (flag := option.partition("=")[0]) in RESERVED_OPTIONS:
                raise BadParameter(
                    "options", f"remove {flag}: Kagemusha controls how and where the container is started"
                )


class ContainerKit(Kit[ContainerParameters], VerifiesTakeover, ShowsWorkload, LeavesTraces):
    """Creates, checks and deletes one Podman or Docker container."""

    kind = "container"
    brings, looks_at = (), ()
    by_limits = True
    summary = "a Podman or Docker container"
    Parameters = ContainerParameters

    def __init__(self, parameters: ContainerParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._is_out_of_memory = False  # The result of the last inspection.
        # The main process that the container had when it was last seen running. The name is part of the
        # record's path, so that a reconfigured resource does not inherit the record of another container.
        self._record = RuntimeRecord(f"{self.kind}/{parameters.engine}-{parameters.name}", tools)
        self._main_pid = 0  # The PID of the container's main process at the last inspection, or 0.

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
            self._record.write("")  # Until the next inspection, an unknown process may be running.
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
        """Stop the container gracefully, and delete it. Kill it with a warning if its shutdown stalls."""
        await self._remove("remove", graceful=True)

    async def force_remove(self) -> None:
        """Kill the container, and delete it. If the engine hangs meanwhile, only kill the container."""
        timeout_s = None if self._main_process() is None else self.tools.limits.remove_ms / 2_000
        try:
            async with asyncio.timeout(timeout_s):
                await self._remove("force-remove", graceful=False)
        except TimeoutError:
            cause = self.error("force-remove", f"{self.parameters.engine} is not responding")
            await self._remove_without_engine(cause, None)

    async def recover(self) -> None:
        """Replace the container. Fail without delay if the engine does not respond, so that it can move."""
        if not await self._remove("recover", graceful=True):
            raise self.error("recover", f"{self.parameters.engine} is not responding")
        await self.restore()

    async def quick_check(self) -> Check:
        """Check that the container is running, and run the configured `check` command inside it."""
        parameters, state_check = self.parameters, await self._check_state()
        if state_check.why or not parameters.check:
            return state_check
        try:
            await self.tools.run(parameters.engine, "exec", parameters.name, *parameters.check)
        except CommandFailed as error:
            reason = f"{' '.join(parameters.check)} exited with {error.code}"
            # The container or Docker's daemon may have stopped in the meantime, so inspect the state again.
            if (state_check := await self._check_state()).why:
                return state_check
            result = Check.unknown if error.code == ENGINE_ERROR_CODE else Check.failed
            return result(reason, output=error.last_lines)
        except OSError as error:
            return Check.unknown(f"cannot run {parameters.engine}: {error}")
        return Check.ok()

    def processes(self) -> Collection[int]:
        """Return the PID of the container's main process, if it was running at the last inspection."""
        return (self._main_pid,) if self._main_pid else ()

    async def find_workload(self, action: Action) -> Workload:  # noqa: ARG002 (required by the interface)
        """Return the container's processes."""
        main = self._main_process()
        try:
            return Workload(
                await asyncio.to_thread(main.family, of_all_threads=True) if main is not None else ()
            )
        except OSError:
            return Workload()

    async def takeover_needs(self) -> TakeoverNeeds:
        """Return the ID of the running container's image, which a standby must have under the same name."""
        engine, name, image = self.parameters.engine, self.parameters.name, self.parameters.image
        return TakeoverNeeds(identity=await running_image(self.tools.run, engine, name, image))

    async def standby_identity(self) -> Mapping[str, str]:
        """Return the ID of the image from which this node would create the container."""
        return await stored_image(self.tools.run, self.parameters.engine, self.parameters.image)

    async def validate(self) -> list[Finding]:
        """Check that the container engine is installed and responds, and that the image is on this node."""
        engine, image = self.parameters.engine, self.parameters.image
        if await asyncio.to_thread(find_program, engine) is None:
            return [Finding(f"{engine} is not installed", f"{install_hint(engine)}, or correct `engine`")]
        try:
            await self.tools.run(engine, "ps", "--quiet")
        except (CommandFailed, OSError) as error:
            return [Finding(f"{engine} is not responding: {error}", f"systemctl enable --now {engine}")]
        try:
            await self.tools.run(engine, "image", "inspect", "--format", "{{.Id}}", image)
        except CommandFailed, OSError:
            return [Finding(f"the image {image} is not present on this node", f"{engine} pull {image}")]
        return []

    async def _remove(self, action: str, *, graceful: bool) -> bool:
        """Stop and delete the container, and return whether the engine responded."""
        deadline = shutdown_deadline(self.tools)
        try:
            state = await self._inspect_with_timeout()
        except (CommandFailed, OSError, ValueError) as error:
            cause = self.error(action, f"{self.parameters.engine} is not responding: {error}")
            await self._remove_without_engine(cause, deadline if graceful else None)
            return False
        if state is None:
            return True
        main = self._main_process()
        if main is not None and main.is_alive():
            if not graceful:
                self._report_kill("could not be stopped within timeouts.remove")
            if not (graceful and not state.paused and await self._stop(main, deadline)):
                await self._try_engine(action, "kill", self.parameters.name)
        try:
            await self._delete(action)
        except KitError:
            if main is None or not await asyncio.to_thread(main.is_container_gone):
                raise
            self.tools.log("the container has exited but cannot be deleted; the next restore replaces it")
        return True

    async def _remove_without_engine(self, cause: KitError, deadline: float | None) -> None:
        """Stop the container with signals, and raise `cause` unless it is then certain that nothing runs.

        `deadline` limits the graceful shutdown. With None, the container is killed immediately.
        """
        if (main := self._main_process()) is None:
            raise cause
        with suppress(PermissionError):  # The result is verified below.
            if deadline is not None:
                main.send_signal(signal.SIGTERM)
                await self._wait_for_shutdown(main, deadline)
            elif main.is_alive():
                self._report_kill("could not be stopped within timeouts.remove")
            main.send_signal(signal.SIGKILL)
            await wait_for_shutdown(
                main.family, stall_s=KILL_TIMEOUT_S, limit_s=KILL_TIMEOUT_S, authority=self.tools.authority
            )
        if not await asyncio.to_thread(main.is_container_gone):
            raise cause
        self._main_pid = 0
        self.tools.log(f"the container has exited but is not deleted, because {cause.reason}")

    async def _stop(self, main: MainProcess, deadline: float) -> bool:
        """Have the engine send the container's stop signal, and return whether the container then exited."""
        # The engine's timeout is only a backstop, because the engine cannot see the progress of a shutdown.
        timeout_s = str(max(self.tools.limits.remove_ms // 1_000, self._planned_limit_s()) + 1)
        stop = asyncio.create_task(self._try_engine("remove", "stop", "-t", timeout_s, self.parameters.name))
        exited = asyncio.create_task(self._wait_for_shutdown(main, deadline))
        try:
            done, _ = await asyncio.wait([stop, exited], return_when=asyncio.FIRST_COMPLETED)
            if stop in done and stop.result():
                return True
            if not await exited:
                main.send_signal(signal.SIGKILL)  # Podman refuses to kill a container that is stopping.
            return await stop
        except PermissionError:
            return False
        finally:
            stop.cancel()
            exited.cancel()
            await asyncio.wait([stop, exited])

    async def _wait_for_shutdown(self, main: MainProcess, deadline: float) -> bool:
        """Wait while the container's shutdown makes progress. Warn and return False if it must be killed."""
        started = time.monotonic()
        stall_s = min(self.parameters.stop_within_ms, self.tools.limits.remove_ms // 2) / 1_000
        limit_s = max(stall_s, deadline - started)
        if await wait_for_shutdown(
            main.family, stall_s=stall_s, limit_s=limit_s, authority=self.tools.authority
        ):
            return True
        while time.monotonic() - started < self._planned_limit_s():  # The agent ends a wait without activity.
            await asyncio.sleep(POLL_INTERVAL_S)
            if not main.is_alive():
                return True
        if stall_s:  # With a timeout of 0, the operator has asked for SIGKILL.
            waited_s = time.monotonic() - started
            setting = "half of timeouts.remove" if waited_s >= limit_s else "stop_timeout without progress"
            self._report_kill(f"was still running {waited_s:.0f} s after its stop signal ({setting})")
        return False

    def _planned_limit_s(self) -> int:
        """Return the container's own stop timeout if the running stop may use all of it, and otherwise 0."""
        if not self.parameters.stop_within_ms or not self.tools.planned_stops.may_continue(self.tools.tag):
            return 0
        values = re.findall(r"(?:^| )--stop-timeout[= ](-?\d{1,18})\b", " ".join(self.parameters.options))
        option_s = int(values[-1]) if values else 0
        if option_s < 0:  # The engine would wait forever.
            return MAX_PROLONGED_STOP_MS // 1_000
        return max(option_s, self.parameters.stop_within_ms // 1_000)

    def _report_kill(self, reason: str) -> None:
        self.tools.report_kill(f"the container {self.parameters.name} {reason}, so it is killed")

    def _main_process(self) -> MainProcess | None:
        """Return the main process that the container had when it was last seen running, if that is known."""
        try:
            return decode_json(self._record.read(), type=MainProcess)
        except msgspec.DecodeError:
            return None

    async def _check_state(self) -> Check:
        """Check the container's state as the engine reports it, without running the `check` command."""
        parameters = self.parameters
        try:
            state = await self._inspect_with_timeout()
        except (CommandFailed, OSError, ValueError) as error:
            reason, main = f"{parameters.engine} is not responding: {error}", self._main_process()
            if main is not None and await asyncio.to_thread(main.is_container_gone):
                return Check.failed(f"{parameters.name}: the container's process has exited, and {reason}")
            return Check.unknown(reason)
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
            lines = await self._log_tail()
            for line in lines:  # The stop that follows deletes the container's log.
                self.tools.log(line)
            output = summarize_evidence("\n".join(lines)) or "; ".join(lines[-LAST_LINES:])
            raise self.error(action, reason, output=output)
        check = await self.quick_check()
        return join_output(check.why, check.output)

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

    def traces(self) -> Traces:
        """Return the command that prints the container's log, and whether the container ran out of memory."""
        name = self.parameters.name
        return Traces(
            command=(self.parameters.engine, "logs", name, "--tail", str(LOG_LINES), "--since"),
            out_of_memory=name if self._is_out_of_memory else "",
        )

    async def _log_tail(self) -> list[str]:
        lines = list[str]()
        name, engine = self.parameters.name, self.parameters.engine
        try:
            await self.tools.run(engine, "logs", "--tail", str(LOG_LINES), name, log=lines.append)
        except CommandFailed, OSError:
            return []
        return lines

    async def _inspect_or_raise(self, action: str) -> ContainerState | None:
        try:
            return await self._inspect()
        except (CommandFailed, OSError, ValueError) as error:
            raise self.error(action, f"{self.parameters.engine} is not responding: {error}") from error

    async def _inspect_with_timeout(self) -> ContainerState | None:
        """Inspect the container, and raise TimeoutError before the agent would cancel a check or a remove."""
        limits, main = self.tools.limits, self._main_process()
        timeout_s = min(limits.check_ms * INSPECT_TIMEOUT_SHARE, limits.remove_ms / 4) / 1_000
        if main is not None and not main.is_alive():
            timeout_s = min(timeout_s, INSPECT_EXITED_TIMEOUT_S)
        try:
            async with asyncio.timeout(timeout_s):
                return await self._inspect()
        except TimeoutError:
            raise TimeoutError(f"the inspection timed out after {timeout_s:g} s") from None

    async def _inspect(self) -> ContainerState | None:
        """Inspect the container and record its main process. Errors from the engine propagate."""
        state = await inspect_container(self.tools.run, self.parameters.engine, self.parameters.name)
        # Podman reports a container that is stopping as not running, but still with its PID.
        main = MainProcess.find(state.pid) if state is not None and state.pid else None
        self._is_out_of_memory = state is not None and state.out_of_memory and not state.running
        self._main_pid = main.pid if main is not None else 0
        if main is not None:
            self._record.write(msgspec.json.encode(main).decode())
        elif (
            state is None
        ):  # The process of a deleted container says nothing about one that is created later.
            self._record.write("")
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
        except (CommandFailed, OSError) as error:  # The engine may repeat the container's environment.
            reason, output = split_error(error)
            raise self.error(action, reason, output=output) from error
