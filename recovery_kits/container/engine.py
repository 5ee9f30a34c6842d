"""Inspects a container through the command-line interface that Podman and Docker have in common.

Invariant: a container counts as absent only if the engine returns an empty list for its name. If the engine
does not respond, an exception is raised instead.
"""

import msgspec

from agent.decoding import decode_json
from recovery_kits.container.main_process import MainProcess
from recovery_kits.contract import CommandFailed, Run
from recovery_kits.sdk.output import read_output

ENGINE_ERROR_CODE = (
    125  # The exit code for a failure of the engine itself, rather than of the container's command.
)


class ContainerHealth(msgspec.Struct, frozen=True):
    """The result of the image's own HEALTHCHECK. The status is "" if the image has none."""

    status: str = msgspec.field(name="Status", default="")


class ContainerState(msgspec.Struct, frozen=True):
    """A container's state, as reported by `podman container inspect` or its Docker equivalent."""

    status: str = msgspec.field(name="Status", default="")
    running: bool = msgspec.field(name="Running", default=False)
    paused: bool = msgspec.field(name="Paused", default=False)
    pid: int = msgspec.field(name="Pid", default=0)
    code: int = msgspec.field(name="ExitCode", default=0)
    out_of_memory: bool = msgspec.field(name="OOMKilled", default=False)
    health: ContainerHealth | None = msgspec.field(name="Health", default=None)

    @property
    def failure_reason(self) -> str:
        """Return why the container is not working according to the engine, or "" if it is healthy."""
        if self.paused:
            return "the container is paused"
        if self.status == "created":
            return "the container was created but never started"
        if not self.running:
            return (
                f"the container exited with code {self.code}{', out of memory' if self.out_of_memory else ''}"
            )
        # Podman relies on its monitor process, conmon, which may have died as well.
        if MainProcess.find(self.pid) is None:
            return "the engine reports the container as running, but its process no longer exists"
        return (
            "the image's health check is failing" if self.health and self.health.status == "unhealthy" else ""
        )


async def inspect_container(run: Run, engine: str, name: str) -> ContainerState | None:
    """Return the state of the named container, or None if it does not exist.

    Raise CommandFailed or OSError if the engine cannot be queried, and ValueError if its output is invalid.
    """
    try:
        output = await read_output(run, engine, "container", "inspect", "--format", "{{json .State}}", name)
    except CommandFailed:
        # A missing container and an unavailable engine differ only in the error text, so list the containers.
        pattern = name.replace(".", r"\.")
        listed = await read_output(run, engine, "ps", "--all", "--quiet", "--filter", f"name=^{pattern}$")
        if not listed.strip():
            return None
        raise
    return decode_json(output, type=ContainerState)
