"""The `lb-health` recovery kit: answers a load balancer's health checks only on the active node.

Invariants:
- The resource is in service on a node if its responder process listens on the configured address and port. If
  only the path has changed, `attend` restarts the responder with the new path.
- `remove` returns only when no responder of the resource is left, whatever parameters it was started with.
- No action needs AWS.
- The agent's event loop never serves untrusted clients. The responder is a separate process, which keeps
  running when the agent exits.
"""

import asyncio
import os
import socket
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Annotated, Any, ClassVar

from msgspec import Meta

from agent.core.model import Thing
from agent.system.addresses import require_local
from agent.system.threads import ThreadPool
from recovery_kits.contract import Check, CommandFailed, Finding, Kit, Tools
from recovery_kits.lb_health import processes
from recovery_kits.lb_health.responder import ResponderConfig
from recovery_kits.linux.exhaustion import is_resource_exhaustion
from recovery_kits.linux.processes import PYTHON_FLAGS
from recovery_kits.sdk.results import last_lines

KILL_TIMEOUT_S = 5.0  # How long to wait for a killed responder to exit.
ALL_ADDRESSES = "0.0.0.0"  # noqa: S104 (AWS decides which of the node's addresses the load balancer probes)
_LOOPBACK = {ALL_ADDRESSES: "127.0.0.1", "::": "::1"}  # The address at which to probe each wildcard address.


@dataclass(frozen=True, kw_only=True)
class LbHealthParameters:
    """The `lb-health` kit's parameters."""

    port: Annotated[
        int,
        Meta(
            description="The port to which the target group sends its health checks.",
            ge=1,
            le=65_535,
            extra={"same_on_all_nodes": True},
        ),
    ]
    path: Annotated[
        str | None,
        Meta(
            description="The path of the HTTP health check, which is answered with status 200. Omit it for a "
            "TCP health check, which only opens a connection.",
            pattern=r"^/[!-~]*\Z",
            examples=["/health"],
            extra={"safe": True, "same_on_all_nodes": True},
        ),
    ] = None
    address: Annotated[
        IPv4Address | IPv6Address | None,
        Meta(
            description="The address on which to listen for health checks. Defaults to all IPv4 addresses of "
            "the node."
        ),
    ] = None


class LbHealthKit(Kit[LbHealthParameters]):
    """Runs a process that answers load balancer health checks, for example GET /health on port 8081."""

    kind = "lb-health"
    brings, looks_at = (), ("network devices",)
    summary = "answers a load balancer's health checks on the node where the hierarchy is in service"
    Parameters: ClassVar[type[Any]] = LbHealthParameters
    is_application = False

    def __init__(self, parameters: LbHealthParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        # Use a dedicated executor, because the default one may be busy with DNS lookups. A single thread
        # ensures that the work of a cancelled action finishes before that of the next action starts.
        self._thread = ThreadPool(1, self.kind)

    @classmethod
    def touches(cls, parameters: LbHealthParameters) -> tuple[Thing, ...]:
        """Return the TCP port on which the health check responder listens, which is local to each node."""
        return (
            Thing(f"port {parameters.port}{f' of {at}' if (at := parameters.address) else ''}", local=True),
        )

    async def restore(self) -> None:
        """Start the responder unless it already runs with the current parameters.

        Raise KitError if the responder cannot listen, for example because another process uses the port.
        """
        if await self._running_config() == self._desired_config:
            return
        await self._kill("restore")
        program = (sys.executable, *PYTHON_FLAGS, str(processes.PROGRAM))
        try:
            await self.tools.run(*program, self._owner, self._desired_config.to_json())
        except CommandFailed as error:
            raise self.error("restore", last_lines(error.output) or str(error)) from error
        except OSError as error:
            raise self.error("restore", str(error)) from error

    async def remove(self) -> None:
        """Kill this resource's responder and wait until it has exited. This needs no network access."""
        await self._kill("remove")

    async def quick_check(self) -> Check:
        """Check that the responder is running, and probe it in the same way as the load balancer does.

        This method has no timeout of its own. The agent detects a hung responder through the check timeout.
        """
        config = await self._running_config()
        if config is None:
            return Check.failed(f"the health check responder is not listening on port {self.parameters.port}")
        try:
            response = await _probe(config)
        except OSError as error:
            health = Check.unknown if is_resource_exhaustion(error) else Check.failed
            return health(
                f"cannot reach the health check responder on port {config.port}: {error.strerror or error}"
            )
        if config.path is not None and b" 200 " not in response.partition(b"\r\n")[0]:
            return Check.failed(
                f"the health check on port {config.port} did not return status 200: {response[:40]!r}"
            )
        return Check.ok()

    async def attend(self) -> None:
        """Restart the responder if the configured `path` has changed since the responder was started."""
        if await self._running_config() not in (None, self._desired_config):
            await self.restore()

    async def validate(self) -> list[Finding]:
        """Check that the port is free, or is already used by this resource's own responder."""
        config, tag = self._desired_config, self.tools.tag
        own_responders = await self._in_thread(lambda: processes.with_tag(tag))
        if any(responder.config and responder.config.port == config.port for responder in own_responders):
            return []
        family = socket.AF_INET6 if ":" in config.address else socket.AF_INET
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                require_local(ip_address(config.address))
                probe.bind((config.address, config.port))  # Without listen(), no client can connect.
            except OSError as error:
                reason = os.strerror(error.errno or 0)
                problem = f"cannot listen on {config.address} port {config.port}: {reason}"
                return [
                    Finding(
                        problem,
                        f"run `ss -ltnp sport = :{config.port}` to find the process that uses the port, or "
                        "set `address`",
                    )
                ]
        return []

    @property
    def _owner(self) -> str:
        """Return the owner ID that identifies this resource's responder process.

        It is unique on this host.
        """
        return str(self.tools.site.runtime_dir / self.kind / self.tools.tag)

    @property
    def _desired_config(self) -> ResponderConfig:
        parameters = self.parameters
        return ResponderConfig(str(parameters.address or ALL_ADDRESSES), parameters.port, parameters.path)

    async def _running_config(self) -> ResponderConfig | None:
        """Return the settings of this resource's responder on the configured address and port, or None.

        The responder's path may differ from the configured one.
        """
        for responder in await self._in_thread(lambda: processes.responders(self._owner)):
            if (
                responder.config
                and replace(responder.config, path=self.parameters.path) == self._desired_config
            ):
                return responder.config
        return None

    async def _kill(self, action: str) -> None:
        try:
            await self._in_thread(lambda: processes.kill(self._owner, KILL_TIMEOUT_S))
        except OSError as error:
            raise self.error(action, f"cannot stop the health check responder: {error}") from error

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)


async def _probe(config: ResponderConfig) -> bytes:
    """Send one health check to the responder and return the start of its response. May raise OSError."""
    host = _LOOPBACK.get(config.address, config.address)
    reader, writer = await asyncio.open_connection(host, config.port)
    try:
        if config.path is not None:
            writer.write(f"GET {config.path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
        return await reader.read(1_024)
    finally:
        writer.close()
