"""HTTP client for the control endpoints of the fake AWS server, usable from any process."""

import json
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any
from urllib.request import Request, urlopen

from tests.aws_server.api_behavior import ApiBehavior
from tests.aws_server.faults import Call, Rule

TIMEOUT_S = 10.0


class Control:
    """A client that injects faults into the fake AWS server, reads its call journal and resets it."""

    def __init__(self, url: str) -> None:
        self._url = url

    def set_faults(self, *rules: Rule) -> None:
        """Replace all fault rules with `rules`. Without arguments, disable fault injection."""
        self._request("faults", [asdict(rule) for rule in rules])

    def faults(self) -> list[Rule]:
        """Return the active fault rules, each with its remaining call count."""
        return [Rule(**fields) for fields in self._request("faults")]

    def journal(self, operation: str = "") -> list[Call]:
        """Return the calls since the last reset, oldest first, restricted to `operation` if it is given."""
        calls = [Call(**fields) for fields in self._request("journal")]
        return [call for call in calls if operation in ("", call.operation)]

    def reset(self) -> None:
        """Delete all AWS resources, fault rules and journal entries, and restore the server's default
        behavior.
        """
        self._request("reset", {})

    def set_behavior(self, behavior: ApiBehavior) -> None:
        """Set the simulated eventual consistency and pagination. The setting lasts until it is changed or
        reset.
        """
        self._request("habits", asdict(behavior))

    def catch_up(self) -> None:
        """Make all changes so far visible, so that eventual consistency causes no stale read until the next
        change.
        """
        self._request("catch-up", {})

    def take_stale_snapshot(self) -> None:
        """Take the snapshot of the current AWS state from which calls with a "stale" fault are served."""
        self._request("mark")

    def release_late(self) -> None:
        """Release the calls that are held by a "late" fault, so that they are applied now."""
        self._request("release-late")

    def enforce_iam(self, *, enforced: bool) -> None:
        """Turn enforcement of the caller's IAM policies on or off. A reset turns it off."""
        self._request("iam", {"enforced": enforced})

    def metadata_down(self, instance_id: str, *, down: bool) -> None:
        """Make the instance metadata service (IMDS) of one instance unavailable, or available again."""
        self._request("imds", {"instance_id": instance_id, "down": down})

    def _request(self, name: str, body: Sequence[Any] | dict[str, Any] | None = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        with urlopen(Request(f"{self._url}/_test/{name}", data), timeout=TIMEOUT_S) as response:
            return json.load(response)
