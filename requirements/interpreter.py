"""The pinned Python 3.15 from conda-forge, which the packages carry and `make python` installs.

Usage: interpreter.py DIRECTORY

This program also runs on a build host's own Python, which may be as old as 3.10. The variable CONDA_CHANNEL
names a mirror of conda-forge.

Invariants:
- Only the archives whose hashes interpreter.json lists are installed, and none of their scripts is run.
- The interpreter uses the host's certificate authorities and time zones, so their updates need no new pin.
- A new pin has a higher build number than every pin of an earlier day, also one made in another checkout.
"""

from __future__ import annotations

import asyncio
import json
import os
import platform
import shutil
import sys
import time
from collections.abc import Coroutine
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, TypeVar

import rattler
from rattler.exceptions import GatewayError, InstallerError, SolverError

PYTHON_VERSION = "3.15"
PIN_FILE = Path(__file__).with_name("interpreter.json")
PLATFORMS = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}  # conda's name of each architecture.
DEBIAN_CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
RED_HAT_CERTIFICATES = Path("/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem")
TIMEOUT_S = 600
_OLDEST_HOST = {"__glibc": "2.28", "__linux": "4.18", "__unix": "0"}
# The dependencies that serve only Tk, terminals and compilers, or whose data comes from the host.
_UNUSED = (
    *("_openmp_mutex", "ca-certificates", "ld_impl_", "libedit", "libgomp", "ncurses", "python_abi"),
    *("tk", "tzdata"),
)

_Result = TypeVar("_Result")


class InterpreterError(Exception):
    """The interpreter could not be downloaded. The message has the cause."""


@dataclass(frozen=True, order=True)
class Archive:
    """One conda package: Python itself, or a library that it loads."""

    name: str
    version: str
    build: str
    file: str  # The path within the channel.
    sha256: str
    license: str


@dataclass(frozen=True)
class Pin:
    """The archives for each architecture, and their number, which is the N in a package's `N+py3.15`."""

    build: int
    archives: dict[str, list[Archive]]

    @classmethod
    def read(cls) -> Pin:
        """Return the pin of this source tree."""
        stored = json.loads(PIN_FILE.read_text())
        archives = {machine: [Archive(**row) for row in rows] for machine, rows in stored["archives"].items()}
        return cls(stored["build"], archives)

    def write(self) -> None:
        """Make this the pin of this source tree."""
        PIN_FILE.write_text(json.dumps(asdict(self), indent=2) + "\n")

    def find_newest(self) -> Pin:
        """Return a pin of the channel's newest Python 3.15 and libraries, or this pin if it has them."""
        archives = {machine: _solve(machine) for machine in PLATFORMS}
        today = int(time.strftime("%Y%m%d", time.gmtime()))
        return self if archives == self.archives else Pin(max(self.build + 1, today), archives)

    def list_changes(self, older: Pin) -> list[str]:
        """Return the file of each archive that `older` lacks."""
        return [
            archive.file
            for machine, archives in self.archives.items()
            for archive in archives
            if archive not in older.archives[machine]
        ]


def install(directory: Path, machine: str, prefix: Path) -> None:
    """Install the pinned interpreter for `machine` in the new `directory`, so that it can run at `prefix`.

    OpenSSL has the prefix compiled in, and reads its configuration from there.
    """
    channel = _channel().base_url
    records = [
        rattler.RepoDataRecord(
            rattler.PackageRecord(
                archive.name,
                archive.version,
                rattler.BuildString(archive.build),
                0,
                PLATFORMS[machine],
                sha256=bytes.fromhex(archive.sha256),
            ),
            Path(archive.file).name,
            f"{channel}{archive.file}",
            channel,
        )
        for archive in Pin.read().archives[machine]
    ]
    installation = rattler.install(
        records,
        directory,
        platform=rattler.Subdir(PLATFORMS[machine]),
        execute_link_scripts=False,
        show_progress=False,
        alternative_target_prefix=prefix,
    )
    _run(installation)


def link_host_data(directory: Path, certificates: Path) -> None:
    """Let the interpreter in `directory` use the host's time zones, and the CA bundle `certificates`."""
    shutil.rmtree(directory / "ssl", ignore_errors=True)
    links = {"ssl/cert.pem": certificates, "ssl/certs": Path("/etc/ssl/certs")}
    for name, target in (links | {"share/zoneinfo": Path("/usr/share/zoneinfo")}).items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).symlink_to(target)


def _solve(machine: str) -> list[Archive]:
    host = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0")
        )
        for name, version in _OLDEST_HOST.items()
    ]
    python = f"python {PYTHON_VERSION}.* *_cp{PYTHON_VERSION.replace('.', '')}"  # It is not free-threaded.
    platforms = [rattler.Subdir(name) for name in (PLATFORMS[machine], "noarch")]
    return sorted(
        Archive(
            name=record.name.normalized,
            version=str(record.version),
            build=str(record.build),
            file=f"{record.subdir}/{record.file_name}",
            sha256=(record.sha256 or b"").hex(),
            license=record.license or "",
        )
        for record in _run(rattler.solve([_channel()], [python], platforms=platforms, virtual_packages=host))
        if not record.name.normalized.startswith(_UNUSED)
    )


def _channel() -> rattler.Channel:
    return rattler.Channel(os.environ.get("CONDA_CHANNEL") or "conda-forge")


def _run(request: Coroutine[Any, Any, _Result]) -> _Result:
    try:
        return asyncio.run(asyncio.wait_for(request, TIMEOUT_S))
    except (GatewayError, InstallerError, SolverError, asyncio.TimeoutError) as error:
        raise InterpreterError(
            f"cannot get Python {PYTHON_VERSION} from {_channel().base_url}: {str(error) or 'timed out'}\n"
            "Check the network, or set CONDA_CHANNEL to the URL of a mirror of conda-forge."
        ) from error


def main(directory: Path) -> None:
    """Install the interpreter for this host in `directory`. An interrupted run leaves no such directory."""
    if sys.platform != "linux" or platform.machine() not in PLATFORMS:
        raise InterpreterError(f"the pinned Python needs Linux on {' or '.join(PLATFORMS)}")
    staging = directory.with_name(f"{directory.name}.new")
    shutil.rmtree(staging, ignore_errors=True)
    install(staging, platform.machine(), directory)
    link_host_data(staging, RED_HAT_CERTIFICATES if RED_HAT_CERTIFICATES.exists() else DEBIAN_CERTIFICATES)
    shutil.rmtree(directory, ignore_errors=True)
    staging.rename(directory)


if __name__ == "__main__":
    status = 0
    try:
        main(Path(sys.argv[1]).absolute())
    except InterpreterError as error:
        print(f"setup: {error}", file=sys.stderr, flush=True)
        status = 1
    os._exit(status)  # rattler's threads can abort an older Python while it shuts down.
