"""A guest whose data disk models a network volume: latency, provisioned limits and no volatile cache."""

import os
import socket
import time
from collections import deque
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.bench.vhost_user import READ, WRITE, BlockBackend, BlockRequest
from tests.lab.disk import Disk
from tests.lab.uml import USER, StableUmlGuest
from tests.machines.machine import Machine


@dataclass(frozen=True)
class Performance:
    """The latency and the provisioned limits of a volume."""

    latency_s: float
    iops: float
    bytes_per_s: float


class Volume(Disk):
    """A modelled network volume that processes requests concurrently. A write is durable when it
    completes.
    """

    performance: Performance | None = None  # None disables the model, so the disk is as fast as the host.
    written_bytes = 0
    counted = range(1 << 62)  # The offsets at which writes add to `written_bytes`.
    _busy_until_s = 0.0  # The earliest time at which the limits allow the last request to complete.

    def schedule(self, now_s: float, length: int) -> float:
        """Return the completion time of a request of `length` bytes that arrives at `now_s`.

        The request completes after the volume's latency, or later if the IOPS or throughput limit delays it.
        """
        if (model := self.performance) is None:
            return now_s
        cost_s = max(1 / model.iops, length / model.bytes_per_s)
        self._busy_until_s = max(now_s, self._busy_until_s) + cost_s
        return max(now_s + model.latency_s, self._busy_until_s)

    def _serve(self, listener: socket.socket) -> None:
        try:
            guest, _ = listener.accept()
        except OSError:
            return  # The disk was unplugged before the guest connected.
        with (
            guest,
            self.image.open("r+b") as file,
            closing(BlockBackend(guest, self._size_bytes)) as backend,
            suppress(EOFError, ConnectionError),
        ):
            # Ordered by completion time, and bounded by the queue size.
            pending = deque[tuple[float, BlockRequest]]()
            while True:
                timeout_s = max(0, pending[0][0] - time.monotonic()) if pending else None
                for request in backend.receive(timeout_s):
                    pending.append((self.schedule(time.monotonic(), request.length), request))
                while pending and pending[0][0] <= time.monotonic():
                    _, request = pending.popleft()
                    self._transfer(request, file.fileno())
                    backend.complete(request)

    def _transfer(self, request: BlockRequest, file: int) -> None:
        if request.kind == READ:
            os.preadv(file, request.buffers, request.offset)
        elif request.kind == WRITE:
            written = os.pwritev(file, request.buffers, request.offset)
            assert written == request.length, f"{self.image}: the host's disk is full"
            if request.offset in self.counted:
                self.written_bytes += written


class VolumeGuest(StableUmlGuest):
    """A User-Mode Linux guest whose /dev/vda is a `Volume`."""

    is_pinned = False

    data: Volume

    def __init__(self, name: str, vpc: Machine, directory: Path, disk_mb: int) -> None:
        super().__init__(name, vpc, directory, disk_mb)
        self.data = Volume(self.data.image, disk_mb)

    def _serve(self, disks: dict[str, Disk]) -> dict[str, Path]:
        self.data.plug_in(path := self._path("data.block"))
        os.chown(path, USER, USER)
        return {"data": path, **super()._serve({"state": disks["state"]})}
