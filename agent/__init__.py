"""Kagemusha: a high-availability cluster agent that keeps services running on a small group of hosts."""

import sys

BUILD_FILE = "lib/kagemusha-build"  # Only the packages have it. The path is relative to `sys.prefix`.


def version() -> str:
    """Return the installed version of Kagemusha, or "0+unknown" in a source tree that is not installed.

    The version is determined at build time. An editable installation reports the version at the time
    of `make setup`.
    """
    from importlib.metadata import PackageNotFoundError  # noqa: PLC0415 (takes 40 ms and is rarely needed)
    from importlib.metadata import version as installed  # noqa: PLC0415

    try:
        return installed("kagemusha")
    except PackageNotFoundError:
        return "0+unknown"


def package_build() -> int:
    """Return the N of the package `VERSION-N+py3.15` that runs this process, or 0 if no package does.

    The builds of one version differ only in their interpreter, and a higher number has a newer one.
    """
    try:
        with open(f"{sys.prefix}/{BUILD_FILE}", encoding="ascii") as file:  # noqa: PTH123 (pathlib is slow to load)
            return int(file.read())
    except FileNotFoundError:
        return 0
