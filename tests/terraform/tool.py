"""Runs Terraform on a copy of the project's modules, with providers from local mirrors or the registry.

Invariants:
- Nothing is written to the project's own directory.
- Every call has a timeout.
- Output goes to a file, because a pipe might be closed before the provider has exited.
- The environment is set explicitly, so the user's settings and credentials are never used.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.machines.machine import PROJECT
from tests.terraform import provider

PROVIDER = "registry.terraform.io/hashicorp/aws"
MIRROR_VARIABLE = "TF_PROVIDER_MIRROR"
MODULES = ("cluster", "network", "node", "arbiter", "cluster_key", "observability")
ROOTS = ("lab", "examples/existing-vpc", "examples/efs")
MAJORS = {"5": "~> 5.100", "6": "~> 6.0"}  # The supported major versions of the AWS provider.
TIMEOUT_S = 300.0
LOCK = ".terraform.lock.hcl"
SETTINGS = {
    "CHECKPOINT_DISABLE": "1",  # Disables the check for newer versions.
    "TF_IN_AUTOMATION": "1",
    "TF_INPUT": "0",
    # Collect garbage only at the memory limit. By default, that takes a third of the time.
    "GOGC": "off",
    "GOMEMLIMIT": "1GiB",
    "AWS_ACCESS_KEY_ID": "AKIATERRAFORM",
    "AWS_SECRET_ACCESS_KEY": "secret",
    "AWS_CONFIG_FILE": "/dev/null",
    "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
    "AWS_EC2_METADATA_DISABLED": "true",
}
_SHARED_PROVIDERS: dict[str, dict[str, str]] = {}  # The variable that selects each process, by version.


class TerraformError(Exception):
    """A Terraform command failed. The message includes the end of its output."""


class ToolUnavailableError(Exception):
    """Terraform or the AWS provider is not available on this host. The message gives the details."""


def mirrors() -> list[Path]:
    """Return the directories that mirror the AWS provider: those in TF_PROVIDER_MIRROR, or the default
    ones.
    """
    if configured := os.environ.get(MIRROR_VARIABLE):
        places = [Path(place) for place in configured.split(os.pathsep)]
        if lacking := [str(place) for place in places if not (place / PROVIDER).is_dir()]:
            raise ToolUnavailableError(f"{MIRROR_VARIABLE}={lacking[0]}: there is no {PROVIDER} in it")
        return places
    places = [
        Path.home() / ".terraform.d/plugins",
        *map(Path, _SYSTEM_MIRRORS),
        *sorted(Path("/opt").glob("*")),
    ]
    places += sorted(PROJECT.glob("build/providers/*/plugins"))  # `make providers` creates these.
    return [place for place in places if (place / PROVIDER).is_dir()]


_SYSTEM_MIRRORS = ("/usr/local/share/terraform/plugins", "/usr/share/terraform/plugins")


def majors() -> list[str]:
    """Return the provider's major versions in the mirrors, oldest first, or all supported ones without a
    mirror.
    """
    try:
        found = {
            version.name.split(".")[0] for place in mirrors() for version in (place / PROVIDER).iterdir()
        }
    except ToolUnavailableError:  # `initialise` reports this error.
        found = set()
    return [major for major in MAJORS if major in found] or list(MAJORS)


def find_terraform() -> str:
    """Return the path of the `terraform` program, or raise `ToolUnavailableError`."""
    found = shutil.which("terraform")
    if found is None:
        raise ToolUnavailableError(
            "terraform >= 1.11 is not installed: https://developer.hashicorp.com/terraform/install"
        )
    return found


def copy_modules(to: Path) -> Path:
    """Copy terraform/ and the example that it refers to into `to`, and return the copy of terraform/."""
    for name in ("terraform", "examples/garoon"):
        ignored = shutil.ignore_patterns(".terraform*", "*.tfstate*", "*.tfvars*", "__pycache__")
        shutil.copytree(PROJECT / name, to / name, ignore=ignored)
    return to / "terraform"


def command(folder: Path, *arguments: str) -> list[str]:
    """Return the command line that runs Terraform in `folder`."""
    return [find_terraform(), f"-chdir={folder}", *arguments, "-no-color"]


def terraform(folder: Path, *arguments: str, timeout_s: float = TIMEOUT_S) -> str:
    """Run Terraform in `folder` and return its output. Raise `TerraformError` unless it exits with 0."""
    log = folder / f"{arguments[0]}.log"
    with log.open("wb") as out:
        code = subprocess.run(
            command(folder, *arguments),
            env=_environment(folder) | _SHARED_PROVIDERS.get(provider.read_version(folder), {}),
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            timeout=timeout_s,
            check=False,
        ).returncode
    if code != 0:
        raise TerraformError(f"terraform {' '.join(arguments)} in {folder.name}: exit {code}\n{tail(log)}")
    return log.read_text()


def _environment(folder: Path) -> dict[str, str]:
    return {"PATH": os.environ["PATH"], "HOME": str(folder), **SETTINGS}


@contextmanager
def share_provider(folder: Path) -> Iterator[None]:
    """Run the provider of an initialised folder, and use it in every folder that has its version."""
    version = provider.read_version(folder)
    log = folder / "provider.log"
    with TemporaryDirectory() as sockets, log.open("wb") as out:
        argv = provider.command(folder, Path(sockets))
        with subprocess.Popen(argv, env=_environment(folder), stdout=out, stderr=out) as process:
            try:
                _SHARED_PROVIDERS[version] = provider.wait_ready(log)
                yield
            finally:
                _SHARED_PROVIDERS.pop(version, None)
                process.kill()


def tail(log: Path, lines: int = 60) -> str:
    """Return the last `lines` lines of a log file."""
    return "\n".join(log.read_text(errors="replace").splitlines()[-lines:])


def initialise(folder: Path, major: str) -> None:
    """Run `terraform init` with the given major version of the provider, from a mirror if there is one."""
    places = mirrors()
    wanted = f'aws = {{ source = "hashicorp/aws", version = "{MAJORS[major]}" }}'
    (folder / "provider_override.tf").write_text(
        f"terraform {{\n  required_providers {{\n    {wanted}\n  }}\n}}\n"
    )
    try:
        terraform(folder, "init", "-backend=false", *(f"-plugin-dir={place}" for place in places))
        # Remove the hashes, so that each command does not verify hundreds of MB of the provider again.
        (folder / LOCK).write_text(re.sub(r"(?s)  hashes = \[.*?\]\n", "", (folder / LOCK).read_text()))
    except TerraformError as error:
        if not places and "registry.terraform.io" in str(error):
            raise ToolUnavailableError(
                f"there is no mirror of the AWS provider ({MIRROR_VARIABLE} names none, and none was found), "
                f"and the registry doesn't answer:\n{error}"
            ) from error
        raise


def initialise_like(first: Path, folder: Path) -> None:
    """Initialise `folder` by copying the providers of `first`, which is much faster than `terraform init`."""
    shutil.copytree(first / ".terraform/providers", folder / ".terraform/providers", symlinks=True)
    for name in (LOCK, "provider_override.tf"):
        shutil.copyfile(first / name, folder / name)
    if 'module "' in (folder / "main.tf").read_text():
        terraform(folder, "get")


def transitive_dependencies(graph: str) -> dict[str, set[str]]:
    """Parse the output of `terraform graph`, and return the transitive dependencies of each step."""
    needs: dict[str, set[str]] = {}
    name = r'"\[root\] ((?:[^"\\]|\\.)+)"'
    for source, dependency in re.findall(f"{name} -> {name}", graph):
        needs.setdefault(source.replace("\\", ""), set()).add(dependency.replace("\\", ""))
    before = {}
    for step in needs:
        found, left = set[str](), [step]
        while left:
            new = needs.get(left.pop(), set()) - found
            found |= new
            left += new
        before[step] = found
    return before


def folders(root: Path) -> Iterator[Path]:
    """Yield the directories of all modules, of the lab and of the examples."""
    yield from (root / "modules" / name for name in MODULES)
    yield from (root / name for name in ROOTS)
