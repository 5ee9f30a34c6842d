"""Install the dependencies of Makefile targets on this host, as in `requirements/bootstrap.sh demo test`.

Invariants:
- Only the versions and hashes pinned in the lock files are installed, regardless of later releases. The build
  backends are pinned too.
- .venv contains a manifest of its contents. The environment is recreated if its setup was interrupted, it was
  moved, or its Python is gone.
- A second run changes nothing and makes no network requests.
- Every command has a timeout.
- Only one setup at a time runs in a checkout.

This script runs before anything is installed, so it uses only the standard library.
"""

import ast
import contextlib
import fcntl
import functools
import hashlib
import json
import locale
import os
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
VENV = ROOT / ".venv"
MANIFEST_FILE = "holds.json"  # The manifest's file name in .venv.
EVERYTHING = "everything"  # The target that `make setup` uses.
BASE_LOCKS = ("runtime", "build")  # The lock files that every target needs.
SBIN = ":/usr/local/sbin:/usr/sbin:/sbin"  # These directories are not in every user's PATH.
TIMEOUT_S = 900.0
SYSTEM_CERTIFICATES = Path("/etc/ssl/certs")
# Maps each of pip's index settings to the environment variables that give uv the same setting.
INDEX_SETTINGS = {
    "index-url": ("UV_DEFAULT_INDEX",),
    "extra-index-url": ("UV_INDEX",),
    "find-links": ("UV_FIND_LINKS",),
    "no-index": ("UV_NO_INDEX",),
    "trusted-host": ("UV_INSECURE_HOST",),
    "cert": ("SSL_CERT_FILE",),
    "client-cert": ("SSL_CLIENT_CERT",),
    "proxy": ("HTTP_PROXY", "HTTPS_PROXY"),
}


class SetupError(Exception):
    """Setup failed. The message gives the reason and, if there is one, the remedy."""


@dataclass(frozen=True, kw_only=True)
class Dependencies:
    """The combined dependencies of a set of Makefile targets."""

    locks: tuple[str, ...]
    debian: tuple[str, ...]
    optional: tuple[str, ...] = ()  # Debian packages without which some tests are skipped.
    source: tuple[str, ...] = ()  # Lock files of optional packages that are built from source.


@dataclass(kw_only=True)
class Manifest:
    """The manifest in .venv that records which lock files and project definition are installed."""

    whole: bool = True  # False during an installation, and permanently if it was interrupted.
    project: str = ""  # The hash of the pyproject.toml from which the project was installed.
    locks: dict[str, str] = field(default_factory=dict)  # Maps each lock file's name to its hash.


def main(targets: Sequence[str]) -> int:
    """Install the dependencies of `targets`, or of all targets if none is given, and return the exit code."""
    try:
        require_decodable_path()
        table = tomllib.loads((ROOT / "requirements/needs.toml").read_text())
        with checkout_lock():
            needs = resolve_dependencies(table, targets or (EVERYTHING,), root=os.geteuid() == 0)
            install_debian(missing_packages(needs.debian, table["known-by"]))
            install_optional(missing_packages(needs.optional, table["known-by"]))
            install_python(needs)
    except SetupError as error:
        print(f"setup: {error}", file=sys.stderr)
        return 1
    except PermissionError as error:
        print(
            f"setup: permission denied for {error.filename}. Remove it, or run setup as its owner.",
            file=sys.stderr,
        )
        return 1
    except KeyboardInterrupt:
        print("\nsetup: interrupted. The next run starts over.", file=sys.stderr)
        return 130
    return 0


def require_decodable_path() -> None:
    """Raise SetupError unless the locale's encoding can decode the checkout's path.

    Python reads that path from .venv in the locale's encoding, and fails to start if it cannot decode it.
    """
    try:
        os.fsencode(ROOT).decode(locale.getencoding())
    except UnicodeDecodeError:
        raise SetupError(
            "the locale cannot encode the checkout's path: set LC_ALL=C.UTF-8, or move the checkout"
        ) from None


def log(text: str) -> None:
    """Print a progress message."""
    print(f"setup: {text}", flush=True)


@contextlib.contextmanager
def checkout_lock() -> Iterator[None]:
    """Hold an exclusive lock that keeps other setups out of this checkout.

    The lock is taken on the requirements directory, so no lock file is left behind.
    """
    folder = os.open(ROOT / "requirements", os.O_RDONLY)
    try:
        announced, deadline = False, time.monotonic() + TIMEOUT_S
        while True:
            try:
                fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > deadline:
                    raise SetupError(
                        f"timed out after {TIMEOUT_S:.0f} s waiting for another setup in this checkout. "
                        "Stop that setup and retry."
                    ) from None
                if not announced:
                    log("waiting for another setup in this checkout to finish")
                announced = True
                time.sleep(0.2)
        yield
    finally:
        os.close(folder)


def resolve_dependencies(table: Mapping[str, Any], targets: Sequence[str], *, root: bool) -> Dependencies:
    """Return the combined dependencies of `targets`. Raise SetupError if `table` lacks one of the targets."""
    known = table["target"]
    if unknown := sorted(set(targets) - set(known)):
        raise SetupError(
            f"unknown target {', '.join(unknown)}. requirements/needs.toml defines: {', '.join(known)}"
        )
    chosen = list(known.values()) if EVERYTHING in targets else [known[target] for target in targets]

    def union(*keys: str) -> tuple[str, ...]:
        return tuple(dict.fromkeys(name for target in chosen for key in keys for name in target.get(key, ())))

    debian = union("debian", "root") if root else union("debian")
    return Dependencies(
        locks=(*BASE_LOCKS, *union("python")),
        debian=tuple(sorted(debian)),
        optional=tuple(sorted(set(union("optional")) - set(debian))),
        source=union("source"),
    )


def missing_packages(packages: Sequence[str], known_by: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the Debian packages that are not installed."""
    path = os.environ.get("PATH", "") + SBIN

    def exists(marker: str) -> bool:
        return (
            Path(marker).exists() if marker.startswith("/") else shutil.which(marker, path=path) is not None
        )

    return [package for package in packages if not all(map(exists, known_by[package]))]


def install_optional(packages: Sequence[str]) -> None:
    """Install Debian packages if this host and user can, and otherwise report that tests will be skipped."""
    try:
        install_debian(packages)
    except SetupError as error:
        log(str(error))
        log("continuing without these packages; the tests that need them are skipped")


def install_debian(packages: Sequence[str]) -> None:
    """Install Debian packages with apt-get. Without root or apt-get, raise SetupError with their names."""
    if not packages:
        return
    names = " ".join(packages)
    if shutil.which("apt-get") is None:
        raise SetupError(
            f"apt-get not found. Install the equivalents of these Debian packages and retry: {names}"
        )
    if os.geteuid() != 0:
        command = f"sudo apt-get update && sudo apt-get install -y {names}"  # A new host has no index.
        raise SetupError(f"Debian packages are missing; install them with: {command}")
    log(f"installing Debian packages: {names}")
    install = ("apt-get", "install", "-y", "-qq", "--no-install-recommends", *packages)
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    if not run(install, environment).returncode:
        return
    run(("apt-get", "update", "-qq"), environment)  # The package index may be missing or out of date.
    if (result := run(install, environment)).returncode:
        raise SetupError(f"apt-get failed to install {names}: {output_tail(result)}")


def install_python(needs: Dependencies) -> None:
    """Ensure that .venv contains the project and at least the packages in the required lock files."""
    wanted = {name: _hash(ROOT / f"requirements/{name}.lock") for name in needs.locks}
    project = _hash(ROOT / "pyproject.toml")
    record = read_manifest(VENV)
    if VENV.exists() and (reason := rebuild_reason(VENV, record, wanted)):
        log(f"recreating .venv: {reason}")
        shutil.rmtree(VENV)
        record = Manifest()
    new = [name for name, lock in wanted.items() if record.locks.get(name) != lock]
    if not new and record.project == project:
        return
    started = time.monotonic()
    write_manifest(VENV, replace(record, whole=False))
    if not (VENV / "bin/uv").exists():
        log(f"creating .venv with Python {sys.version.split()[0]}")
        make_venv(VENV)
    log(f"installing Python packages: {', '.join(new)}" if new else "reinstalling the project")
    python = VENV / "bin/python"
    if new:
        locks = [argument for name in new for argument in ("--requirement", f"requirements/{name}.lock")]
        fetch(*uv_install(python, "--require-hashes", "--no-build", *locks))
    fetch(*uv_install(python, "--no-build-isolation", "--offline", "--editable", "."))
    for name in needs.source:
        source = ("--no-build-isolation", "--require-hashes", "--requirement", f"requirements/{name}.lock")
        if run(*uv_install(python, *source)).returncode:
            log(f"cannot build the optional Python package {name}; the agent works without it")
    write_manifest(VENV, Manifest(whole=True, project=project, locks=record.locks | wanted))
    log(f"Python packages are ready after {time.monotonic() - started:.0f} s")


def uv_install(python: Path, *arguments: str) -> tuple[list[str], dict[str, str]]:
    """Return the uv command and environment that install packages for `python`, without their dependencies.

    uv is configured to use the same package indexes as pip.
    """
    uv = [str(VENV / "bin/uv"), "pip", "install", "--quiet", "--no-deps", "--python", str(python)]
    return [*uv, *arguments], {**os.environ, **index_settings(pip_settings(VENV), os.environ)}


def rebuild_reason(venv: Path, record: Manifest, wanted: Mapping[str, str]) -> str:
    """Return the reason why the virtual environment must be recreated, or "" if it can be reused."""
    if not record.whole:
        return "its setup was interrupted"
    if any(name in wanted and wanted[name] != lock for name, lock in record.locks.items()):
        return "the lock files have changed"
    python = venv / "bin/python"
    usable = f"import pip, sys; sys.exit(sys.version_info[:2] != {sys.version_info[:2]})"
    if not python.exists() or run((str(python), "-I", "-c", usable)).returncode:
        return "its Python is missing, has another version or has no pip"
    pip = venv / "bin/pip"
    if not pip.exists() or str(venv) not in "".join(pip.read_text().splitlines()[:2]):
        return "it was moved from another location"
    return ""


def make_venv(venv: Path) -> None:
    """Create a virtual environment and install the locked version of uv with pip, using pip's index
    settings.
    """
    # A version manager may link to Python from a home directory, which the tests' other users cannot read.
    python = os.path.realpath(sys.executable)
    if not (venv / "bin/pip").exists() and (result := run((python, "-m", "venv", str(venv)))).returncode:
        raise SetupError(f"{sys.executable} failed to create {venv}: {output_tail(result)}")
    if overrides := [name for name in ("target", "prefix", "root") if pip_settings(venv).get(name)]:
        raise SetupError(
            f"pip is configured to install outside {venv}: "
            f"unset {', '.join(f'PIP_{name.upper()}' for name in overrides)}, "
            f"or remove {', '.join(overrides)} from pip's configuration files (`pip config debug` lists them)"
        )
    pip = (str(venv / "bin/python"), "-m", "pip", "--disable-pip-version-check", "--quiet", "--retries", "2")
    options = ("--no-deps", "--require-hashes", "--only-binary", ":all:")
    environment = {**os.environ, "PIP_USER": "0"}  # The variable overrides pip's configuration files.
    fetch((*pip, "install", *options, "--requirement", "requirements/installer.lock"), environment)


@functools.cache
def pip_settings(venv: Path) -> dict[str, str]:
    """Return pip's effective settings. PIP_ variables override the configuration files."""
    result = run((str(venv / "bin/python"), "-m", "pip", "config", "list"))
    settings: dict[str, str] = {}
    for section in ("global.", "install.", ":env:."):
        for line in result.stdout.splitlines():
            name, _, value = line.partition("=")
            if name.startswith(section):
                settings[name.removeprefix(section)] = ast.literal_eval(value)
    return settings


def index_settings(pip: Mapping[str, str], environment: Mapping[str, str]) -> dict[str, str]:
    """Translate pip's index settings into environment variables for uv, which does not read pip's settings.

    UV_ variables that are already set in `environment` take precedence.
    """
    translated = {
        variable: ("," if name == "find-links" else " ").join(values)
        for name, variables in INDEX_SETTINGS.items()
        for variable in variables
        if (values := [value for value in pip.get(name, "").split() if _is_usable_location(value)])
        and not (variable.startswith("UV_") and variable in environment)
    }
    # Like pip, trust the host's certificate authorities. Without any, uv needs the ones that it bundles.
    if "UV_SYSTEM_CERTS" not in environment and any(SYSTEM_CERTIFICATES.glob("*")):
        translated["UV_SYSTEM_CERTS"] = "1"
    # Like pip, search all indexes for the version that the lock file pins.
    return {"UV_INDEX_STRATEGY": "unsafe-best-match", "UV_PYTHON_DOWNLOADS": "never"} | translated


def _is_usable_location(location: str) -> bool:
    """Return False for a local path that does not exist, which pip would skip but uv would reject."""
    path = location.removeprefix("file://")
    return not path.startswith("/") or Path(path).exists()


def read_manifest(venv: Path) -> Manifest:
    """Return the manifest of a virtual environment, or an empty manifest if it was created by hand."""
    try:
        return Manifest(**json.loads((venv / MANIFEST_FILE).read_text()))
    except FileNotFoundError:
        return Manifest()
    except TypeError, ValueError:  # The file is truncated, or another version of this script wrote it.
        return Manifest(whole=False)


def write_manifest(venv: Path, record: Manifest) -> None:
    """Write the manifest of a virtual environment."""
    venv.mkdir(exist_ok=True)
    (venv / MANIFEST_FILE).write_text(json.dumps(asdict(record), indent=2) + "\n")


def fetch(command: Sequence[str], environment: Mapping[str, str]) -> None:
    """Run a command that installs Python packages. Raise SetupError with its last output if it fails."""
    if (result := run(command, environment)).returncode:
        raise SetupError(
            f"cannot install the Python packages: {output_tail(result)}\n"
            "setup: they are downloaded from the index in pip's settings (`pip config list`), by default PyPI"
        )


def run(
    command: Sequence[str], environment: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a command in the checkout and capture its output. Raise SetupError on a timeout."""
    try:
        return subprocess.run(
            command,
            cwd=ROOT,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise SetupError(f"{' '.join(command[:3])} … timed out after {TIMEOUT_S:.0f} s") from error


def output_tail(result: subprocess.CompletedProcess[str]) -> str:
    """Return the last three lines of a command's output, which usually explain a failure, or its exit
    code.
    """
    lines = [line.strip() for line in (result.stdout + result.stderr).splitlines() if line.strip()]
    return "\n  ".join(["", *lines[-3:]]) if lines else f"exit code {result.returncode}"


def _hash(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
