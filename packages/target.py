"""The target platform of a package, version conversion for dpkg and rpm, and a runner for build tools."""

import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from packaging.version import Version

from requirements.interpreter import PYTHON_VERSION, Pin

ROOT = Path(__file__).parents[1]
RUNTIME_LOCK = ROOT / "requirements/runtime.lock"
COMMAND_TIMEOUT_S = 600  # Per build command. The slowest one downloads 30 MB of wheels.
DEBIAN_MACHINES = {"x86_64": "amd64", "aarch64": "arm64"}


@dataclass(frozen=True, kw_only=True)
class BuildTarget:
    """The processor architecture of a package, and the number of its pinned interpreter."""

    machine: str  # The architecture as uname and rpm name it, for example "x86_64".
    build: int = field(default_factory=lambda: Pin.read().build)

    @property
    def release(self) -> str:
        """Return the package's release field, by which a build with a newer interpreter is an upgrade."""
        return f"{self.build}+py{PYTHON_VERSION}"

    @property
    def debian_machine(self) -> str:
        return DEBIAN_MACHINES[self.machine]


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
