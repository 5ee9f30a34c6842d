"""A fork server that starts agents quickly, by importing their modules once in advance.

Imports are most of an agent's startup time. A forked agent runs the real `main` of `kage` with its own
arguments, environment and namespaces, and exits like any program. Its startup time, memory use and command
line differ from those of an executed `kage`, so the demo and the tests that measure these execute `kage`.

Invariants:
- The fork server has one thread and never runs an agent itself, so no agent inherits state from another.
- The test process starts the fork server after `reset_guard.cover`, and the server exits with that process.
"""

import atexit
import ctypes
import gc
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_S = 300.0  # Long, because the first start waits for the imports, possibly on a busy host.
MAX_REQUEST_BYTES = 1 << 17
PRELOADED_MODULES = (  # Preloaded modules. An agent imports any other module itself.
    *("agent.cli.main", "agent.cli.tools.offline", "agent.daemon.main", "agent.reconfig.file_watcher"),
    *(
        "agent.server.views.facade",
        "agent.server.main",
        "uvicorn.protocols.http.h11_impl",
        "agent.aws.client",
    ),
    *("agent.services.account.monitor", "agent.services.account.unused_routes"),
    *(f"recovery_kits.{kit}" for kit in ("filesystem", "generic", "ip", "route")),
)


class ForkedProcess:
    """A forked `kage ARGUMENTS` process, with the subset of the `subprocess.Popen` interface that tests
    use.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        env: Mapping[str, str],
        log: Path,
        *,
        namespace_pid: int | None = None,
        pid_file: str | None = None,
    ) -> None:
        """Ask the fork server to start the process, with its output appended to `log`.

        If `namespace_pid` is given, the process joins the namespaces of that process. If `pid_file` is given,
        a supervisor restarts the agent and writes the agent's pid to that file. `pid` and the exit code are
        then those of the supervisor.
        """
        self.args, self.returncode = list(arguments), None
        request = {"arguments": self.args, "env": dict(env), "beside": namespace_pid, "pid_file": pid_file}
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._replies, self._wait_lock = ours, threading.Lock()
        with theirs, log.open("ab") as output:
            socket.send_fds(
                _fork_server(), [json.dumps(request).encode()], [theirs.fileno(), output.fileno()]
            )
        ours.settimeout(TIMEOUT_S)
        if not (reply := ours.recv(100)):
            ours.close()
            raise OSError(f"the fork server did not start an agent: {log.read_text()[-2_000:]}")
        self.waiter_pid, self.pid = json.loads(reply)

    def poll(self) -> int | None:
        """Return the exit code, or None while the process is running."""
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float = TIMEOUT_S) -> int:
        """Wait for the process and return its exit code. Raise subprocess.TimeoutExpired on timeout."""
        with self._wait_lock:
            if self.returncode is None:
                self._replies.settimeout(timeout)
                try:
                    reply = self._replies.recv(100)
                except TimeoutError, BlockingIOError:
                    raise subprocess.TimeoutExpired(self.args, timeout) from None
                self._replies.close()
                self.returncode = int(reply) if reply else -signal.SIGKILL
            return self.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal to the process, unless it has already exited."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        """Send SIGTERM to the process."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL to the process."""
        self.send_signal(signal.SIGKILL)


@cache
def _fork_server() -> socket.socket:
    """Start the fork server on first use, and return the socket that is connected to it."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-m", "tests.support.forked"],
            cwd=ROOT,
            env={"LANG": "C.UTF-8"},
            stdin=theirs,
            stdout=subprocess.DEVNULL,
        )
    atexit.register(process.wait, TIMEOUT_S)
    atexit.register(ours.close)  # Exit handlers run in reverse order, so this precedes the wait.
    return ours


# The code below runs in the fork server and its descendants.


def _prepare() -> None:
    gc.disable()
    for name in PRELOADED_MODULES:
        import_module(name)
    # All later sessions reuse the model.
    import_module("agent.aws.setup").new_session().get_service_model("ec2")
    if os.geteuid() != 0:  # Only the host's root could inspect or freeze a non-dumpable agent.
        vars(import_module("agent.comm.keys"))["disable_core_dumps"] = lambda: None
    gc.freeze()
    gc.enable()
    assert threading.active_count() == 1


def _serve() -> tuple[dict[str, Any], socket.socket]:
    """Fork a child for each request. In the child, return the request and the socket for the reply.

    The child's stdout and stderr go to the log file of the request. The fork server itself never returns, and
    exits when the test process closes the connection.
    """
    for number in (signal.SIGCHLD, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            request, files, _, _ = socket.recv_fds(requests, MAX_REQUEST_BYTES, 2)
            if not request:
                os._exit(0)
            if os.fork() == 0:
                break
            for descriptor in files:
                os.close(descriptor)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    (reply_fd, log), devnull = files, os.open(os.devnull, os.O_RDONLY)
    for file, target in ((devnull, 0), (log, 1), (log, 2)):
        os.dup2(file, target)
    os.close(devnull)
    os.close(log)
    return json.loads(request), socket.socket(fileno=reply_fd)


def _enter_namespaces(pid: int) -> None:
    """Join the namespaces of the process `pid`, like nsenter. Only children enter the PID namespace."""
    kinds = ("user",) * (os.geteuid() != 0) + ("net", "uts", "ipc", "pid", "mnt")
    libc = ctypes.CDLL(None, use_errno=True)
    for file in [os.open(f"/proc/{pid}/ns/{kind}", os.O_RDONLY) for kind in kinds]:
        if libc.setns(file, 0) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter the namespaces of process {pid}")
        os.close(file)
    os.chdir(ROOT)


def _fork_and_report_exit(replies: socket.socket) -> None:
    """Fork, and return only in the child.

    The parent sends its own pid and the child's pid to the test process, waits for the child, sends the
    child's exit code, and exits.
    """
    if (pid := os.fork()) == 0:
        replies.close()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        return
    with suppress(BrokenPipeError):  # The test process may have closed the socket.
        replies.send(json.dumps([os.getpid(), pid]).encode())
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with suppress(BrokenPipeError):
        replies.send(str(code).encode())
    os._exit(0)


def _supervise(pid_file: Path) -> None:
    """Restart the agent whenever it exits, like the script in `tests.machines.supervisor`.

    This function returns only in each forked agent. Restarted agents are forked too, because on a busy host
    the imports would take longer than a killed owner has to renew its lease.
    """
    handled = {signal.SIGTERM, signal.SIGCHLD}
    signal.pthread_sigmask(signal.SIG_BLOCK, handled)
    while (pid := os.fork()) != 0:
        pid_file.write_text(f"{pid}\n")
        stopping = False
        while not (result := os.waitpid(pid, os.WNOHANG))[0]:
            if signal.sigwait(handled) == signal.SIGTERM:
                stopping = True
                os.kill(pid, signal.SIGTERM)
        code = os.waitstatus_to_exitcode(result[1])
        os.write(1, f"supervisor: the agent ended with {code if code >= 0 else 128 - code}\n".encode())
        if stopping or code == 2 or signal.sigtimedwait({signal.SIGTERM}, 0.05):
            os._exit(0)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, handled)


def main() -> int:
    """Run the fork server. This function returns only in a forked agent, with the agent's exit code."""
    _prepare()
    request, back = _serve()
    os.environ.clear()
    os.environ.update(request["env"])
    if request["beside"] is not None:
        _enter_namespaces(request["beside"])
    _fork_and_report_exit(back)
    if request["pid_file"]:
        _supervise(Path(request["pid_file"]))
    code: int = import_module("agent.cli.main").main(request["arguments"])
    return code


if __name__ == "__main__":
    sys.exit(main())
