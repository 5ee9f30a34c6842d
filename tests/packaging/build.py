"""Build the wheel, the staged tree and the Debian package of the current sources: `build.py OUT`.

`packages` is imported from that source tree, so a released version is packaged by its own code.
The packaging tests run this script.
"""

import os
import platform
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


def main(out: Path) -> None:
    """Write the wheel, the staged tree and the Debian package to `out`."""
    epoch = source_date_epoch()
    wheel = build_wheel(out, epoch)
    kind = _first_defined(targets, "BuildTarget", "MachineKind", "Target")
    if "python" in kind.__dataclass_fields__:  # A package of 0.8.0 or earlier uses the distribution's Python.
        python = Path("/usr/bin/python3").resolve()
        target = kind(python=python.name.removeprefix("python"), machine=platform.machine())
        # These releases search only PATH for it, and select their dependencies for the Python that runs pip.
        os.environ |= {"PATH": f"{python.parent}:{os.environ['PATH']}", "PIP_PYTHON": str(python)}
    else:
        target = kind(machine=platform.machine())
    (tree := out / "tree").mkdir()
    stage(tree, wheel, target, epoch)
    version = _first_defined(wheels, "wheel_version", "version_of")(wheel)
    build_deb(tree, version, target, epoch=epoch, out=out)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
