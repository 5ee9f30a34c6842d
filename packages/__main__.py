"""Build the wheel, the Debian package and the RPM from this source tree."""

import argparse
import platform
import shutil
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from packages import audit
from packages.deb import build_deb
from packages.papers import sign, write_checksums, write_sbom
from packages.rpm import build_rpm
from packages.target import DEBIAN_MACHINES, ROOT, BuildTarget, call
from packages.tree import stage
from packages.wheel import build_sdist, build_wheel, source_date_epoch, wheel_version
from requirements.interpreter import InterpreterError, Pin


class PackageFormat(NamedTuple):
    """A native package format: its build function, its tool, and the package with that tool."""

    build: Callable[..., Path]
    tool: str
    provider: str


FORMATS = {
    "deb": PackageFormat(build_deb, "dpkg-deb", "dpkg"),
    "rpm": PackageFormat(build_rpm, "rpmbuild", "rpm-build (rpm on Debian)"),
}


def main(argv: Sequence[str]) -> None:
    """Build the artifacts that the command line selects, and print the path of each."""
    parser = _build_parser()
    options = parser.parse_args(argv)
    if options.sign and not options.release:
        parser.error("--sign requires --release")
    required = options.format or (list(FORMATS) if options.release else [])
    _require_all(partial(_require_tools, required), _require_strip, source_date_epoch)
    formats = select_formats(required)
    if options.release:
        _require_releasable()
    if options.newest_python:
        _pin_newest_python()
    out: Path = options.out
    out.mkdir(parents=True, exist_ok=True)
    epoch = source_date_epoch()
    wheel = build_wheel(out, epoch)
    artifacts = {wheel}
    for machine in options.machine:
        artifacts |= _build_native_packages(wheel, BuildTarget(machine=machine), epoch, out, formats=formats)
    if options.release:
        artifacts.add(build_sdist(out, epoch))
        sums = write_checksums(sorted(artifacts), out)
        artifacts |= {sums, sign(sums, options.sign)} if options.sign else {sums}
    sys.stdout.writelines(f"{path}\n" for path in sorted(artifacts))


def select_formats(required: Sequence[str]) -> list[str]:
    """Return the required formats, or else all whose tool is installed. Exit if a tool is missing."""
    available = _require_tools(required)
    for name, kind in FORMATS.items():
        if not required and name not in available:
            sys.stderr.write(f"packages: no .{name} is built, because {kind.tool} is not installed\n")
    return list(required or available)


def _require_tools(required: Sequence[str]) -> list[str]:
    """Return the formats whose tool is installed. Exit if there is none, or if a required one is missing."""
    available = [name for name, kind in FORMATS.items() if shutil.which(kind.tool)]
    missing = [name for name in required or FORMATS if name not in available]
    if missing and (required or not available):
        providers = (" and " if required else " or ").join(FORMATS[name].provider for name in missing)
        raise SystemExit(f"packages: install {providers} first")
    return available


def _require_strip() -> None:
    if not shutil.which("eu-strip"):
        raise SystemExit("packages: install elfutils first")


def _require_all(*checks: Callable[[], object]) -> None:
    """Run every check, and then exit with the messages of all those that have exited."""
    messages = []
    for check in checks:
        try:
            check()
        except SystemExit as error:
            messages.append(str(error))
    if messages:
        raise SystemExit("\n".join(dict.fromkeys(messages)))


def _build_native_packages(
    wheel: Path, target: BuildTarget, epoch: str, out: Path, *, formats: Sequence[str]
) -> set[Path]:
    """Build the native packages and the SBOM for one target, and return their paths."""
    version = wheel_version(wheel)
    with TemporaryDirectory(prefix="kagemusha-tree-") as directory:
        tree = Path(directory)
        stage(tree, wheel, target, epoch)
        builders = (*(FORMATS[name].build for name in formats), write_sbom)
        return {build(tree, version, target, epoch=epoch, out=out) for build in builders}


def _require_releasable() -> None:
    """Exit unless the working tree is clean and the dependency audit passes."""
    if changed := call("git", "status", "--porcelain"):
        raise SystemExit(f"packages: cannot build a release with uncommitted changes:\n{changed}")
    if audit.main([]) != 0:
        raise SystemExit("packages: cannot build a release: the dependency audit did not pass")


def _pin_newest_python() -> None:
    """Pin the newest interpreter and libraries under a higher build number, and report what has changed."""
    pin = Pin.read()
    newest = pin.find_newest()
    newest.write()
    changes = ", ".join(newest.list_changes(pin))
    summary = f"has {changes}" if changes else "already has the newest Python and OpenSSL"
    sys.stderr.write(f"packages: build {newest.build} {summary}\n")


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m packages", description=__doc__)
    parser.add_argument("--out", type=Path, default=ROOT / "dist", help="output directory (default: dist)")
    parser.add_argument("--machine", nargs="+", default=[platform.machine()], choices=DEBIAN_MACHINES)
    parser.add_argument(
        "--format",
        nargs="+",
        choices=FORMATS,
        help="native package formats (default: those whose tool is installed, and all for a release)",
    )
    purpose = parser.add_mutually_exclusive_group()  # A release is built from a committed pin.
    purpose.add_argument(
        "--newest-python",
        action="store_true",
        help="first pin the newest Python 3.15 and OpenSSL, under a higher build number",
    )
    purpose.add_argument(
        "--release",
        action="store_true",
        help="audit the dependencies, and also write the sdist and SHA256SUMS (unsigned by default)",
    )
    parser.add_argument(
        "--sign", type=Path, metavar="KEY", help="sign the release's SHA256SUMS with this SSH key"
    )
    return parser


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except InterpreterError as error:
        sys.exit(f"packages: {error}")
