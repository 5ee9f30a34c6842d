"""Fencing levels: fencing methods that are tried in order until one confirms that the node is off.

Invariants:
- The next level is tried only after the previous one has failed permanently or has been unconfirmed `tries`
  times. The first confirmation ends the sequence.
- The total time is bounded, because each method has its own timeout and is called at most `tries` times. The
  caller decides whether to start over.
- If no level is configured, fencing fails with an explicit error instead of being skipped.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from agent.core.ids import NodeId
from agent.fencing.contract import FenceFailedError, FenceUnconfirmedError, FencingMethod

RETRY_DELAY_S = 1.0  # The delay before a level is retried after an unconfirmed attempt.


@dataclass(frozen=True, kw_only=True)
class Level:
    """One fencing method, with its configured name and number of attempts."""

    name: str  # The level's name in the configuration, such as "ipmi".
    fence: FencingMethod
    tries: int = 2  # The maximum number of attempts. A permanent failure is not retried.


@dataclass(frozen=True)
class Fenced:
    """The result of successful fencing: the node, the level that fenced it, and the evidence that it is
    off.
    """

    node: NodeId
    level: str
    evidence: str

    def __str__(self) -> str:
        """Return a summary such as "db-01 was fenced by ec2: i-0abc… is stopped"."""
        return f"{self.node} was fenced by {self.level}: {self.evidence}"


class NotFencedError(Exception):
    """No fencing level confirmed that the node is off, so the node may still be running resources.

    `failures` has the name and the last error message of each level.
    """

    def __init__(self, node: NodeId, failures: Sequence[tuple[str, str]], output: str = "") -> None:
        details = "; ".join(f"{level}: {text}" for level, text in failures)
        super().__init__(f"could not fence {node}: {details or 'no fencing is configured'}")
        self.node, self.failures = node, tuple(failures)
        self.output = output  # What the fence agents have printed.


class Levels:
    """The configured fencing levels, in the order in which they are tried. Empty for `fencing = "none"`."""

    def __init__(self, levels: Sequence[Level]) -> None:
        self._levels = tuple(levels)

    def __bool__(self) -> bool:
        """Return whether any fencing level is configured."""
        return bool(self._levels)

    async def fence(self, node: NodeId) -> Fenced:
        """Fence `node` with the first level that succeeds.

        If all levels fail, raise `NotFencedError` with the last error of each.
        """
        failures: list[tuple[str, str]] = []
        outputs: list[str] = []
        for level in self._levels:
            try:
                return Fenced(node, level.name, await _fence_with_retries(level, node))
            except (FenceFailedError, FenceUnconfirmedError) as error:
                failures.append((level.name, str(error)))
                outputs.append(error.output)
        raise NotFencedError(node, failures, "; ".join(filter(None, outputs)))


async def _fence_with_retries(level: Level, node: NodeId) -> str:
    """Fence `node` with one level, and return the evidence.

    `FenceFailedError` propagates immediately, and `FenceUnconfirmedError` only after the last attempt.
    """
    for _ in range(level.tries - 1):
        try:
            return await level.fence.fence(node)
        except FenceUnconfirmedError:
            await asyncio.sleep(RETRY_DELAY_S)
    return await level.fence.fence(node)
