"""Runs kit-specific control requests, such as a status query or a drain, concurrently with other actions.

Invariants:
- Every `ControlKit` effect is answered by exactly one `KitAnswered` event within `CONTROL_TIMEOUT_S`.
- A request that times out is cancelled. Its work continues only if the kit started a separate task for it.
"""

import asyncio
import json
import logging
from collections.abc import Callable, Mapping
from typing import Any

from agent.core.admin.routing import DETAILS
from agent.core.effects import ControlKit
from agent.core.events import KitAnswered
from agent.core.ids import Instant, Tag
from agent.executor.overtime import END_WAIT
from recovery_kits.contract import Kit, KitError

CONTROL_TIMEOUT_S = 4.0  # Shorter than the time for which a node waits for the reply to a forwarded command.
MAX_CONCURRENT_REQUESTS = 16

_log = logging.getLogger(__name__)


class KitControls:
    """Dispatches control requests to this node's kits, with a timeout and a limit on concurrency."""

    def __init__(
        self,
        group: asyncio.TaskGroup,
        clock_ms: Callable[[], Instant],
        on_response: Callable[[KitAnswered], None],
        end_wait: Callable[[Tag], str] | None = None,
    ) -> None:
        self._end_wait = end_wait  # See `ActionRunner.end_wait`.
        self._group, self._clock_ms, self._on_response = group, clock_ms, on_response
        self._kits: Mapping[Tag, Kit[Any]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def use(self, kits: Mapping[Tag, Kit[Any]]) -> None:
        """Use `kits` for new control requests."""
        self._kits = kits

    def start(self, control: ControlKit) -> None:
        """Start a control request, or reject it if too many are running. The result goes to `on_response`."""
        if len(self._tasks) >= MAX_CONCURRENT_REQUESTS:
            self._respond(
                control, accepted=False, text="the node is handling too many kit requests. Try again later."
            )
            return
        task = self._group.create_task(self._execute(control), name=f"{control.verb} {control.tag}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def abandon(self) -> None:
        """Cancel all control requests without responding, because the agent is exiting."""
        for task in self._tasks:
            task.cancel()

    async def _execute(self, control: ControlKit) -> None:
        kit = self._kits.get(control.tag)
        if kit is None:
            self._respond(control, accepted=False, text="the resource is not configured for this node")
            return
        try:
            async with asyncio.timeout(CONTROL_TIMEOUT_S):
                if control.verb == END_WAIT and self._end_wait is not None:
                    text = self._end_wait(control.tag)
                else:
                    text = await _call_kit(kit, control)
        except TimeoutError:
            text = (
                f"the kit request timed out after {CONTROL_TIMEOUT_S:g} s and was cancelled. "
                "Run `kage events` to find the cause."
            )
            self._respond(control, accepted=False, text=text)
        except KitError as error:
            self._respond(control, accepted=False, text=error.reason)
        except (Exception, SystemExit) as error:  # noqa: BLE001 (a kit must not end the agent)
            _log.error("%s: %s failed because of a bug in the kit", control.tag, control.verb, exc_info=error)
            self._respond(
                control, accepted=False, text=f"the kit has a defect: {type(error).__name__}: {error}"
            )
        else:
            self._respond(control, accepted=True, text=text)

    def _respond(self, control: ControlKit, *, accepted: bool, text: str) -> None:
        self._on_response(KitAnswered(self._clock_ms(), control.request, accepted, text))


async def _call_kit(kit: Kit[Any], control: ControlKit) -> str:
    if control.verb == DETAILS:
        return json.dumps(kit.details())
    return await kit.control(control.verb, dict(control.arguments))
