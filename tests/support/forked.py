"""Agents that are forked from a process which has imported their modules: that is most of what a start costs.

Such an agent runs `kage`'s own `main`, with its own arguments, environment and namespaces, and ends as any
program does. What it can't show is `kage` as it is executed: its time, its memory, its command line. So
whatever measures these executes it, as the demo does.

Invariants:
- the first process has one thread and has run no agent: none inherits anything from another;
- it is started by the tests' process, after `harmless.cover`, and ends with it.
"""

from __future__ import annotations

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
LIMIT_S = 300.0  # the first start waits for the imports, on a machine that has much else to do
MOST_BYTES = 1 << 17  # of a request
IMPORTED = (  # whatever isn't among them an agent imports itself
    *("agent.cli.main", "agent.cli.tools.offline", "agent.daemon", "agent.reconfig.file_watcher"),
    *("agent.api.views.facade", "agent.api.server", "uvicorn.protocols.http.h11_impl", "agent.aws.client"),
    *(f"recovery_kits.{kit}" for kit in ("filesystem", "generic", "ip", "route")),
)


class Forked:
    """`kage ARGUMENTS`, with as much of `subprocess.Popen` as the tests use."""

    def __init__(
        self,
        arguments: Sequence[str],
        env: Mapping[str, str],
        log: Path,
        *,
        beside: int | None = None,
        pid_file: str | None = None,
    ) -> None:
        """`beside`: in the namespaces of that process.

        With `pid_file` a supervisor writes its number there; `pid` and exit code are the supervisor's.
        """
        self.args, self.returncode = list(arguments), None
        request = {"arguments": self.args, "env": dict(env), "beside": beside, "pid_file": pid_file}
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._told, self._waiting = ours, threading.Lock()
        with theirs, log.open("ab") as output:
            socket.send_fds(_first(), [json.dumps(request).encode()], [theirs.fileno(), output.fileno()])
        ours.settimeout(LIMIT_S)
        if not (told := ours.recv(100)):
            ours.close()
            raise OSError(f"no agent was forked: {log.read_text()[-2_000:]}")
        self.waiter_pid, self.pid = json.loads(told)

    def poll(self) -> int | None:
        """Its exit code; None while it runs."""
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float = LIMIT_S) -> int:
        """Its exit code; raises subprocess.TimeoutExpired."""
        with self._waiting:
            if self.returncode is None:
                self._told.settimeout(timeout)
                try:
                    told = self._told.recv(100)
                except (TimeoutError, BlockingIOError):
                    raise subprocess.TimeoutExpired(self.args, timeout) from None
                self._told.close()
                self.returncode = int(told) if told else -signal.SIGKILL
            return self.returncode

    def send_signal(self, number: int) -> None:
        """None if it has ended."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        """TERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """KILL."""
        self.send_signal(signal.SIGKILL)


@cache
def _first() -> socket.socket:
    """The way to the process that all are forked from."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-m", "tests.support.forked"],
            cwd=ROOT,
            env={"LANG": "C.UTF-8"},
            stdin=theirs,
            stdout=subprocess.DEVNULL,
        )
    atexit.register(process.wait, LIMIT_S)
    atexit.register(ours.close)  # before that
    return ours


# In the first process, and in those that come of it


def _prepare() -> None:
    gc.disable()
    for name in IMPORTED:
        import_module(name)
    import_module("agent.aws.setup").new_session().get_service_model("ec2")  # it is kept for all sessions
    if os.geteuid() != 0:  # only this machine's root could see such an agent in /proc, and freeze it
        vars(import_module("agent.comm.keys"))["keep_from_dumps"] = lambda: None
    gc.freeze()
    gc.enable()
    assert threading.active_count() == 1


def _serve() -> tuple[dict[str, Any], socket.socket]:
    """Returns in a new process for each request, with it and the way back; the log is its output."""
    for number in (signal.SIGCHLD, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    with socket.socket(fileno=os.dup(0)) as asked:
        while True:
            request, files, _, _ = socket.recv_fds(asked, MOST_BYTES, 2)
            if not request:
                os._exit(0)
            if os.fork() == 0:
                break
            for each in files:
                os.close(each)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    (back, log), nothing = files, os.open(os.devnull, os.O_RDONLY)
    for file, becomes in ((nothing, 0), (log, 1), (log, 2)):
        os.dup2(file, becomes)
    os.close(nothing)
    os.close(log)
    return json.loads(request), socket.socket(fileno=back)


def _enter(beside: int) -> None:
    """As nsenter: the process numbers are those of its children."""
    kinds = ("user",) * (os.geteuid() != 0) + ("net", "uts", "ipc", "pid", "mnt")
    libc = ctypes.CDLL(None, use_errno=True)
    for file in [os.open(f"/proc/{beside}/ns/{kind}", os.O_RDONLY) for kind in kinds]:
        if libc.setns(file, 0) != 0:
            raise OSError(ctypes.get_errno(), f"the namespaces of process {beside} can't be entered")
        os.close(file)
    os.chdir(ROOT)


def _wait_for_a_child(back: socket.socket) -> None:
    """Returns in the child. This process tells both numbers, then the child's exit code, and ends."""
    if (pid := os.fork()) == 0:
        back.close()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        return
    with suppress(BrokenPipeError):  # nobody asks any more
        back.send(json.dumps([os.getpid(), pid]).encode())
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with suppress(BrokenPipeError):
        back.send(str(code).encode())
    os._exit(0)


def _supervise(pid_file: Path) -> None:
    """Returns in each agent. This process does what the script of `tests.machines.supervisor` does.

    Later agents are forked, too: on a busy machine imports take longer than a killed owner has to be back.
    """
    heard = {signal.SIGTERM, signal.SIGCHLD}
    signal.pthread_sigmask(signal.SIG_BLOCK, heard)
    while (pid := os.fork()) != 0:
        pid_file.write_text(f"{pid}\n")
        stopping = False
        while not (ended := os.waitpid(pid, os.WNOHANG))[0]:
            if signal.sigwait(heard) == signal.SIGTERM:
                stopping = True
                os.kill(pid, signal.SIGTERM)
        code = os.waitstatus_to_exitcode(ended[1])
        os.write(1, f"supervisor: the agent ended with {code if code >= 0 else 128 - code}\n".encode())
        if stopping or code == 2 or signal.sigtimedwait({signal.SIGTERM}, 0.05):
            os._exit(0)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, heard)


def main() -> int:
    """Each agent returns from here."""
    _prepare()
    request, back = _serve()
    os.environ.clear()
    os.environ.update(request["env"])
    if request["beside"] is not None:
        _enter(request["beside"])
    _wait_for_a_child(back)
    if request["pid_file"]:
        _supervise(Path(request["pid_file"]))
    code: int = import_module("agent.cli.main").main(request["arguments"])
    return code


if __name__ == "__main__":
    sys.exit(main())
