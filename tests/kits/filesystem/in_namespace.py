"""Entry point that runs one scenario on real filesystems, in a separate process and mount namespace:

    unshare --mount --propagation private python -m tests.kits.filesystem.in_namespace NAME FOLDER

The namespace ensures that no mount outlives the scenario. test_real.py runs every scenario this way.
"""

import asyncio
import logging
import sys
from pathlib import Path

from tests.kits.filesystem import (  # noqa: F401 (they fill SCENARIOS)
    busy_mount_scenarios,
    disk_fault_scenarios,
    mount_scenarios,
    obstacle_scenarios,
)
from tests.kits.filesystem.sandbox import SCENARIOS, MountSandbox

__all__ = ["SCENARIOS"]


def main() -> None:
    """Run one scenario."""
    name, folder = sys.argv[1:]
    logging.basicConfig(stream=sys.stdout)
    asyncio.run(SCENARIOS[name](MountSandbox(Path(folder))))


if __name__ == "__main__":
    main()
