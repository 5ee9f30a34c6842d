"""Tests a resource once at a virtual address."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from agent.config.toml.host_port import HostPort
from agent.core.enums import Health
from agent.executor.checks.adaptive_timeout import CLIENT_TIMEOUT_S, MAX_BUSY_WAIT_S
from agent.executor.checks.probe import Probe, Symptom, Tolerance
from agent.moves.client_paths.targets import Target
from recovery_kits.contract import Check, Tools
from recovery_kits.linux.exhaustion import is_resource_exhaustion
from recovery_kits.linux.syn_probe import RawSocketError, probe_port

SYN_TIMEOUT_S = 2.0


class _QueuedProbe:
    """An HTTP probe that waits in the queue of a busy server, as the resource's own health check does.

    A standby cannot see the answers to other clients. Its evidence is that the port accepts connections,
    which excuses timeouts for `MAX_BUSY_WAIT_S`. The health check decides whether the application hangs.
    """

    def __init__(self, probe: Probe, endpoint: HostPort) -> None:
        self._probe = probe
        self._endpoint = endpoint
        self._excused_until_s: float | None = None  # None unless the last request has timed out.

    async def attempt(self) -> Check:
        """Return the result of the first request that is not an excused timeout."""
        if self._excused_until_s is None or time.monotonic() >= self._excused_until_s:
            return await self._request()
        async with asyncio.TaskGroup() as group:  # A silent port must not fail later than without the SYN.
            syn = group.create_task(_send_syn(self._endpoint))
            check = await self._request()
        while syn.result().health is Health.OK and time.monotonic() < (self._excused_until_s or 0.0):
            check = await self._request()
        return check

    async def _request(self) -> Check:
        check = await self._probe.attempt()
        if check.health is not Health.FAILED or self._probe.symptom is not Symptom.HUNG:
            self._excused_until_s = None
        elif self._excused_until_s is None:
            self._excused_until_s = time.monotonic() + MAX_BUSY_WAIT_S
        return check


def build_probe(target: Target, tools: Tools) -> Callable[[], Awaitable[Check]]:
    """Return a function that sends the target's HTTP health check, or otherwise a SYN.

    A TCP health check also becomes a SYN, because MariaDB tolerates bare connections only from loopback.
    """
    if target.check is not None and target.check.kind != "tcp":
        tolerance = Tolerance.LATE_ANSWERS if target.is_adaptive else Tolerance.NONE
        probe = Probe(target.check, tools, through=target.endpoint, tolerance=tolerance)
        if target.is_adaptive:
            return partial(_note_lateness, _QueuedProbe(probe, target.endpoint).attempt, probe)
        return partial(_note_lateness, probe.attempt, probe)
    return partial(_send_syn, target.endpoint)


async def _note_lateness(attempt: Callable[[], Awaitable[Check]], probe: Probe) -> Check:
    """Return the result of `attempt`. A success has a reason only if it came too late for a client."""
    check = await attempt()
    if check.health is Health.OK and probe.timeout.is_too_late:
        return replace(check, why=f"the answer took more than {CLIENT_TIMEOUT_S:g} s")
    return check


async def _send_syn(endpoint: HostPort) -> Check:
    try:
        async with asyncio.timeout(SYN_TIMEOUT_S):
            await probe_port(endpoint.host, endpoint.port)
    except TimeoutError:
        return Check.failed(f"timed out after {SYN_TIMEOUT_S:g}s")
    except OSError as error:
        is_local_fault = isinstance(error, RawSocketError) or is_resource_exhaustion(error)
        return (Check.unknown if is_local_fault else Check.failed)(error.strerror or str(error))
    return Check.ok()
