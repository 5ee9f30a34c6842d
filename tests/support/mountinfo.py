"""Mount tables for tests that replace the kernel's."""

from recovery_kits.filesystem.mounts import Mount, _parse


def parse_mountinfo(text: str) -> list[Mount]:
    """Return the mounts that `read_mounts` returns if /proc/PID/mountinfo contains `text`."""
    return [_parse(line) for line in text.split("\n") if line]
