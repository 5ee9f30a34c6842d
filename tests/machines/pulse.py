"""Record the current time every 2 ms until the machine loses power: `python pulse.py FILE`.

FILE holds eight bytes: the latest time at which the machine was certainly running, in milliseconds of
CLOCK_BOOTTIME. All namespace machines of a lab share that clock.
"""

import os
import sys
import time

INTERVAL_S = 0.002


def main() -> None:
    """Overwrite the file with the current time in an endless loop."""
    file = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    while True:
        now_ms = time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000
        os.pwrite(file, now_ms.to_bytes(8, "little"), 0)
        time.sleep(INTERVAL_S)


if __name__ == "__main__":
    main()
