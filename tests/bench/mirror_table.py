"""Mirror benchmark results, as `Figure` objects and as a Markdown table for docs/reference/benchmarks.md."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from tests.bench.cpu_load import CpuLoad
from tests.bench.figures import Figure


@dataclass(frozen=True)
class Cell:
    """One measured rate, and the processor load during the measurement."""

    rate: float
    cpu: CpuLoad

    def __str__(self) -> str:
        return f"{self.rate:,.0f}{' (CPU-bound)' if self.cpu.saturated else ''}"


@dataclass(frozen=True)
class Comparison:
    """The rates of one workload on several devices. `subject` and `baseline` are the keys of `cells` to
    compare.
    """

    title: str
    unit: str
    cells: Mapping[str, Cell]
    subject: str
    baseline: str
    min_ratio: float | None

    @property
    def ratio(self) -> float:
        """Return the subject's rate divided by the baseline's rate."""
        return self.cells[self.subject].rate / self.cells[self.baseline].rate

    def figures(self) -> Iterator[Figure]:
        """Yield each rate, and then the ratio with its budget."""
        for name, cell in self.cells.items():
            yield Figure(f"{name}: {self.title}", self.unit, (cell.rate,), details=str(cell.cpu))
        title = f"{self.subject}, of {self.baseline}: {self.title}"
        yield Figure(title, "of it", (self.ratio,), self.min_ratio, at_least=True)


def markdown(rows: Sequence[Comparison]) -> str:
    """Format comparisons as a Markdown table. All of them must have the same subject and baseline."""
    names = list(dict.fromkeys(name for row in rows for name in row.cells))
    head = ["workload", "unit", *names, f"{rows[0].subject} / {rows[0].baseline}"]
    lines = [head, ["---"] * len(head)]
    for row in rows:
        rates = (str(row.cells.get(name, "-")) for name in names)
        lines.append([row.title, row.unit, *rates, f"{row.ratio:.2f}"])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
