"""Inspects, starts and stops the kernel's NFS server and its two daemons, nfsdcld and rpc.mountd.

Invariants:
- The agent's own process never reads from /proc/fs/nfsd or the protected filesystem, because both can hang.
  Subprocesses do that instead, and can be abandoned if they hang.
- A server belongs to this resource if its nfsdcld uses the resource's state directory, or if it has one of
  the resource's exports. Any other server is left alone.
- A running server loses only exports that this resource has recorded as its own.
"""

import asyncio
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from agent.system.files import user_paths
from agent.system.threads import ThreadPool
from recovery_kits.contract import CommandFailed, Tools
from recovery_kits.filesystem.mounts import Mount, read_mounts
from recovery_kits.linux import processes
from recovery_kits.linux.processes import Process
from recovery_kits.linux.runtime_record import RuntimeRecord
from recovery_kits.nfs.parameters import NfsExport, NfsParameters
from recovery_kits.sdk.output import read_output

NFSD = "/proc/fs/nfsd"
KILL_TIMEOUT_S = 5.0  # How long a killed daemon may take to exit.
# For locks to survive a failover, NFS 3 would also need rpcbind, statd and lockd's state. An NFS 4.0
# client can lose its lock in the second of two failovers.
NO_NFS3_OPTIONS = ("--no-nfs-version", "3")
MIN_NFS41_OPTIONS = (*NO_NFS3_OPTIONS, "--no-nfs-version", "4.0")  # NFS 4.1 and later
# With NFS 2 or 3 enabled, rpc.mountd would listen on the network and need rpcbind.
MOUNTD = ("rpc.mountd", "--no-nfs-version", "2", *NO_NFS3_OPTIONS)
_PIPES = "/run/rpc_pipefs"  # The mount point of rpc_pipefs, unless it is already mounted elsewhere.
_SET_HOST_NAME_SCRIPT = 'printf %s "$0" >/proc/sys/kernel/hostname && exec "$@"'
_MAX_HOST_NAME_LENGTH = 64  # The maximum length of a host name, which the kernel uses as the server scope.
_EXPORTED = re.compile(r"(\S+)\s+(\S+)\(")  # a line of `exportfs -s`


@dataclass(frozen=True)
class ServerState:
    """The observed state of the NFS server, its daemons and this resource's exports on this host."""

    threads: int  # The number of server threads, or 0 if no server is running.
    tracker: bool  # This resource's nfsdcld, the client tracking daemon, is running.
    mountd: bool  # An rpc.mountd with this kit's command line is running.
    missing: tuple[NfsExport, ...]  # Absent exports, except new ones that `update_exports` can add.
    exported: bool  # At least one of this resource's exports is exported.

    @property
    def is_ours(self) -> bool:
        """Return whether this resource owns the NFS server: its nfsdcld or an export is active."""
        return self.tracker or self.exported

    @property
    def problem(self) -> str:
        """Return a description of the first missing component of the NFS server, or "" if none is missing."""
        if not self.threads:
            return "the NFS server is not running"
        if not self.tracker:
            return "nfsdcld is not running, so clients could not reclaim their locks after a failover"
        if not self.mountd:
            return "rpc.mountd is not running"
        if self.missing:
            return f"exports are missing: {', '.join(export.argument for export in self.missing)}"
        return ""


class NfsServer:
    """Controls the host's single kernel NFS server. Its methods raise CommandFailed and OSError."""

    def __init__(self, parameters: NfsParameters, tools: Tools) -> None:
        self._parameters, self._run, self._log = parameters, tools.run, tools.log
        self._tools, self._exports = tools, parameters.each_export()
        self._options = {export.argument: export.options for export in self._exports}
        # NFS 4.1 clients treat two servers as the same one only if both report the same scope and owner.
        self._scope = f"{tools.tag}.{tools.site.cluster}"[:_MAX_HOST_NAME_LENGTH]
        # With a single worker thread, the work of a cancelled action finishes before the next action's work.
        self._thread = ThreadPool(1, "nfs")

    async def inspect(self) -> ServerState:
        """Return the current state of the NFS server, its daemons and the exports."""
        before = self._read_record()  # `update_exports` may run while the list is being read.
        listed, after = await self._list_exports(), self._read_record()
        missing = tuple(export for export in self._exports if export.argument not in listed)
        if missing and before and not self.find_unmounted_path():
            settled = {name for name, options in before.items() if options and after.get(name)}
            missing = tuple(export for export in missing if export.argument in settled)
        return ServerState(
            threads=await self._threads(),
            tracker=await self._is_running("nfsdcld", self._is_tracker),
            mountd=await self._is_running("rpc.mountd", _is_mountd),
            missing=missing,
            exported=not listed.isdisjoint(self._options),
        )

    async def has_other_tracker(self) -> bool:
        """Return whether an nfsdcld runs that does not use this resource's state directory."""
        return await self._is_running("nfsdcld", lambda process: not self._is_tracker(process))

    def find_unmounted_path(self) -> str:
        """Return the first export or state path that is on the root filesystem, or "" if there is none.

        Such a path means that the protected filesystem is not mounted.
        """
        mounts = read_mounts()
        for path in (str(self._parameters.state), *(export.path for export in self._exports)):
            mount_points = [mount.mount_point for mount in mounts if mount.covers(path)]
            if max(mount_points, key=len, default="/") == "/":
                return path
        return ""

    async def prepare(self) -> None:
        """Load the nfsd module, mount nfsd and rpc_pipefs, and create the state and export directories."""
        if _find_mount("nfsd") is None:
            await self._run("modprobe", "nfsd")
            if _find_mount("nfsd") is None:  # systemd may have mounted it at once
                await self._run("mount", "-t", "nfsd", "nfsd", NFSD)
        if _find_mount("rpc_pipefs") is None:
            await self._run("mkdir", "-p", _PIPES)
            await self._run("mount", "-t", "rpc_pipefs", "rpc_pipefs", _PIPES)
        await self._require_root_links()
        await self._run("mkdir", "-p", "-m", "700", str(self._parameters.state))
        await self._run("mkdir", "-p", *dict.fromkeys(export.path for export in self._exports))

    async def _require_root_links(self) -> None:
        """Raise PermissionError if a user's link leads to a directory, which exportfs would then export."""
        for path in (str(self._parameters.state), *(export.path for export in self._exports)):
            await asyncio.to_thread(user_paths.resolve, Path(path))

    async def start_tracker(self) -> None:
        """Start nfsdcld, which stores the NFS server's client records on the protected filesystem."""
        pipes = _find_mount("rpc_pipefs")
        mount_point = pipes.mount_point if pipes is not None else _PIPES
        await self._run("nfsdcld", "-p", mount_point, "-s", str(self._parameters.state), log=self._log)

    async def start_mountd(self) -> None:
        """Start rpc.mountd, which answers the kernel's queries about which client may access which export."""
        await self._run(*MOUNTD, log=self._log)

    async def export(self, exports: Sequence[NfsExport], *, exclusive: bool) -> None:
        """Add `exports` to the NFS server.

        With `exclusive`, first remove all exports left by an earlier server.
        """
        if exclusive:
            await self._run("exportfs", "-au")
            self._write_record(self._options)
        for export in exports:
            await self._run("exportfs", "-i", "-o", export.options, export.argument, log=self._log)

    async def update_exports(self) -> None:
        """Apply changed exports to the running server. Raise ValueError if one cannot be exported."""
        recorded, wanted = self._read_record(), self._options
        if not recorded:  # Release 0.4.0 started the server. An upgrade must not change what its clients see.
            recorded = {name: wanted[name] for name in await self._list_exports() & wanted.keys()}
            self._write_record(recorded)
        if recorded == wanted:
            return
        if path := self.find_unmounted_path():
            raise ValueError(f"{path} is on the root filesystem")
        await self._require_root_links()
        changed = {name: "" for name in recorded | wanted if recorded.get(name) != wanted.get(name)}
        self._write_record(recorded | changed)  # This lets the next call finish or undo an interrupted one.
        for name in sorted(await self._list_exports() & (recorded.keys() - wanted.keys())):
            await self._run("exportfs", "-u", name, log=self._log)
        await self._run("mkdir", "-p", *dict.fromkeys(export.path for export in self._exports))
        intact = await self._list_exports() - changed.keys()  # An old `exportfs -u` matches path prefixes.
        await self.export([item for item in self._exports if item.argument not in intact], exclusive=False)
        if absent := wanted.keys() - await self._list_exports():
            raise ValueError(f"`exportfs -s` does not list {min(absent)}. Is its path a symbolic link?")
        self._write_record(wanted)

    async def start_threads(self) -> bool:
        """Start the NFS server threads, and return whether the kernel tracks clients through nfsdcld.

        rpc.nfsd runs in a UTS namespace with a fixed host name, so that the server has the same identity on
        every node.
        """
        seconds = (self._parameters.lease_ms // 1_000, self._parameters.grace_ms // 1_000)
        times = ("--lease-time", str(seconds[0]), "--grace-time", str(seconds[1]))
        serve = ("rpc.nfsd", *MIN_NFS41_OPTIONS, *times, str(self._parameters.threads))
        await self._run(
            "unshare", "--uts", "--", "sh", "-c", _SET_HOST_NAME_SCRIPT, self._scope, *serve, log=self._log
        )
        return _is_tracking()

    async def stop_threads(self) -> None:
        """Stop the NFS server threads.

        On return, all connections are closed and the server's state is released.
        """
        if _find_mount("nfsd") is not None:
            await self._run("rpc.nfsd", "0", log=self._log)

    async def unexport(self) -> None:
        """Remove all exports and flush the kernel's export cache, which keeps the filesystem busy."""
        await self._run("exportfs", "-au", log=self._log)
        self._write_record({})
        if _find_mount("nfsd") is not None:
            await self._run("exportfs", "-f", log=self._log)

    async def kill_daemons(self) -> None:
        """Kill rpc.mountd and then nfsdcld.

        The order matters, because nfsdcld identifies the server as belonging to this resource.
        """
        await self._in_thread(partial(processes.kill_all, "rpc.mountd", _is_mountd, KILL_TIMEOUT_S))
        await self._in_thread(partial(processes.kill_all, "nfsdcld", self._is_tracker, KILL_TIMEOUT_S))

    async def _list_exports(self) -> set[str]:
        listed = _EXPORTED.findall(await read_output(self._run, "exportfs", "-s"))
        return {NfsExport(path, client, "").argument for path, client in listed}

    def _read_record(self) -> dict[str, str]:
        """Return the options of each export that this resource has made, or "" for one that is changing."""
        lines = RuntimeRecord("nfs", self._tools).read().splitlines()  # Another instance may have written it.
        return {name: options for name, _, options in (line.partition(" ") for line in lines)}

    def _write_record(self, exports: dict[str, str]) -> None:
        RuntimeRecord("nfs", self._tools).write("\n".join(map(" ".join, exports.items())))

    async def _threads(self) -> int:
        if _find_mount("nfsd") is None:
            return 0
        return int(await read_output(self._run, "cat", f"{NFSD}/threads"))

    async def _is_running(self, name: str, predicate: processes.ProcessFilter) -> bool:
        loop = asyncio.get_running_loop()
        return bool(await loop.run_in_executor(self._thread, processes.running, name, predicate))

    async def _in_thread(self, work: partial[None]) -> None:
        await asyncio.get_running_loop().run_in_executor(self._thread, work)

    def _is_tracker(self, process: Process) -> bool:
        return process.argv[-2:] == ("-s", str(self._parameters.state))


def _is_mountd(process: Process) -> bool:
    return process.argv == MOUNTD


def _is_tracking() -> bool:
    """Return whether the kernel tracks NFS clients through nfsdcld.

    The kernel creates the pipe nfsd/cld when the server starts, and removes it if nfsdcld does not open it.
    """
    pipes = _find_mount("rpc_pipefs")
    return pipes is not None and Path(pipes.mount_point, "nfsd/cld").exists()


def _find_mount(type_: str) -> Mount | None:
    """Return the mount of a singleton kernel filesystem, such as nfsd, or None if it is not mounted."""
    return next((mount for mount in read_mounts() if mount.type == type_), None)


INSPECT_ERRORS = (CommandFailed, OSError, ValueError)  # The exceptions that `NfsServer.inspect` raises.
