"""Compare the resync of a 1 TiB mirror with DRBD's while an application keeps running, on a model of EBS."""

from collections.abc import Iterator
from dataclasses import dataclass

from tests.bench.ebs_pair import EBS, EbsPair, ebs_pair
from tests.bench.mirror_table import Cell, Comparison
from tests.bench.replicators import CoarseMirror, Drbd, Mirror
from tests.bench.volume import Performance

DISK_GIB, PAGE_BYTES = 1024, 8192
SMALL_VOLUME = Performance(latency_s=0.001, iops=3_000, bytes_per_s=125 << 20)  # the baseline of gp3
_HOT_SET = f"--bs={PAGE_BYTES} --offset=512g --size=256m"
_AROUND_HOT_SET = range(511 << 30, 514 << 30)  # on the disk, with any data offset
_RAMP_S = 5
_LIGHT_SPEED_UP = 4  # Rows that move little data need less slowing down.


@dataclass(frozen=True)
class Load:
    """An application on a volume."""

    title: str
    volume: Performance
    fio: str
    writes_per_s: int = 0  # the application's fixed rate, or 0 if only latency limits it

    def options(self, scale: int) -> str:
        """Return the options for fio in a model that is slowed down by `scale`."""
        return f"{self.fio} {_HOT_SET} --rate_iops={self.writes_per_s // scale}"


DATABASE = Load("4,000 IOPS", EBS, "--rw=randrw --ioengine=libaio --iodepth=32", 2_000)
LOADS = {
    "resync": DATABASE,
    "resync-small": Load(
        "1,000 writes/s, small volume", SMALL_VOLUME, "--rw=randwrite --ioengine=libaio --iodepth=32", 1_000
    ),
    "resync-qd1": Load("one writer at QD1", EBS, "--rw=randwrite --ioengine=psync"),
}


def resync_under_load(load: Load, scale: int, seconds: int) -> Iterator[Comparison]:
    """Measure the rates of a resync of contiguous data and of the application beside it."""
    scale = scale // _LIGHT_SPEED_UP if load.volume is SMALL_VOLUME else scale
    resync, writes = dict[str, Cell](), dict[str, Cell]()
    for kind in (Drbd, CoarseMirror):
        with ebs_pair(DISK_GIB, scale) as pair:
            pair.volume, device = load.volume, kind(pair)
            _warm_up(pair, device.device)
            with device.bulk_resync(), pair.loaded(device.device, load.options(scale)):
                seen = pair.observe(pair.target, _RAMP_S, seconds)
        resync[kind.name] = Cell((seen.target_bytes_per_s - seen.source_bytes_per_s) / 1e6, seen.cpu)
        writes[kind.name] = Cell(seen.source_bytes_per_s / PAGE_BYTES, seen.cpu)
    yield Comparison(f"resync beside {load.title}", "MB/s", resync, Mirror.name, Drbd.name, None)
    yield Comparison(f"application, {load.title}", "writes/s", writes, Mirror.name, Drbd.name, 0.9)


def _warm_up(pair: EbsPair, device: str) -> None:
    """Activate every bitmap chunk or activity log extent that the application writes to."""
    pair.source.data.counted = _AROUND_HOT_SET  # Metadata must not count as the application's writes.
    pair.write(device, f"{_HOT_SET} --rw=write:{Drbd.region_bytes - PAGE_BYTES} --io_size={64 * PAGE_BYTES}")
