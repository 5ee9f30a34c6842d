"""The block devices that the mirror's benchmark compares: the mirror kit, DRBD and the bare disk."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from recovery_kits.mirror.replication import resync_pacer
from tests.bench.ebs_pair import DISK, SOURCE, TARGET, TIMEOUT_S, EbsPair
from tests.lab.guest import poll_until
from tests.lab.lab import ADDRESSES, NODES
from tests.lab.leg_images import read_image
from tests.lab.mirror_lab import MirrorLab

_DEAD_AFTER_MS = 2_000  # The value of the default preset.
_MIN_SPEED_KIB = 1_000  # md's default minimum resync speed.
_CLEAR_DELAY_S = 5  # The delay after which md clears a bit.
_SAFE_MODE_DELAY_S = 0.2  # The idle time after which md marks the array as clean.
_DRBD_IN_SYNC = "cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C"
# Use the largest activity log, no resync rate limit, and timeouts long enough for the slowed-down model.
_DRBD_CONF = f"""
global {{ usage-count no; }}
resource bench {{
    device /dev/drbd0;
    disk {DISK};
    meta-disk internal;
    disk {{ al-extents 6433; c-plan-ahead 0; c-min-rate 0; resync-rate 4G; }}
    net {{ protocol C; max-buffers 8000; timeout 300; ping-timeout 100; ping-int 60; connect-int 60; }}
    on {SOURCE} {{ address {ADDRESSES[SOURCE][0]}:7789; }}
    on {TARGET} {{ address {ADDRESSES[TARGET][0]}:7789; }}
}}
"""


class BareDisk:
    """The source's disk without replication."""

    name, device = "bare disk", DISK
    region_bytes = 0  # The granularity at which writes are tracked, or 0 if they are not tracked.

    def __init__(self, pair: EbsPair) -> None:
        self.pair = pair

    def require_in_sync(self) -> None:
        """Do nothing: there is no replica that a measurement could have dropped."""


class Drbd:
    """The kernel's DRBD with protocol C, unencrypted."""

    name, device = "DRBD", "/dev/drbd0"
    region_bytes = 4 << 20  # The size of one extent of the activity log.

    def __init__(self, pair: EbsPair) -> None:
        self.pair = pair
        for guest in (pair.source, pair.target):
            guest.write("/etc/drbd.conf", _DRBD_CONF)
        pair.on_both("mkdir -p /var/lib/drbd /var/lock; modprobe drbd; drbdadm create-md --force bench")
        pair.on_both("drbdadm up bench")
        skip_first_copy = "drbdadm new-current-uuid --clear-bitmap bench/0"
        pair.source.shell(f"drbdadm wait-connect bench; {skip_first_copy}; drbdadm primary bench", TIMEOUT_S)

    def require_in_sync(self) -> None:
        """Fail unless the target is connected and up to date."""
        status = self.pair.source.read("/proc/drbd")
        assert _DRBD_IN_SYNC in status, status

    @contextmanager
    def full_resync(self) -> Iterator[None]:
        """Start a full resync to the target, and apply the EBS model for the duration of the block."""
        with self.pair.modelled():
            self.pair.source.run("drbdadm", "invalidate-remote", "bench", timeout_s=TIMEOUT_S)
            yield

    @contextmanager
    def bulk_resync(self) -> Iterator[None]:
        """Start a full resync at a rate that is tuned for a busy disk: half of the volume's throughput."""
        kib_per_s = round(self.pair.volume.bytes_per_s / 2 / self.pair.scale / 1024)
        self.pair.on_both(f"drbdsetup disk-options 0 --resync-rate={kib_per_s}k")
        self.pair.source.run("drbdadm", "invalidate-remote", "bench", timeout_s=TIMEOUT_S)
        # DRBD first writes its entire bitmap, which would take a minute in the model.
        poll_until(lambda: "cs:SyncSource" in self.pair.source.read("/proc/drbd"), TIMEOUT_S, "DRBD resyncs")
        with self.pair.modelled():
            yield


class Mirror:
    """The mirror kit with TLS and otherwise default parameters, without an agent."""

    name, device = "mirror", "/dev/md/dir1"

    def __init__(self, pair: EbsPair, **parameters: Any) -> None:
        self.pair, self.kit = pair, MirrorLab(pair.lab, tls=True, **parameters)
        self.kit.dead_after_ms = _DEAD_AFTER_MS * pair.scale
        self.kit.set_up_without_resync()
        self._agreements = len(self.kit.requested_sets(SOURCE))
        self.region_bytes = int(self._in_sysfs("cat bitmap/chunksize"))
        self._scale_timers()

    def heat(self, options: str, span_bytes: int) -> None:
        """Run fio at real speed until the bitmap's pages for `span_bytes` are hot, as a steady load would."""
        self._in_sysfs(f"echo {_CLEAR_DELAY_S} >bitmap/time_base")
        self.kit.restart_source_task(SOURCE)  # The running task waits for its next slowed-down poll.
        with self.pair.loaded(self.device, options):
            poll_until(lambda: self.hot_bytes() >= span_bytes, TIMEOUT_S, "the pages are hot")
        self._in_sysfs(f"echo {_CLEAR_DELAY_S * self.pair.scale} >bitmap/time_base")

    def hot_bytes(self) -> int:
        """Return the amount of data whose bitmap pages are in RAM."""
        return int((self.kit.call(SOURCE, "details")["bitmap"] or {}).get("hot_bytes", 0))

    def require_in_sync(self) -> None:
        """Fail unless the target has been in sync since the start."""
        leg, agreements = self.kit.leg(SOURCE), self.kit.requested_sets(SOURCE)[self._agreements :]
        assert leg["state"] in {"in-sync", "waiting"}, leg
        assert all(nodes == list(NODES) for nodes in agreements), f"the target was dropped: {agreements}"

    @contextmanager
    def full_resync(self) -> Iterator[None]:
        """Start a full resync to the target, and apply the EBS model during the block."""
        with self._resync("full-resync"):
            yield

    @contextmanager
    def bulk_resync(self) -> Iterator[None]:
        """Start a bitmap-based resync of 64 chunks, and apply the EBS model during the block."""
        self.pair.write(self.device, f"--rw=write:{self.region_bytes - 4096} --bs=4k --io_size=256k")
        with self._resync("resync"):
            yield

    @contextmanager
    def _resync(self, subcommand: str) -> Iterator[None]:
        """Start a resync without the model, because the handshake's timeouts cannot be scaled.

        The resync is then interrupted, so that md and the kit discard the speeds that they have measured.
        """
        self.kit.control(SOURCE, subcommand, node=TARGET)
        self.kit.wait_leg(SOURCE, "copying")
        self._in_sysfs("echo frozen >sync_action")
        self._scale_timers()  # A full resync creates a new bitmap, whose timers are not scaled yet.
        self.pair.source.shell(
            f"echo {_MIN_SPEED_KIB // self.pair.scale} >/proc/sys/dev/raid/speed_limit_min"
        )
        with self.pair.modelled():
            time.sleep(resync_pacer.SETTLE_S + resync_pacer.MEASURE_S)
            self._in_sysfs("echo idle >sync_action")
            yield

    def pause(self) -> None:
        """Detach the target."""
        self.kit.control(SOURCE, "pause", node=TARGET)
        self.kit.wait_leg(SOURCE, "paused")

    def dirty_bytes(self) -> int:
        """Return the total size of the dirty chunks in the source's bitmap, which the next resync would
        copy.
        """
        leg = read_image(self.pair.source.data.image)
        assert leg.bitmap is not None, leg.problem
        return len(leg.bitmap.dirty) * leg.bitmap.header.chunk_bytes

    def _scale_timers(self) -> None:
        self._in_sysfs(f"echo {_CLEAR_DELAY_S * self.pair.scale} >bitmap/time_base")
        self._in_sysfs(f"echo {_SAFE_MODE_DELAY_S * self.pair.scale:.3f} >safe_mode_delay")

    def _in_sysfs(self, command: str) -> str:
        return self.pair.source.shell(
            f"cd /sys/block/$(basename $(readlink -f {self.device}))/md; {command}", TIMEOUT_S
        )


class CoarseMirror(Mirror):
    """A mirror of 1 TiB with a coarse bitmap."""

    def __init__(self, pair: EbsPair) -> None:
        super().__init__(pair, bitmap_chunk_kib=256 << 10)
