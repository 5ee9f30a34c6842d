"""Tests the package queries with file lists that exceed the output that a command's runner usually keeps."""

import asyncio
import os
import subprocess
from pathlib import Path

import pytest

from agent.process.runner import Runner
from agent.process.spool import FILE_BYTES
from agent.readiness.comparison import packages
from agent.readiness.comparison.packages import PackageDatabase
from recovery_kits.contract import CommandFailed
from tests.support.capabilities import needs, program

pytestmark = [pytest.mark.slow, needs(program("rpmbuild"), program("dpkg-query"))]

DIRECTORY = "/opt/shop" + f"/{'d' * 200}" * 5
FILES = [f"{DIRECTORY}/{number:04}" for number in range(1_100)]
TOOL = "/opt/shop/my tool"
SPEC = """Name: shop
Version: 1
Release: 1
Summary: A sample
License: MIT
BuildArch: noarch
AutoReqProv: no
%description
%package tools
Summary: A sample
%description tools
%install
mkdir -p %{{buildroot}}{directory}
cd %{{buildroot}}{directory}
touch $(seq -w 0 1099) "%{{buildroot}}{tool}"
%files
%dir /opt/shop
{directory}
%files tools
%dir /opt/shop
"{tool}"
"""


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with a database for rpm and one for dpkg, which list the same two packages."""
    home = tmp_path_factory.mktemp("packages")
    (home / ".rpmmacros").write_text(f"%_dbpath {home}/rpm\n%__os_install_post %{{nil}}\n")
    (home / "shop.spec").write_text(SPEC.format(directory=DIRECTORY, tool=TOOL))
    script = "rpmbuild --quiet -bb shop.spec; rpm -i --justdb --nodeps rpmbuild/RPMS/noarch/*"
    subprocess.run(["sh", "-ec", script], cwd=home, env=os.environ | {"HOME": str(home)}, check=True)
    (home / "dpkg/info").mkdir(parents=True)
    fields = "Status: install ok installed\nVersion: 1\nArchitecture: all\nMaintainer: t\nDescription: t\n"
    (home / "dpkg/status").write_text(f"Package: shop\n{fields}\nPackage: shop-tools\n{fields}")
    for name, files in (("shop", FILES), ("shop-tools", [TOOL])):
        (home / f"dpkg/info/{name}.list").write_text("".join(f"{path}\n" for path in ("/opt/shop", *files)))
        (home / f"dpkg/info/{name}.md5sums").write_text(
            "".join(f"{'0' * 32}  {path[1:]}\n" for path in files)
        )
    return home


class Host:
    """Queries one of the databases through the agent's runner, and records the size of each output."""

    def __init__(self, home: Path, spool: Path) -> None:
        self.environment = {"HOME": str(home), "DPKG_ADMINDIR": f"{home}/dpkg"}
        self.sizes = list[int]()
        self._runner = Runner(spool)

    async def run(self, *argv: str, **_options: object) -> str:
        output = await self._runner(*argv, env=self.environment)
        self.sizes.append(len(output))
        return output

    async def open(self) -> PackageDatabase:
        database = PackageDatabase(self.run)
        await database.refresh()
        return database


@pytest.fixture(params=["rpm", "dpkg"])
def host(request: pytest.FixtureRequest, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    monkeypatch.setattr(packages, "DATABASES", (f"{home}/{request.param}/status",))
    return Host(home, tmp_path / "output")


def test_owners_are_complete_and_the_output_is_proportional_to_the_query(host: Host) -> None:
    paths = [TOOL, "/opt/shop", *FILES[:110], *(f"/absent/{number}" for number in range(300))]

    async def body() -> dict[str, set[str]]:
        return await (await host.open()).all_owners(paths)

    assert asyncio.run(body()) == {
        TOOL: {"shop-tools"},
        "/opt/shop": {"shop", "shop-tools"},
        **{path: {"shop"} for path in FILES[:110]},
    }
    assert sum(host.sizes) < 2 * sum(map(len, paths))


def test_file_lists_of_a_large_package_are_complete(host: Host) -> None:
    async def body() -> None:
        database = await host.open()
        assert set(await database.files(["shop"])) >= set(FILES)
        assert (await database.digests("shop")).keys() >= set(FILES)
        assert await database.owners_below(["/opt"]) == {"shop", "shop-tools"}

    asyncio.run(body())
    assert max(host.sizes) > FILE_BYTES


def test_file_list_beyond_the_limit_is_an_error(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packages, "MAX_LISTING_BYTES", FILE_BYTES)

    async def body() -> None:
        await (await host.open()).files(["shop"])

    with pytest.raises(OSError, match="printed more than"):
        asyncio.run(body())


def test_query_that_is_killed_after_some_output_is_an_error(host: Host, tmp_path: Path) -> None:
    for name in ("rpm", "dpkg-query"):
        (tmp_path / name).write_text("#!/bin/sh\nprintf 'shop\\t/opt/shop\\n'; kill -KILL $$\n")
        (tmp_path / name).chmod(0o755)
    host.environment["PATH"] = f"{tmp_path}:/usr/bin:/bin"

    async def body() -> None:
        await (await host.open()).owners_below(["/opt"])

    with pytest.raises(CommandFailed):
        asyncio.run(body())
