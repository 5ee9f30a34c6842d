"""Immediate self-fencing by the agent, for when this node's resources cannot be stopped cleanly.

Invariants:
- Self-fencing never returns. A hung disk, an unkillable process or a blocked system journal cannot stop it.
- All the code that it needs is loaded in advance. A reboot through sysrq needs no disk, process or network.
- If a method fails, the next one is tried, in an endless cycle.
"""

import asyncio
import logging
import os
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from typing import NoReturn

from agent.config.model import SelfFence
from agent.fencing import guardian
from agent.system.log import mark_output
from agent.system.processes.command import run
from agent.system.processes.realtime import raise_thread_priority
from agent.system.processes.spawner import Lane
from agent.system.threads import start_thread

SYSRQ, KERNEL_LOG = Path(guardian.SYSRQ), Path(guardian.KERNEL_LOG)
_COMMAND_TIMEOUT_S = guardian.COMMAND_TIMEOUT_MS / 1_000
_LOG_TIMEOUT_S = 0.05  # The system journal may be on the disk that is hung.
_METHOD_WAIT_S = guardian.METHOD_WAIT_S

_log = logging.getLogger(__name__)


async def fence_self(
    reason: str,
    setup: SelfFence,
    *,
    sysrq: Path = SYSRQ,
    kernel_log: Path = KERNEL_LOG,
    command_timeout_s: float = _COMMAND_TIMEOUT_S,
) -> NoReturn:
    """Try the configured self-fencing methods in order, repeatedly, until this node is down."""
    log = _EmergencyLogger(kernel_log)
    for method in cycle(setup.order):
        log(f"self-fencing this node by {method}: {reason}")
        try:
            match method:
                case "command":
                    assert setup.command is not None
                    await _run_command(setup.command, command_timeout_s, log)
                case "reboot":
                    sysrq.write_bytes(guardian.REBOOT)  # noqa: ASYNC240 (does not return if it succeeds)
                case "poweroff":
                    sysrq.write_bytes(guardian.POWER_OFF)  # noqa: ASYNC240
        except OSError as error:
            log(f"self-fencing this node by {method} failed: {error}")
        await asyncio.sleep(_METHOD_WAIT_S[method])
    raise AssertionError("no self-fencing method is configured")


async def _run_command(command: tuple[str, ...], timeout_s: float, log: Callable[[str], None]) -> None:
    """Run the configured self-fence command, and log a timeout or a nonzero exit code."""
    result = await run(command, "", timeout_s, lane=Lane.SELF_FENCE)
    if result.code is None:
        log(f"the self-fence command {command[0]} timed out after {timeout_s:g} s")
    elif result.code != 0:
        failure = f"the self-fence command {command[0]} exited with code {result.code}"
        log(mark_output(failure, " ".join(result.output.split())))


class _EmergencyLogger:
    """Writes self-fencing messages to the kernel log and to the agent's log, without blocking on either.

    The serial console still shows the kernel log after a reboot, whereas the system journal may lose the
    message. While one write is blocked, further messages are dropped.
    """

    def __init__(self, kernel_log: Path) -> None:
        self._kernel_log = kernel_log
        self._writing: Future[None] | None = None

    def __call__(self, text: str) -> None:
        if self._writing is not None and not self._writing.done():
            return
        self._writing = start_thread("self-fence log", lambda: self._write(text), raise_thread_priority)
        wait([self._writing], _LOG_TIMEOUT_S)

    def _write(self, text: str) -> None:
        with suppress(OSError):  # A container has no kernel log.
            log = os.open(self._kernel_log, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
            try:
                # Priority 2 is critical. Each write becomes one record.
                os.write(log, f"<2>kagemusha: {text}\n".encode())
            finally:
                os.close(log)
        _log.critical("%s", text)
