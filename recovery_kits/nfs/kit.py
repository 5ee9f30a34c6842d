"""The recovery kit that exports a protected filesystem with the kernel's NFS server, with lock recovery.

Invariants:
- File handles stay valid after a failover, because each export has a fixed fsid.
- Clients see the same server on every node, because the NFS server scope and owner are derived from the
  resource's tag.
- The record of which clients may reclaim locks is stored on the protected filesystem.
- `remove` returns only when no server thread is left and the kernel holds no reference to the filesystem.
- An NFS server that this resource did not start is neither used nor stopped.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any, ClassVar

from agent.core.model import Thing
from recovery_kits.contract import Check, CommandFailed, Finding, Health, Kit, ServesClients, Tools
from recovery_kits.linux.connections import Address
from recovery_kits.linux.exhaustion import is_resource_exhaustion
from recovery_kits.nfs.call import PORT, null_call
from recovery_kits.nfs.parameters import NfsParameters
from recovery_kits.nfs.server import INSPECT_ERRORS, NfsServer, ServerState
from recovery_kits.nfs.validation import validate_host

_MAX_START_ATTEMPTS = (
    3  # The kernel waits only one second for nfsdcld, which may be too short on a busy host.
)
_LOOPBACK = "127.0.0.1"


class NfsKit(Kit[NfsParameters], ServesClients):
    """Exports directories of a protected filesystem over NFS, such as /mnt/DIR1/share to 10.0.0.0/16."""

    kind = "nfs"
    brings, looks_at = (), ()
    by_limits = True
    summary = "NFS 4.1 and 4.2 exports of a protected filesystem, whose clients keep their files and locks"
    Parameters: ClassVar[type[Any]] = NfsParameters

    @classmethod
    def touches(cls, parameters: NfsParameters) -> tuple[Thing, ...]:  # noqa: ARG003
        """Return the kernel's NFS server as the managed object. Each node has only one such server."""
        return (Thing("the NFS server", local=True),)

    @classmethod
    def client_ports(cls, parameters: NfsParameters, address: Address) -> tuple[int]:  # noqa: ARG003
        """Return the NFS port, on which the server listens at every address."""
        return (PORT,)

    def __init__(self, parameters: NfsParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._server = NfsServer(parameters, tools)

    async def restore(self) -> None:
        """Start nfsdcld, the exports, rpc.mountd and the server threads, unless they already run."""
        state = await self._inspect("restore")
        if state.threads and not state.is_ours:
            raise self.error(
                "restore", f"another NFS server is running on {self.tools.node}. Stop and disable it"
            )
        if path := self._server.find_unmounted_path():
            raise self.error(
                "restore", f"{path} is on the root filesystem. Check that the protected filesystem is mounted"
            )
        await self._run_step("restore", self._server.prepare())
        if not state.tracker:
            await self._run_step("restore", self._server.start_tracker())
        fresh = not state.threads
        exports = self.parameters.each_export() if fresh else state.missing
        await self._run_step("restore", self._server.export(exports, exclusive=fresh))
        if not state.mountd:
            await self._run_step("restore", self._server.start_mountd())
        if fresh:
            await self._start_threads()
        if problem := (await self._inspect("restore")).problem:
            raise self.error("restore", f"the commands that start the NFS server succeeded, but {problem}")

    async def remove(self) -> None:
        """Stop the NFS server threads, remove the exports and kill the daemons.

        This does not need the network.
        """
        state = await self._inspect("remove")
        if not state.is_ours:
            return
        await self._run_step("remove", self._server.stop_threads())
        await self._run_step("remove", self._server.unexport())
        await self._run_step("remove", self._server.kill_daemons())
        state = await self._inspect("remove")
        if state.threads or state.is_ours:
            raise self.error(
                "remove",
                "the NFS server was stopped but is running again. Check whether another service starts it",
            )

    async def quick_check(self) -> Check:
        """Check that nfsdcld, rpc.mountd and all exports are present, and that a NULL call succeeds.

        The call has no timeout of its own. The agent's timeout for the quick check detects a hung server.
        """
        check = Check.ok()
        try:
            if problem := (await self._server.inspect()).problem:
                return Check.failed(problem)
        except INSPECT_ERRORS as error:  # The NULL call can still show that the server is down.
            check = Check.unknown(f"cannot check the NFS server: {error}")
        try:
            await null_call(_LOOPBACK)
        except (OSError, ValueError) as error:
            health = Check.unknown if is_resource_exhaustion(error) else Check.failed
            return health(f"the NFS server does not respond on port {PORT}: {error}")
        return check

    async def recover(self) -> None:
        """Start any missing NFS components without disrupting clients.

        If the check then fails or times out, restart the whole server.
        """
        if (await self._inspect("recover")).threads:
            await self.restore()
            with suppress(TimeoutError):
                async with asyncio.timeout(self.tools.limits.check_ms / 1_000):
                    if (await self.quick_check()).health is not Health.FAILED:
                        return
        await super().recover()

    async def attend(self) -> None:
        """Apply a change of `exports` without restarting the server."""
        try:
            await self._server.update_exports()
        except INSPECT_ERRORS as error:
            raise self.error("attend", f"cannot apply `exports`, so a restart may fail: {error}") from error

    async def validate(self) -> list[Finding]:
        """Check the NFS programs and kernel module, that no other NFS server runs, and `state`'s location."""
        findings = await validate_host(self._server, self.tools.run)
        if export := self.parameters.find_writable_export_of_state():
            problem = (
                f"`state` is inside the export {export.path}, so a client can change the records with which "
                "clients reclaim their locks"
            )
            remedy = "set `state` to a directory of the protected filesystem that is outside the exports"
            findings.append(Finding(problem, remedy, key=("state",)))
        return findings

    async def _start_threads(self) -> None:
        for _ in range(_MAX_START_ATTEMPTS):
            if await self._run_step("restore", self._server.start_threads()):
                return
            await self._run_step("restore", self._server.stop_threads())
        raise self.error(
            "restore",
            "the kernel did not connect to nfsdcld, which requires Linux 5.2 or later. Check the kernel log",
        )

    async def _inspect(self, action: str) -> ServerState:
        try:
            return await self._server.inspect()
        except INSPECT_ERRORS as error:
            raise self.error(action, f"cannot check the NFS server: {error}") from error

    async def _run_step(self, action: str, step: Awaitable[bool | None]) -> bool | None:
        try:
            return await step
        except (CommandFailed, OSError) as error:
            raise self.error(action, str(error)) from error
