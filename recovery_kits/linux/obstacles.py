"""The interfaces with which a built-in kit predicts that its stop will fail or terminate processes."""

import os
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agent.system.blocking import BlockingRunner
from recovery_kits.contract import Finding, Kit
from recovery_kits.sdk.bystanders import Bystander

SEARCH_TIMEOUT_S = 2.0
# Hung searches must not occupy the default executor's threads, which the kits' actions need.
SEARCH_THREADS = BlockingRunner("the host", timeout_s=SEARCH_TIMEOUT_S, max_pending=16)
# This search reads the open files of every process, which takes longer on a crowded and busy host.
BYSTANDER_TIMEOUT_S = 5.0
BYSTANDER_THREADS = BlockingRunner("the host", timeout_s=BYSTANDER_TIMEOUT_S)


@dataclass(frozen=True)
class StopScope:
    """The kits of the resources that a planned move stops together with a given one."""

    members: Sequence[Kit[Any]] = ()
    dependents: Sequence[Kit[Any]] = ()  # The members that may stop before the given resource.


class FindsObstacles(ABC):
    """An additional base class for a kit that can find obstacles to the stop of its running resource."""

    @abstractmethod
    async def stop_obstacles(self, scope: StopScope) -> list[Finding]:
        """Return the reasons why both `remove` and `force_remove` would fail, without any side effect.

        Only a certain finding prevents a move. An exception counts as an uncertain finding.
        """


class TerminatesBystanders(ABC):
    """An additional base class for a kit whose stop terminates processes outside the service."""

    @abstractmethod
    async def find_bystanders(self, scope: StopScope) -> list[Bystander]:
        """Return the processes that `remove` would terminate now, without any side effect.

        The result covers all members of `scope` that have this kit's class, so that they share one search.
        """


async def unusable_stop_programs(*programs: Path) -> list[Finding]:
    """Return a finding for each of a resource's alternative stop programs, if none can be executed."""
    if await SEARCH_THREADS.run(lambda: any(os.access(program, os.X_OK) for program in programs)):
        return []
    return [
        Finding(f"{program} is missing or not executable", "reinstall it on the owner")
        for program in dict.fromkeys(programs)
    ]
