"""Controls one HAProxy instance on this node: its processes, admin sockets and listening ports.

Invariants:
- Each command uses its own connection, which is half-closed after the command. HAProxy would otherwise wait
  indefinitely for the rest of an incomplete line.
- The running configuration is identified by the fingerprint that HAProxy reports, and not by the file on
  disk, which HAProxy may not have loaded. A random token after the fingerprint identifies each load.
- During a reload, the old and the new worker process share the admin socket, and either may receive a
  command. A reload is therefore complete only when the old process has stopped listening.
- Only the holder of `update_lock` starts or reloads HAProxy. Closing the ports or killing it needs no lock.
- If HAProxy's state cannot be determined, the kit kills HAProxy, which guarantees that it serves no clients.
"""

import asyncio
import os
import pwd
import re
import secrets
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path

from agent.config.toml.host_port import HostPort
from agent.system.files.atomic_file import replace_file
from agent.system.processes import procfs
from recovery_kits.contract import Tools
from recovery_kits.haproxy.configuration import USER, ProxyInstance
from recovery_kits.haproxy.locks import shared_lock
from recovery_kits.haproxy.setup import ProxySetup
from recovery_kits.haproxy.updates.server_state import EMPTY_STATE, render_state_file
from recovery_kits.linux import processes
from recovery_kits.linux.sockets import listening, listens_on_path

PROGRAM = "haproxy"
_MEMORY_DIRECTORY = "/dev/shm"  # noqa: S108 (unlike a disk, it cannot hang)
_KILL_TIMEOUT_S = 5.0
_RELOAD_TIMEOUT_S = 60.0  # Thousands of backends with TLS take many seconds to load.
_COMMAND_TIMEOUT_S = 30.0
_MAX_LINE_BYTES = 8_000  # A line of commands must fit into one of HAProxy's 16 KiB buffers.
_OLD_WORKERS_TIMEOUT_S = 1.0
_POLL_INTERVAL_S = 0.02
# In about 1 of 800 attempts, HAProxy 2.6 reports a port as closed but still accepts connections on it.
_MAX_ATTEMPTS = 3
_RUNNING_DESCRIPTION = re.compile(r"^description: (.*)$", re.MULTILINE)  # In the output of `show info`.
_WRITTEN_DESCRIPTION = re.compile(r"^    description '(.*)'$", re.MULTILINE)  # In haproxy.cfg.
_CURRENT_WORKER = re.compile(r"^Pid: (\d+)$", re.MULTILINE)
_WORKER = re.compile(r"^(\d+)\s+worker\s", re.MULTILINE)


class Proxy:
    """Controls an HAProxy instance with one frontend. Commands raise OSError if HAProxy is unreachable."""

    def __init__(self, instance: ProxyInstance, ports: Collection[HostPort], tools: Tools) -> None:
        self._instance, self._tools = instance, tools
        self._ports = frozenset(ports)
        self._sent_at_s = list[float]()  # When each command that has no response yet was sent, oldest first.
        self.last_worker: int | None = None  # The PID of the worker process that responded last.
        self._reload_deadline_s = 0.0

    def update_lock(self) -> asyncio.Lock:
        """Return the lock that serializes the updates of this HAProxy instance."""
        return shared_lock(self._instance.directory)

    @property
    def waiting_s(self) -> float:
        """Return for how long the oldest unanswered command has been waiting, or 0 if there is none."""
        return time.monotonic() - self._sent_at_s[0] if self._sent_at_s else 0.0

    @property
    def is_reloading(self) -> bool:
        """Return whether a reload has begun, and has neither finished nor timed out."""
        return time.monotonic() < self._reload_deadline_s

    async def running_fingerprint(self) -> str | None:
        """Return the fingerprint of HAProxy's running configuration, or None if HAProxy is not running."""
        description = await self._running_description()
        return None if description is None else description.partition(" ")[0]

    async def execute(self, command: str) -> str:
        """Send a Runtime API command to HAProxy's current worker process, and return the response."""
        self._sent_at_s.append(sent_at_s := time.monotonic())
        try:
            return await _send_command(self._instance.admin_socket, command)
        finally:
            self._sent_at_s.remove(sent_at_s)

    async def execute_all(self, commands: Iterable[str]) -> str:
        """Send Runtime API commands in order over few connections, and return the concatenated responses."""
        lines = list[str]()
        for command in commands:
            if lines and len(lines[-1]) + len(command) < _MAX_LINE_BYTES:
                lines[-1] += f";{command}"
            else:
                lines.append(command)
        return "".join([await self.execute(line) for line in lines])

    async def execute_on_old_workers(self, command: str) -> list[str] | None:
        """Send a Runtime API command to each old HAProxy worker process, and return the responses.

        An old worker process was replaced by a reload and exits when its last connection closes. Return
        None if some process cannot be reached, for example during a reload.
        """
        master, responses = self._instance.master_socket, list[str]()
        with suppress(OSError):
            async with asyncio.timeout(_OLD_WORKERS_TIMEOUT_S):
                listing = await _send_command(master, "show proc")
                for pid in _WORKER.findall(listing.partition("# old workers")[2]):
                    responses.append(await _send_command(master, f"@!{pid} {command}"))
            return responses if listing else None
        return None

    async def kill_old_workers(self) -> None:
        """Kill the worker processes that reloads have replaced, and with them their connections."""
        # The master's `show proc` is not used, because the master does not respond just after a reload.
        async with asyncio.timeout(_OLD_WORKERS_TIMEOUT_S):
            worker = await self._current_worker()
        await asyncio.to_thread(self._kill_all_but, worker)

    async def check_config(self, content: bytes) -> None:
        """Validate a configuration with `haproxy -c`. Raise CommandFailed if it is invalid."""
        with scratch_directory() as directory:
            (file := directory / "haproxy.cfg").write_bytes(content)
            await self._tools.run(PROGRAM, "-c", "-L", self._tools.node, "-f", str(file))

    async def start(self, setup: ProxySetup, state: str = EMPTY_STATE) -> None:
        """Start HAProxy with `setup` and the server state file `state`, and return once it is listening.

        Raise CommandFailed with HAProxy's error output if it does not start, or OSError on a system error.
        """
        await self.kill()  # An unresponsive instance may still be running.
        await asyncio.to_thread(self._write_auxiliary_files, setup)
        await asyncio.to_thread(self._write_config, setup.render(_new_description(setup)), state)
        instance = self._instance
        master = f"{instance.master_socket},mode,600,level,admin"
        argv = (PROGRAM, "-W", "-D", "-L", self._tools.node, "-f", str(instance.configuration), "-S", master)
        await self._tools.start(*argv)

    async def reload(self, setup: ProxySetup) -> None:
        """Reload HAProxy without dropping connections, and return once only its new worker is listening.

        Raise CommandFailed if HAProxy rejects the configuration, or TimeoutError if the new worker process
        does not take over. In both cases, the previous one keeps serving. Raise OSError as soon as HAProxy
        has exited.
        """
        description = _new_description(setup)
        content = setup.render(description)
        await asyncio.to_thread(self._write_auxiliary_files, setup)
        await self.check_config(content)
        state = await asyncio.to_thread(
            render_state_file, await self.execute("show servers state"), setup.pools
        )
        old_worker = await self._current_worker()
        master = _master_of(old_worker)
        await asyncio.to_thread(self._write_config, content, state)
        # HAProxy continues the reload if this call is cancelled, so only success or a kill ends it early.
        # The signal is sent by a thread, which a cancellation does not stop either.
        self._reload_deadline_s = time.monotonic() + _RELOAD_TIMEOUT_S
        await _wait_during_reload(master, lambda: asyncio.to_thread(self._signal_reload, master))
        self._reload_deadline_s = time.monotonic() + _RELOAD_TIMEOUT_S
        await _wait_during_reload(master, lambda: self._is_replaced(old_worker, description))
        self._reload_deadline_s = 0.0

    async def record(self, setup: ProxySetup) -> None:
        """Write the files of a setup that was applied through the Runtime API, so that they match HAProxy."""
        if (description := await self._loaded_description()) is not None:
            await asyncio.to_thread(self._write_auxiliary_files, setup)
            await asyncio.to_thread(self._write_config, setup.render(description), EMPTY_STATE)

    async def kill(self) -> None:
        """Kill all processes of this HAProxy instance and wait until they exit. Raise OSError on failure."""
        self._reload_deadline_s = 0.0
        await asyncio.to_thread(
            lambda: processes.kill_all(PROGRAM, self._is_own, _KILL_TIMEOUT_S, _worker_uids())
        )

    async def has_processes(self) -> bool:
        """Return whether any process of this HAProxy instance exists, even one that does not respond."""
        return bool(await asyncio.to_thread(lambda: processes.running(PROGRAM, self._is_own, _worker_uids())))

    async def open_ports(self) -> bool:
        """Enable the frontend, and return whether HAProxy is now listening on all of its ports."""
        return await self._switch_frontend("enable", "disable", frozenset())

    async def close_ports(self) -> bool:
        """Disable the frontend, and return whether all of its ports are now closed."""
        return await self._switch_frontend("disable", "enable", self._ports)

    async def closed_ports(self) -> frozenset[HostPort]:
        """Return the configured ports on which no process is listening. Raise OSError if that is unknown."""
        return self._ports - await asyncio.to_thread(listening, self._ports)

    async def drop_clients(self) -> None:
        """Kill the client connections that remain after the ports were closed, using `ss --kill`.

        Raise CommandFailed or OSError on failure.
        """
        for endpoint in self._ports:
            is_wildcard = ip_address(endpoint.host).is_unspecified
            socket_filter = ("sport", "=", f":{endpoint.port}") if is_wildcard else ("src", str(endpoint))
            await self._tools.run("ss", "--kill", "--tcp", "--no-header", *socket_filter)

    async def is_config_loaded(self) -> bool:
        """Return whether HAProxy is running the configuration file that was written last.

        False means that HAProxy is not running, or that a reload may be pending.
        """
        return await self._loaded_description() is not None

    async def _loaded_description(self) -> str | None:
        """Return the description of the running configuration if it is the one that was written last."""
        running = await self._running_description()
        is_loaded = running is not None and running == await asyncio.to_thread(self._written_description)
        return running if is_loaded else None

    async def _running_description(self) -> str | None:
        try:
            info = await self.execute("show info")
        except FileNotFoundError, ConnectionRefusedError, ConnectionResetError:
            self.last_worker = None
            return None
        if worker := _CURRENT_WORKER.search(info):
            self.last_worker = int(worker[1])
        match = _RUNNING_DESCRIPTION.search(info)
        return match[1] if match else ""

    async def _current_worker(self) -> int:
        """Return the PID of the worker process that responds on the admin socket."""
        if (match := _CURRENT_WORKER.search(await self.execute("show info"))) is None:
            raise OSError("HAProxy did not report the PID of its worker process")
        return int(match[1])

    async def _is_replaced(self, old_worker: int, description: str) -> bool:
        """Return whether `description` has been loaded, and `old_worker` has closed the admin socket."""
        if await self._running_description() != description:
            return False
        return not await asyncio.to_thread(listens_on_path, old_worker, self._instance.admin_socket)

    async def _switch_frontend(
        self, command: str, opposite: str, expected_closed: Collection[HostPort]
    ) -> bool:
        """Enable or disable the frontend until exactly `expected_closed` is closed.

        Return whether that worked. Each retry first sends the opposite command, because HAProxy may already
        consider the frontend to be in the requested state.
        """
        for attempt in range(_MAX_ATTEMPTS):
            if attempt:
                await self.execute(f"{opposite} frontend {self._instance.frontend}")
            await self.execute(f"{command} frontend {self._instance.frontend}")
            if await self.closed_ports() == expected_closed:
                return True
        return False

    def _signal_reload(self, master: int) -> bool:
        """Tell the master process to reload. Return False if it is still finishing the previous reload.

        The master's socket is not used, because it can stop responding permanently: it serves ten clients,
        and may never release one whose command went to an old worker that was frozen or exiting.
        """
        for process in processes.running(PROGRAM, self._is_own):
            if process.pid == master and processes.has_signal_handler(master, signal.SIGUSR2):
                processes.send_signal(process, PROGRAM, signal.SIGUSR2)
                return True
        return False

    def _kill_all_but(self, worker: int) -> None:
        """Kill the processes of this instance, except for the current `worker` and the master."""
        master = _master_of(worker)

        def is_old(process: processes.Process) -> bool:
            return process.pid not in {worker, master} and self._is_own(process)

        processes.kill_all(PROGRAM, is_old, _KILL_TIMEOUT_S, _worker_uids())

    def _is_own(self, process: processes.Process) -> bool:
        return str(self._instance.configuration) in process.argv

    def _written_description(self) -> str | None:
        match = _WRITTEN_DESCRIPTION.search(self._instance.configuration.read_text())
        return match[1] if match else None

    def _write_auxiliary_files(self, setup: ProxySetup) -> None:
        for file, content in setup.files.items():
            replace_file(file, content)
        for file in set(self._instance.certificates.glob("[!.]*")) - setup.files.keys():
            file.unlink(missing_ok=True)

    def _write_config(self, content: bytes, state: str) -> None:
        replace_file(self._instance.state, state.encode())
        replace_file(self._instance.configuration, content)


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield a private temporary directory, which is in memory if possible."""
    parent = _MEMORY_DIRECTORY if os.access(_MEMORY_DIRECTORY, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="kagemusha-", dir=parent) as directory:
        yield Path(directory)


def _new_description(setup: ProxySetup) -> str:
    return f"{setup.fingerprint} {secrets.token_hex(4)}"


def _master_of(worker: int) -> int:
    try:
        return procfs.read_stat(worker).parent_pid
    except procfs.EXITED as error:
        raise OSError(f"its worker process {worker} has exited") from error


def _has_exited(pid: int) -> bool:
    try:
        return procfs.read_stat(pid).state == "Z"
    except procfs.EXITED:
        return True


def _worker_uids() -> list[int]:
    """Return the UID of HAProxy's worker processes in a list, or [] if the haproxy user does not exist."""
    with suppress(KeyError):
        return [pwd.getpwnam(USER).pw_uid]
    return []


async def _wait_during_reload(master: int, condition: Callable[[], Awaitable[bool]]) -> None:
    """Poll `condition` until it holds, because HAProxy does not report the progress of a reload."""
    deadline_s = time.monotonic() + _RELOAD_TIMEOUT_S
    while not await condition():
        if _has_exited(master):
            raise OSError("it exited during a reload")
        if time.monotonic() >= deadline_s:
            raise TimeoutError(f"the reload did not finish within {_RELOAD_TIMEOUT_S:g} s")
        await asyncio.sleep(_POLL_INTERVAL_S)


async def _send_command(socket: Path, command: str) -> str:
    """Send one command to an HAProxy admin socket, and return the complete response."""
    reader, writer = await asyncio.open_unix_connection(socket)
    try:
        writer.write(f"{command}\n".encode())
        writer.write_eof()
        async with asyncio.timeout(_COMMAND_TIMEOUT_S):
            return (await reader.read()).decode(errors="replace")
    except TimeoutError as error:
        raise TimeoutError(f"no response on {socket} within {_COMMAND_TIMEOUT_S:g} s") from error
    finally:
        writer.close()
