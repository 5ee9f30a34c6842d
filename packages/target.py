"""The target platform of a package, version conversion for dpkg and rpm, and a runner for build tools."""

import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from packaging.version import Version

ROOT = Path(__file__).parents[1]
COMMAND_TIMEOUT_S = 600  # Per build command. The slowest one downloads 30 MB of wheels.
OWN_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
MIN_PYTHON_MINOR = 11
SYSTEM_PROGRAMS = Path("/usr/bin")
DEBIAN_MACHINES = {"x86_64": "amd64", "aarch64": "arm64"}


@dataclass(frozen=True, kw_only=True)
class BuildTarget:
    """The Python version and processor architecture that a package's compiled libraries are built for."""

    python: str  # For example, "3.11".
    machine: str  # The architecture as uname and rpm name it, for example "x86_64".

    @property
    def release(self) -> str:
        """Return the package's release field, which distinguishes builds of one version by their Python.

        The build for a newer Python sorts as an upgrade of the build for an older Python.
        """
        return f"1+py{self.python}"

    @property
    def debian_machine(self) -> str:
        return DEBIAN_MACHINES[self.machine]

    def find_interpreter(self) -> str:
        """Return the build host's interpreter of the target's Python version, or exit if there is none."""
        system = SYSTEM_PROGRAMS / f"python{self.python}"
        other = str(system) if system.exists() else shutil.which(system.name)
        python = sys.executable if self.python == OWN_PYTHON else other
        if python is None:
            raise SystemExit(
                f"packages: cannot compile the bytecode: install python{self.python} on this host"
            )
        return python


def find_distribution_python() -> str:
    """Return the version of the Python that a package would use on a host like this one.

    That is the distribution's default if it is supported, or else the newest one that it has installed. The
    Python that runs the build may come from a source on which a package cannot depend.
    """
    default = (SYSTEM_PROGRAMS / "python3").resolve().name
    minors = {
        path.name: int(path.suffix[1:])
        for path in SYSTEM_PROGRAMS.glob("python3.[0-9][0-9]")
        if int(path.suffix[1:]) >= MIN_PYTHON_MINOR
    }
    return f"3.{minors.get(default, max(minors.values()))}" if minors else OWN_PYTHON


def native_version(version: str) -> str:
    """Convert a Python version to a version that dpkg and rpm sort in the same order.

    For example, "0.2.0rc1" becomes "0.2.0~rc1", which sorts before "0.2.0". Two tildes sort before one, just
    as .dev releases precede alphas. Source: PEP 440; deb-version(7).
    """
    parsed = Version(version)
    native = f"{parsed.epoch}:" if parsed.epoch else ""
    native += ".".join(str(part) for part in parsed.release)
    if parsed.pre is not None:
        native += "~" + "".join(str(part) for part in parsed.pre)
    if parsed.post is not None:
        native += f".post{parsed.post}"
    if parsed.dev is not None:
        native += f"~dev{parsed.dev}" if parsed.pre or parsed.post is not None else f"~~dev{parsed.dev}"
    return native + (f"+{parsed.local}" if parsed.local else "")


def call(*argv: str | Path, env: dict[str, str] | None = None, cwd: Path = ROOT) -> str:
    """Run a build tool and return its output. If the tool fails, exit with its output as the message."""
    result = subprocess.run(
        [str(argument) for argument in argv],
        env=env,
        cwd=cwd,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )
    if result.returncode != 0:
        raise SystemExit(f"packages: {argv[0]} failed with exit code {result.returncode}:\n{result.stdout}")
    return result.stdout
