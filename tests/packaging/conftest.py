"""Fixtures of the packaging tests: one shared build, and a scratch root filesystem for each test."""

import dataclasses
import platform
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from packages.deb import build_deb
from packages.python import HOME, PROGRAM
from packages.rpm import build_rpm
from packages.target import BuildTarget
from packages.wheel import source_date_epoch, wheel_version
from tests.packaging import build_cache
from tests.packaging.scratch import ScratchRoot
from tests.support.capabilities import CLONE, MOUNTS, NAMESPACES, installed, program, require

PackageBuilder = Callable[..., Path]


@dataclass(frozen=True)
class BuildArtifacts:
    """The wheel, the Debian package and the staged tree of a build, with the settings to package the tree
    again.
    """

    wheel: Path
    deb: Path
    tree: Path
    target: BuildTarget
    epoch: str
    out: Path

    def package(self, build: PackageBuilder, version: str) -> Path:
        """Package the staged tree as `version` with the builder `build`, and return the package file."""
        if build is build_deb and version == wheel_version(self.wheel):
            return self.deb
        return build(self.tree, version, self.target, epoch=self.epoch, out=self.out)

    def without_libraries(self) -> BuildArtifacts:
        """Return a copy without the interpreter and the libraries, for tests that do not run `kage`.

        The maintainer scripts get the host's Python instead.
        """
        tree = self.out / "bare"
        if not tree.exists():
            large = {str(self.tree / HOME): ["lib", "include"], str(self.tree / HOME / "bin"): ["python3.15"]}
            shutil.copytree(self.tree, tree, symlinks=True, ignore=lambda folder, _: large.get(folder, []))
            (tree / HOME / PROGRAM).symlink_to("/usr/bin/python3")
        return dataclasses.replace(self, tree=tree)


@dataclass(frozen=True)
class PackageManager:
    """The build function and the commands of one package manager."""

    name: str
    build: PackageBuilder
    install: str
    upgrade: str
    remove: str
    query: str  # It prints the version of the installed package.


# On Debian, rpm does not know the host's packages, so the RPM's dependencies are not resolved.
RPM = "rpm --dbpath /var/lib/rpm-scratch"
RPM_QUERY = f"{RPM} -q --queryformat '%{{VERSION}}' kagemusha"
DPKG_QUERY = "dpkg-query -Wf '${Status}:${Version}' kagemusha | sed 's/^install ok installed://; s/-.*//'"
MANAGERS = (
    PackageManager(
        "dpkg", build_deb, "dpkg --install", "dpkg --install", "dpkg --remove kagemusha", DPKG_QUERY
    ),
    PackageManager(
        "rpm", build_rpm, f"{RPM} -i --nodeps", f"{RPM} -U --nodeps", f"{RPM} -e kagemusha", RPM_QUERY
    ),
)


@pytest.fixture(scope="session", params=MANAGERS, ids=lambda each: each.name)
def manager(request: pytest.FixtureRequest) -> PackageManager:
    manager: PackageManager = request.param
    return manager


@pytest.fixture(scope="session")
def versions(built: BuildArtifacts, manager: PackageManager) -> tuple[Path, Path]:
    """Build packages of an older and a newer version, without libraries so that they install quickly."""
    bare = built.without_libraries()
    return bare.package(manager.build, "0.9.0rc1"), bare.package(manager.build, "0.9.0")


@pytest.fixture(scope="session")
def built(tmp_path_factory: pytest.TempPathFactory) -> BuildArtifacts:
    require(CLONE, program("dpkg-deb"), program("rpmbuild"), program("eu-strip"))
    folder = build_cache.current()
    (wheel,), (deb,) = folder.glob("*.whl"), folder.glob("*.deb")
    target = BuildTarget(machine=platform.machine())
    return BuildArtifacts(
        wheel, deb, folder / "tree", target, source_date_epoch(), tmp_path_factory.mktemp("dist")
    )


@pytest.fixture
def root(tmp_path: Path) -> Iterator[ScratchRoot]:
    require(MOUNTS, NAMESPACES, installed("/usr/bin/python3"))
    with ScratchRoot(tmp_path) as root:
        yield root
