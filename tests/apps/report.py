"""The verdicts on one application's damages and changes."""

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

DamageVerdict = Literal["caught", "harmless", "fatal"]
ChangeVerdict = Literal["followed", "reported", "missed"]
Verdict = DamageVerdict | ChangeVerdict


@dataclass(frozen=True)
class Outcome:
    """The verdict on one damage or change."""

    cause: str
    verdict: Verdict
    detail: str = ""


class Report:
    """The results for one application. Each is announced and saved at once, so an aborted run keeps them."""

    def __init__(self, application: str, file: Path, announce: Callable[[str], None]) -> None:
        self.application = application
        self.announce = announce
        self.outcomes = list[Outcome]()
        self.false_alarms = list[str]()
        self.failures = list[str]()  # The steps that have failed without any damage.
        self.hierarchy = dict[str, Any]()  # The table that `kage protect` has written.
        self._known_alarms = 0  # The number of false alarms that the catalogue expects.
        self._file = file
        self._save()

    def add_outcome(self, outcome: Outcome) -> None:
        """Record a verdict."""
        self.outcomes.append(outcome)
        self._publish(f"{outcome.verdict:8} {outcome.cause}  {outcome.detail}")

    def add_false_alarm(self, text: str, *, is_known: bool) -> None:
        """Record that an intact standby is not ready. An alarm that the catalogue knows fails no run."""
        self.false_alarms.append(text)
        self._known_alarms += is_known
        self._publish(f"false alarm {text}")

    def add_failure(self, text: str) -> None:
        """Record a failed step."""
        self.failures.append(text)
        self._publish(f"FAILED: {text}")

    def count(self, *verdicts: Verdict) -> int:
        """Return the number of outcomes that have one of the verdicts."""
        return sum(outcome.verdict in verdicts for outcome in self.outcomes)

    @property
    def passed(self) -> bool:
        """Return whether the product has kept the rules."""
        has_new_alarm = len(self.false_alarms) > self._known_alarms
        return not (self.count("fatal", "missed") or has_new_alarm or self.failures)

    def _publish(self, text: str) -> None:
        self._save()
        self.announce(text)

    def _save(self) -> None:
        outcomes = list(map(asdict, self.outcomes))
        document = {"outcomes": outcomes, "false_alarms": self.false_alarms, "failures": self.failures}
        self._file.write_text(json.dumps(document, indent=1))
