"""Mounts, starts and checks an application before the cluster manages it, with the cluster's own kits."""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial

from agent.core.text.output import join_output
from agent.guided import host
from agent.guided.hosts import system
from agent.guided.steps import StepError
from agent.health.goals import Observation
from agent.protect.cluster import BaseCluster
from agent.protect.inspection.application import Directory, Unit
from agent.system.text import shell_word
from agent.terminal.waiting.polling import Waiter
from recovery_kits.contract import CommandFailed, Health, KitError, WorksInPart

ANSWER_TIMEOUT_S = 120.0  # The time that a started unit has to pass its checks.
POLL_INTERVAL_S = 1.0
SETTLE_S = 2.0  # A unit without a health check must keep running for this long.


def find_fault(cluster: BaseCluster, unit: Unit) -> str:
    """Return the reason why a unit fails its checks, or ""."""

    async def check() -> str:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            result = await (probe.run() if probe else kit.quick_check())
        return "" if result.health is Health.OK else join_output(result.why, result.output)

    with cluster.trial(unit.check_keys()) as (kit, probe):
        try:
            return asyncio.run(check())
        except WorksInPart:
            return ""  # The cluster keeps such a unit in service, and the result reports it.
        except KitError as error:
            return join_output(str(error), error.output)
        except (CommandFailed, TimeoutError) as error:
            return str(error) or "the check timed out"


def set_mounted(cluster: BaseCluster, directory: Directory, *, mounted: bool) -> None:
    """Mount or unmount the copy of a directory, as its resource will. This is idempotent."""

    async def change() -> None:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            await (kit.restore() if mounted else kit.remove())

    with cluster.trial(directory.mount_keys()) as (kit, _):
        try:
            asyncio.run(change())
        except (KitError, TimeoutError) as error:
            verb = "mount" if mounted else "unmount"
            raise StepError(f"cannot {verb} {directory.path}: {str(error) or 'timed out'}") from error


def start_and_verify(cluster: BaseCluster, units: Sequence[Unit]) -> None:
    """Start the units in order, and wait until each answers. Raise StepError if one does not."""
    with observing(cluster, units):
        _start_and_verify(cluster, units)


def observing(cluster: BaseCluster, units: Sequence[Unit]) -> AbstractContextManager[None]:
    """Return a context in which the files that the units read are recorded."""
    names = [name for unit in units for name in (unit.name, *unit.jobs)]
    moving = [
        table["mount_point"] for _, _, table in cluster.resources("filesystem") if "mount_point" in table
    ]
    return cluster.observer.watch(names, moving) if names else nullcontext()


def _start_and_verify(cluster: BaseCluster, units: Sequence[Unit]) -> None:
    def observe(unit: Unit) -> Observation:
        if not host.is_running(unit.name):
            return Observation(text="it is not running", failed=True)
        fault = find_fault(cluster, unit)
        return Observation(reached=not fault, text=fault)

    waiter = Waiter(timeout_s=ANSWER_TIMEOUT_S, interval_s=POLL_INTERVAL_S, interrupt_hint="")

    def verify(unit: Unit) -> None:
        result, last = waiter.until(partial(observe, unit), lambda seen: seen)
        if not result.reached:
            raise _failure(unit, last.text)

    for group in _split_at_check(units):
        for unit in group:
            with host.step_errors():
                system.start_unit(unit.name)
            if unit.server:
                verify(unit)
        for unit in (unit for unit in group if unit.check):
            verify(unit)
    _verify_unchecked(observe, [unit for unit in units if not (unit.check or unit.server)])


def _split_at_check(units: Sequence[Unit]) -> tuple[list[Unit], list[Unit]]:
    """Return the units that start before the health check, and those that wait for it.

    The check may need any unit that does not depend on the checked one. The cluster starts those in parallel.
    """
    checked, followers = [unit for unit in units if unit.check], list[Unit]()
    for unit in units:
        if any(other.tag in unit.depends_on for other in (*checked, *followers)):
            followers.append(unit)
    return [unit for unit in units if unit not in followers], followers


def _verify_unchecked(observe: Callable[[Unit], Observation], unchecked: Sequence[Unit]) -> None:
    time.sleep(SETTLE_S if any(unit.name.endswith(".service") for unit in unchecked) else 0)
    for unit in unchecked:
        if not (last := observe(unit)).reached:
            raise _failure(unit, last.text)


def _failure(unit: Unit, reason: str) -> StepError:
    hint = f"`journalctl -u {shell_word(unit.name)}` shows the cause; fix it, and run the same command again"
    return StepError(f"{unit.name} does not work after its start: {reason}", hint)
