"""Build the wheel, the staged file tree and the Debian package of the current source tree: `build.py OUT`.

`packages` is imported from that source tree, so a released version is packaged by its own code.
tests/packaging/made.py runs this script.
"""

from __future__ import annotations

import platform
import sys
from pathlib import Path

from packages import target as kinds
from packages.deb import build_deb
from packages.tree import stage
from packages.wheel import build_wheel, source_date_epoch, version_of


def main(out: Path) -> None:
    """Write the wheel, the staged tree and the Debian package to the directory `out`."""
    epoch = source_date_epoch()
    wheel = build_wheel(out, epoch)
    kind = getattr(kinds, "MachineKind", None) or kinds.Target  # `Target` is the first release's name.
    target = kind(python=f"{sys.version_info.major}.{sys.version_info.minor}", machine=platform.machine())
    (tree := out / "tree").mkdir()
    stage(tree, wheel, target, epoch)
    build_deb(tree, version_of(wheel), target, epoch=epoch, out=out)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
