"""Build the wheel, the staged tree and the Debian package of the current sources: `build.py OUT 3.11`.

`packages` is imported from that source tree, so a released version is packaged by its own code.
The packaging tests run this script.
"""

import os
import platform
import shutil
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

from packages import target as targets
from packages import wheel as wheels
from packages.deb import build_deb
from packages.tree import stage
from packages.wheel import build_wheel, source_date_epoch


def _first_defined(module: ModuleType, *names: str) -> Any:
    """Return an attribute of `module` whose name differs between releases."""
    return next(getattr(module, name) for name in names if hasattr(module, name))


def main(out: Path, python: str) -> None:
    """Write the wheel, the staged tree and the Debian package for a version of Python to `out`."""
    epoch = source_date_epoch()
    wheel = build_wheel(out, epoch)
    kind = _first_defined(targets, "BuildTarget", "MachineKind", "Target")
    target = kind(python=python, machine=platform.machine())
    (tree := out / "tree").mkdir()
    # The releases would select their dependencies for the Python that runs this script.
    os.environ["PIP_PYTHON"] = shutil.which(f"python{python}") or sys.executable
    stage(tree, wheel, target, epoch)
    version = _first_defined(wheels, "wheel_version", "version_of")(wheel)
    build_deb(tree, version, target, epoch=epoch, out=out)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
