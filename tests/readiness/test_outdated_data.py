"""Tests the condition for packaged files in the data, with the real dpkg and rpm on private databases."""

import os
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.core.enums import Phase
from agent.i18n import in_english
from agent.readiness.comparison import packages
from agent.readiness.outdated_data import OutdatedDataMonitor
from tests.support.capabilities import needs, program
from tests.support.services import FakeClock, make_conditions, make_config
from tests.support.waiting import on_loop

SPEC = """Name: wiki
Version: {version}
Release: 1
Summary: Test
License: MIT
BuildArch: noarch
%description
%install
cp -a {tree}/. %{{buildroot}}
%files
{data}/plugins
%config {data}/settings
"""
BUILT_AT = 1_600_000_000


class Host:
    """An owner whose package `wiki` has files in `data`."""

    def __init__(self, folder: Path, tool: str) -> None:
        self.folder, self.tool, self.data = folder, tool, folder / "data"
        self.environment = os.environ | {"HOME": str(folder), "DPKG_ADMINDIR": str(folder / "db")}
        self.environment["PATH"] += ":/usr/sbin:/sbin"
        for name in ("info", "updates"):
            (folder / "db" / name).mkdir(parents=True)
        (folder / "db/status").touch()
        (folder / ".rpmmacros").write_text(
            f"%_dbpath {folder}/db\n%__os_install_post %{{nil}}\n%use_source_date_epoch_as_buildtime 1\n"
        )
        self.conditions, self.phase, self.now_s, self.commands = make_conditions(), Phase.RUNNING, 0.0, 0
        hierarchies = SimpleNamespace(hierarchies=[SimpleNamespace(name="app")])
        self.context = SimpleNamespace(
            me="a",
            config=replace(make_config(), cluster=hierarchies),
            conditions=self.conditions,
            clock=FakeClock(lambda: self.now_s),
            cluster=SimpleNamespace(phase_on=lambda *_: self.phase),
        )
        self.roots = [self.data]
        self.monitor = OutdatedDataMonitor(
            self.context, packages.PackageDatabase(self.run), lambda _: self.roots, lambda _notes: None
        )

    async def run(self, *argv: str, **_: object) -> str:
        self.commands += 1
        return self.execute(*argv)

    def execute(self, *argv: str) -> str:
        return subprocess.check_output(argv, env=self.environment, text=True)

    def install(self, version: int, names: str = "login theme") -> None:
        tree, built_at = self.folder / f"tree-{version}", BUILT_AT + version * 86_400
        (data := tree / self.data.relative_to("/")).joinpath("plugins").mkdir(parents=True, exist_ok=True)
        for path in (data / "settings", *(data / "plugins" / name for name in names.split())):
            path.write_text(f"{version}\n")
            os.utime(path, (built_at, built_at))
        self.environment["SOURCE_DATE_EPOCH"] = str(built_at)
        if self.tool == "rpm":
            (spec := self.folder / "wiki.spec").write_text(
                SPEC.format(version=version, tree=tree, data=self.data)
            )
            self.execute("rpmbuild", "--quiet", "-bb", str(spec))
            package = f"{self.folder}/rpmbuild/RPMS/noarch/wiki-{version}-1.noarch.rpm"
            self.execute("rpm", "--upgrade", "--replacepkgs", "--nodeps", package)
            return
        (control := tree / "DEBIAN").mkdir(exist_ok=True)
        fields = f"Package: wiki\nVersion: {version}\nArchitecture: all\nMaintainer: t\nDescription: t\n"
        (control / "control").write_text(fields)
        (control / "conffiles").write_text(f"{self.data}/settings\n")
        self.execute("sh", "-c", f"cd {tree}; md5sum {data.relative_to(tree)}/plugins/* >DEBIAN/md5sums")
        self.execute("dpkg-deb", "--nocheck", "--root-owner-group", "-Znone", "--build", str(tree))
        options = ("--force-not-root", "--force-confold", "--force-unsafe-io", "--log=/dev/null")
        self.execute("dpkg", f"--admindir={self.folder}/db", *options, "--install", f"{tree}.deb")

    def install_as_standby(self, version: int, names: str = "login theme") -> None:
        live = self.data.rename(self.folder / "live")
        self.install(version, names)
        shutil.rmtree(self.data)
        live.rename(self.data)

    async def problems(self) -> list[str]:
        self.now_s += 60
        await self.monitor.poll()
        return [in_english(condition.text) for condition in self.conditions.active()]


@pytest.fixture(params=["dpkg", "rpm"])
def host(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    names = ("status", "rpmdb.sqlite", "rpmdb.sqlite-wal")
    monkeypatch.setattr(packages, "DATABASES", tuple(f"{tmp_path}/db/{name}" for name in names))
    created = Host(tmp_path, request.param)
    created.install(1)
    return created


pytestmark = [pytest.mark.slow, needs(program("dpkg-deb"), program("rpmbuild"))]


@on_loop
async def test_upgrade_on_a_standby_is_a_condition_until_the_package_is_reinstalled(host: Host) -> None:
    assert await host.problems() == []
    commands = host.commands
    assert (await host.problems(), host.commands) == ([], commands), "an idle owner runs no query"
    host.install_as_standby(2)
    (problem,) = await host.problems()
    remedy = "dnf reinstall wiki" if host.tool == "rpm" else "apt-get install --reinstall wiki"
    assert "2 file(s)" in problem
    assert f"{host.data}/plugins/login. On a, run `{remedy}`" in problem
    host.install(2)
    assert await host.problems() == []


@on_loop
async def test_modified_deleted_and_accepted_files_are_not_older(host: Host) -> None:
    (host.data / "plugins/login").write_text("edited")
    (host.data / "plugins/theme").unlink()
    assert await host.problems() == []
    host.install_as_standby(2)
    assert await host.problems() == []
    host.install(2)
    host.install_as_standby(3)
    host.context.config = replace(host.context.config, may_differ={"app": (host.data / "plugins",)})
    assert await host.problems() == []


@on_loop
async def test_file_that_an_upgrade_adds_is_missed_in_an_untouched_directory(host: Host) -> None:
    for name in ("login", "theme"):
        (host.data / "plugins" / name).write_text("2\n")
    os.utime(host.data / "plugins", (BUILT_AT, BUILT_AT))
    host.install_as_standby(2, "login theme added")
    (problem,) = await host.problems()
    assert "plugins/added" in problem
    host.phase = None
    assert await host.problems() == []


@on_loop
async def test_package_is_found_through_a_link_to_the_data(host: Host) -> None:
    host.install_as_standby(2)
    host.roots = [host.data.rename(host.folder / "elsewhere")]
    host.data.symlink_to(host.roots[0])
    host.context.config = replace(host.context.config, uses={"app": (host.data,)})
    assert len(await host.problems()) == 1
