"""The sentences in which a restore describes its plan, its duration and its cost."""

import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from agent.backups.restore.staging import Tree
from agent.guided.outage import RESTART_S
from agent.terminal.units import format_estimate

GP3_MIB_PER_S = 125  # The default throughput of a volume, which also limits the writes to most mirrors.
MIN_SAMPLE_S = 1.0  # A shorter sample measures only the latency.
PROGRESS_INTERVAL_S = 5.0
OFFER_RATE_AFTER_S = 1_800.0
# AWS's price in us-east-1 for each GiB of a snapshot, by the highest initialization rate in MiB/s.
_DOLLARS_PER_GIB = {200: 0.0024, 300: 0.0036}


class Estimate(NamedTuple):
    """The size of a copy, and the rate at which the backup can be read."""

    size: int
    bytes_per_s: float | None  # None if the backup is too small for a measurement.
    initialization_rate: int | None  # In MiB/s, if the operator has ordered one.

    @property
    def seconds(self) -> float:
        """Return the expected duration."""
        limit = max(GP3_MIB_PER_S, self.initialization_rate or 0) << 20
        return self.size / min(self.bytes_per_s or limit, limit)

    def describe(self) -> str:
        """Describe the size and the duration."""
        duration = format_estimate(self.seconds)
        if self.bytes_per_s is None:
            return f"{self.size / 1e6:,.0f} MB, at least {duration}"
        return f"{self.size / 1e6:,.0f} MB, about {duration}; it reads at {self.bytes_per_s / 1e6:,.0f} MB/s"

    def describe_rate(self) -> list[str]:
        """Return the cost of the provisioned initialization rate, or the offer of one for a long copy."""
        rate = self.initialization_rate or 200
        price = next(price for limit, price in _DOLLARS_PER_GIB.items() if rate <= limit)
        cost = f"at least US${self.size / 2**30 * price:,.2f} for each run, at the price in us-east-1"
        if self.initialization_rate:
            return [f"EBS loads the backup at {rate} MiB/s, which costs {cost}."]
        fastest_s = self.size / (GP3_MIB_PER_S << 20)
        if self.seconds < OFFER_RATE_AFTER_S or self.seconds <= fastest_s:
            return []
        return [
            f"With --initialization-rate {rate}, it takes about {format_estimate(fastest_s)}, for {cost}."
        ]


class CopyProgress:
    """Reports the remaining time of the copy to a mirror, at the rate so far."""

    def __init__(self, root: Path, report: Callable[[str], None]) -> None:
        self._root = root
        self._report = report
        self._started_s = self._reported_s = time.monotonic()

    def update(self, copied: int, remaining: int) -> None:
        """Report the numbers of bytes, unless the last report is recent."""
        if copied and (now_s := time.monotonic()) - self._reported_s >= PROGRESS_INTERVAL_S:
            self._reported_s = now_s
            left = format_estimate(remaining * (now_s - self._started_s) / copied)
            self._report(f"copying {self._root} ({remaining / 1e6:,.0f} MB and about {left} remain)")


def estimate_copy(trees: Iterable[Tree], size: int, initialization_rate: int | None) -> Estimate:
    """Measure the rate at which the trees can be read."""
    samples = [tree.sample() for tree in trees]
    read = sum(sampled for sampled, _ in samples)
    seconds = sum(seconds for _, seconds in samples)
    return Estimate(size, read / seconds if read and seconds >= MIN_SAMPLE_S else None, initialization_rate)


def describe_swap(copy: Estimate | None) -> list[str]:
    """Describe a restore that has room for a second copy, or that needs none."""
    staging = [f"The backup is copied beside the data first ({copy.describe()})."] if copy else []
    return [
        *staging,
        *(copy.describe_rate() if copy else ()),
        "The service then stops, and its data is moved aside and kept, so that the restore can be undone.",
        f"Downtime: about {RESTART_S} s, plus the service's crash recovery. All clients are disconnected.",
    ]


def describe_in_place(copy: Estimate) -> list[str]:
    """Describe a restore that has no room for a second copy."""
    return [
        "The mirror has no room for a second copy. To shorten the downtime, run `kage mirror grow` first.",
        "The service stops, and its data is kept in a new backup, so that the restore can be undone.",
        *_describe_long_downtime(copy),
    ]


def describe_fresh(copy: Estimate) -> list[str]:
    """Describe a restore to new filesystems."""
    return [
        "The backup's filesystems have passed their check.",
        "The hierarchy stops, and each mirror is ERASED and gets a new filesystem.",
        "Before that, the present disks are kept in a new backup.",
        *_describe_long_downtime(copy),
    ]


def describe_unmounted(copy: Estimate) -> list[str]:
    """Describe a restore whose procedure depends on free space that is not known yet."""
    return [
        f"The backup is copied to the mirror ({copy.describe()}), and the hierarchy is then started.",
        *copy.describe_rate(),
        "The present data is kept on the mirror or, if that has no room, in a new backup.",
    ]


def _describe_long_downtime(copy: Estimate) -> list[str]:
    return [
        f"Downtime: until EBS has completed it, which can take hours, and the copy ({copy.describe()}).",
        *copy.describe_rate(),
    ]
