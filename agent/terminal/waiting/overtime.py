"""Warns the operator of a waiting command that a stop is slow, or that a start has outlasted its timeout."""

import time
from contextlib import suppress

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.lookup import find_hierarchy
from agent.api.reports import StatusReport
from agent.health.goals import is_making_progress
from agent.terminal.output import ProgressLine, print_error

PEER_INTERVAL_S = 10.0  # The conditions of other nodes cost a request to each of them.


class OvertimeWarnings:
    """Prints each prolonged action once. The progress line is too short for it, and needs a terminal."""

    def __init__(self, client: AgentClient, name: str | None = None) -> None:
        """Follow the hierarchy that `name` selects, or every hierarchy."""
        self._client = client
        self._name = name
        self._printed = set[str]()
        self._collected_at_s = time.monotonic()

    def update(self, status: StatusReport) -> None:
        """Print the prolonged actions that have not been printed yet."""
        followed = status.hierarchies if self._name is None else [find_hierarchy(status, self._name)]
        owners = {view.name: view.owner for view in followed if view is not None and is_making_progress(view)}
        conditions = list(status.conditions)
        is_remote = any(owner != status.node for owner in owners.values())
        if is_remote and time.monotonic() - self._collected_at_s >= PEER_INTERVAL_S:
            with suppress(ApiError):  # The wait does not depend on the warning.
                conditions += self._client.evidence().conditions
            self._collected_at_s = time.monotonic()
        for condition in conditions:
            text = f"warning: on {condition.node}, {condition.text}"
            is_prolonged = condition.kind == "action-prolonged" and condition.service in owners
            if is_prolonged and text not in self._printed:
                self._printed.add(text)
                ProgressLine(enabled=True).clear()
                print_error(text)
