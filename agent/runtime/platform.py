"""The components through which an agent reaches its host and its arbiter, as one replaceable bundle."""

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agent.arbiters.contract import Arbiter
from agent.arbiters.factory import open_arbiter
from agent.config.model import SelfFence
from agent.executor.checks.port_checks import PortState, find_port_state
from agent.fencing.guardian_supervisor import GuardianSupervisor
from agent.fencing.self_fence import fence_self
from agent.fencing.watchdog import Watchdog
from agent.runtime.machine_identity import machine_id
from agent.storage.journal import Journal
from agent.system.clock import boot_id


@dataclass(frozen=True, kw_only=True)
class Platform:
    """The real components by default. A simulation or demo replaces them, so as not to reset its host."""

    open_arbiter: Callable[..., Arbiter] = open_arbiter
    open_guardian: Callable[[Path, SelfFence, int], GuardianSupervisor] = GuardianSupervisor
    open_watchdog: Callable[..., Watchdog] = Watchdog
    open_journal: Callable[[Path, str], Journal] = Journal
    fence_self: Callable[[str, SelfFence], Coroutine[Any, Any, None]] = fence_self
    boot_id: Callable[[], str] = boot_id
    machine_id: Callable[[], str] = machine_id
    probe_port: Callable[[str, int, float], Awaitable[PortState]] = find_port_state


REAL_PLATFORM = Platform()
