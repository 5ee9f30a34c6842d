"""Stage the interpreter that the packages carry in /opt/kagemusha.

Invariants:
- The package's libraries are in `LIBRARIES`, which precedes site-packages in `sys.path`.
- site-packages is a link to `KITS`, whose path has no version. Whatever a user installs with pip is
  therefore still there under the next version of Python.
- The tree also runs from another directory, so that `kage upgrade --plan` works before the installation.
"""

import json
import platform
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from agent import BUILD_FILE
from packages.target import BuildTarget, call
from requirements import interpreter
from requirements.interpreter import PYTHON_VERSION

HOME = Path("opt/kagemusha")
# These paths are relative to `HOME`.
PROGRAM = f"bin/python{PYTHON_VERSION}"
STANDARD_LIBRARY = f"lib/python{PYTHON_VERSION}"
HEADERS = f"include/python{PYTHON_VERSION}"  # pip needs them to compile a library of a user's kit.
LIBRARIES = "lib/kagemusha"
KITS = "kits"
# The parts of the standard library that need Tk or a terminal library, or that serve only its developers.
_OMITTED_MODULES = (
    *(
        "__pycache__",
        "site-packages",
        "config-3.*",
        "*.orig",
        "test",
        "_test*",
        "_ctypes_test*",
        "xx*",
        "_xx*",
    ),
    *("idlelib", "tkinter", "_tkinter*", "turtle*", "curses", "_curses*", "readline*"),
)
_OMITTED_LIBRARIES = ("libitm", "libquadmath")  # These parts of GCC's runtime serve other languages.
_SITE_CUSTOMIZE = f'''\
"""Find the libraries of the Kagemusha package before those that a user has installed."""

import sys

_kits = f"{{sys.prefix}}/{STANDARD_LIBRARY}/site-packages"
if sys.prefix == sys.base_prefix and _kits in sys.path:  # A virtual environment does not get the libraries.
    sys.path.insert(sys.path.index(_kits), f"{{sys.prefix}}/{LIBRARIES}")
'''


@contextmanager
def download(machine: str) -> Iterator[Path]:
    """Provide a temporary directory with the complete pinned interpreter for `machine`."""
    with TemporaryDirectory(prefix="kagemusha-python-") as directory:
        interpreter.install(Path(directory), machine, "/" / HOME)
        yield Path(directory)


def stage_interpreter(home: Path, licences: Path, target: BuildTarget) -> None:
    """Copy the parts of the interpreter that a node needs to `home`, and their licences to `licences`."""
    with download(target.machine) as source:
        ignore = shutil.ignore_patterns(*_OMITTED_MODULES)
        shutil.copytree(source / STANDARD_LIBRARY, home / STANDARD_LIBRARY, ignore=ignore)
        shutil.copytree(source / HEADERS, home / HEADERS)
        (home / "bin").mkdir()
        for path in (source / PROGRAM, *source.glob("lib/*.so.*")):
            if not path.name.startswith(_OMITTED_LIBRARIES):
                shutil.copy(path, home / path.relative_to(source), follow_symlinks=False)
        for record in (json.loads(path.read_text()) for path in source.glob("conda-meta/*.json")):
            if (texts := Path(record["extracted_package_dir"], "info/licenses")).exists():
                shutil.copytree(texts, licences / record["name"])
    binaries = [home / PROGRAM, *(path for path in home.rglob("*.so*") if not path.is_symlink())]
    call("eu-strip", *binaries)  # Unlike strip from binutils, it handles every architecture.
    for name in ("python", "python3"):
        (home / "bin" / name).symlink_to(Path(PROGRAM).name)
    interpreter.link_host_data(home, interpreter.DEBIAN_CERTIFICATES)
    (home / KITS).mkdir()
    # Without this file, pip would delete the directory together with the last kit.
    (home / KITS / "README").write_text(
        f"`/{HOME}/bin/python -m pip` installs your own recovery kits here.\n"
    )
    (home / STANDARD_LIBRARY / "site-packages").symlink_to(f"../../{KITS}")
    (home / STANDARD_LIBRARY / "sitecustomize.py").write_text(_SITE_CUSTOMIZE)
    (home / BUILD_FILE).write_text(f"{target.build}\n")


def compile_bytecode(root: Path) -> None:
    """Precompile the bytecode, so that the package owns it and nothing is written to /opt/kagemusha later.

    Python does not check this bytecode against its source on import, so timestamps are irrelevant. The
    pinned interpreter compiles it, so the result does not depend on the Python that runs the build.
    """
    with download(platform.machine()) as compiler:
        options = ("-q", "-j0", "--invalidation-mode", "unchecked-hash", "-s", root, "-p", "/")
        call(compiler / PROGRAM, "-I", "-B", "-m", "compileall", *options, root / HOME / "lib")
