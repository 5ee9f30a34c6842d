"""Leak detection for test labs: processes, mounts, network devices and files left on the host."""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class HostState:
    """A snapshot of the host's mounts and network devices, outside any lab."""

    mounts: frozenset[str]
    devices: frozenset[str]

    @classmethod
    def capture(cls) -> HostState:
        """Take a snapshot in the namespaces of the current process."""
        mounts = (line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines())
        devices = (
            line.split(":")[0].strip() for line in Path("/proc/self/net/dev").read_text().splitlines()[2:]
        )
        return cls(frozenset(mounts), frozenset(devices))

    def find_leaks(self, pids: Iterable[int] = (), directory: Path | None = None) -> list[str]:
        """List the mounts and devices added since this snapshot, and the given pids and directory that still
        exist.
        """
        now = HostState.capture()
        found = [f"mount {mount}" for mount in sorted(now.mounts - self.mounts)]
        found += [f"device {device}" for device in sorted(now.devices - self.devices)]
        found += [f"process {pid}" for pid in pids if Path(f"/proc/{pid}").exists()]
        return found + ([f"directory {directory}"] if directory and directory.exists() else [])
