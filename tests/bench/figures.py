"""Benchmark results, their comparison with a performance budget, and their table and JSON formats."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

TABLE_HEADER = f"{'':58}{'n':>4}{'min':>9}{'median':>9}{'max':>9}{'budget':>9}"


@dataclass(frozen=True)
class Figure:
    """One benchmark result: repeated measurements of a quantity, with an optional performance budget.

    The result meets its budget only if every value does.
    """

    label: str
    unit: str  # For example "s", "MB" or "% of a core". A ratio has the unit "of it".
    values: tuple[float, ...]
    budget: float | None = None  # None if the result is reported only for comparison.
    details: str = ""  # Details for a second line, such as the median duration of each step.
    at_least: bool = False  # Whether the budget is a lower bound instead of an upper bound.

    @property
    def misses_budget(self) -> bool:
        """Return whether any value misses the budget."""
        if self.budget is None:
            return False
        return min(self.values) < self.budget if self.at_least else max(self.values) > self.budget

    @property
    def _miss_verdict(self) -> str:
        return "UNDER" if self.at_least else "OVER"

    def line(self) -> str:
        """Format the result as a table row, followed by a line of details if there are any."""
        digits = 3 if self.unit in {"s", "of it"} else 2 if self.unit.startswith("%") else 1
        numbers = "".join(
            f"{value:9.{digits}f}" for value in (min(self.values), median(self.values), max(self.values))
        )
        budget, verdict = f"{'-':>9}", ""
        if self.budget is not None:
            budget, verdict = f"{self.budget:9.{digits}f}", self._miss_verdict if self.misses_budget else "ok"
        line = f"{self.label:58}{len(self.values):4}{numbers}{budget} {self.unit} {verdict}".rstrip()
        return f"{line}\n    {self.details}" if self.details else line

    def as_json(self) -> dict[str, Any]:
        """Return the result in the format of build/bench.json."""
        return {
            "what": self.label,
            "unit": self.unit,
            "min": round(min(self.values), 4),
            "median": round(median(self.values), 4),
            "max": round(max(self.values), 4),
            "budget": self.budget,
            "over": self.misses_budget,
            "values": [round(value, 4) for value in self.values],
            "where": self.details,
        }


def medians(rows: Sequence[Iterable[tuple[str, float]]]) -> str:
    """Format the median duration of each named step over all rows, such as "silence 2001, ownership 3 ms"."""
    durations: dict[str, list[float]] = {}
    for row in rows:
        for name, value_ms in row:
            durations.setdefault(name, []).append(value_ms)
    return ", ".join(f"{name} {median(values):.0f}" for name, values in durations.items()) + " ms"
