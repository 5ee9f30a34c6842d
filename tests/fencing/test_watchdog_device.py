"""Tests that the watchdog ioctl numbers and flags match the Linux header."""

import re
from pathlib import Path

from agent.fencing import watchdog_device
from agent.fencing.watchdog_device import INFO, SECONDS
from tests.support.capabilities import installed, needs

HEADER = Path("/usr/include/linux/watchdog.h")


@needs(installed(HEADER))
def test_ioctl_numbers_and_flags_match_kernel_header() -> None:
    header = HEADER.read_text()
    sizes = {"int": SECONDS.size, "struct watchdog_info": INFO.size}
    directions = {"R": 2, "WR": 3}
    calls = re.findall(r"#define\s+(WDIOC_\w+)\s+_IO(R|WR)\(WATCHDOG_IOCTL_BASE, (\d+), ([^)]+)\)", header)
    numbers = {
        name: directions[way] << 30 | sizes[kind] << 16 | ord("W") << 8 | int(number)
        for name, way, number, kind in calls
    }
    flags = {name: int(value, 16) for name, value in re.findall(r"#define\s+(WDIOF_\w+)\s+(0x\w+)", header)}
    known = numbers | flags
    ours = {name: value for name, value in vars(watchdog_device).items() if name.startswith("WDIO")}
    assert len(ours) == 5
    assert ours == {name: known[name] for name in ours}
