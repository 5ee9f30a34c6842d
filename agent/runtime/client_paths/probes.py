"""Tests a resource once at a virtual address."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from agent.config.toml.host_port import HostPort
from agent.executor.probe import Probe, Tolerance
from agent.runtime.client_paths.targets import Target
from recovery_kits.contract import Check, Tools
from recovery_kits.linux.exhaustion import is_resource_exhaustion
from recovery_kits.linux.syn_probe import RawSocketError, probe_port

SYN_TIMEOUT_S = 2.0


def build_probe(target: Target, tools: Tools) -> Callable[[], Awaitable[Check]]:
    """Return a function that sends the target's HTTP health check, or otherwise a SYN.

    A TCP health check also becomes a SYN, because MariaDB tolerates bare connections only from loopback.
    """
    if target.check is not None and target.check.kind != "tcp":
        tolerance = Tolerance.LATE_ANSWERS if target.is_adaptive else Tolerance.NONE
        return Probe(target.check, tools, through=target.endpoint, tolerance=tolerance).attempt
    return partial(_send_syn, target.endpoint)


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
