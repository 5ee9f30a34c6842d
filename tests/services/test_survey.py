"""Tests the comparison of all of /etc, and the rules for what an observed application uses."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from msgspec import structs

from agent.cli.common.config_files import StandbyFile, summarize
from agent.runtime.comparison import usage
from agent.runtime.comparison.scope import Scope
from agent.services.config_files import service, survey
from agent.services.config_files.messages import Difference, FileRequest, FileState, Survey
from tests.runtime.test_comparison import create
from tests.runtime.test_readiness import pair
from tests.support.in_process_agent import ME, PEER
from tests.support.waiting import on_loop


@pytest.fixture
def etc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(survey, "ETC", str(tmp_path / "etc"))
    return tmp_path / "etc"


def test_survey_omits_generated_accepted_and_moving_files(etc: Path) -> None:
    create(etc, "app/a app/a~ app/map.db shadow- rc2.d/S01app own/id data/rows ssl/ssl-cert-snakeoil.key")
    os.mkfifo(etc / "pipe")
    taken = survey.take([], Scope([etc / "own"], [etc / "data"]))
    assert {Path(path).name: survey.is_copyable(state) for path, state in taken.files.items()} == {
        "a": True,
        "map.db": False,
        "ssl-cert-snakeoil.key": False,
    }


def test_directory_above_the_limit_is_listed_and_hides_no_other(
    etc: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create(etc, "big/1 big/2 small/1")
    monkeypatch.setattr(survey, "MAX_FILES", 2)
    theirs = survey.take([], Scope())
    assert list(theirs.omitted) == [str(etc / "big")]
    (etc / "big/2").unlink()
    (etc / "small/1").write_text("other")
    monkeypatch.setattr(survey, "MAX_FILES", 9)
    found = survey.find_differences(theirs, survey.take([], Scope()), ())
    assert [item.path for item in found] == [str(etc / "small/1")]


@on_loop
async def test_owner_serves_no_file_that_identifies_its_host(tmp_path: Path) -> None:
    async with pair(tmp_path) as agents:
        owner, _ = (service.ConfigFiles(agent.context, agent.readiness) for agent in agents)
        (name,) = agents[0].node.context.machines
        assert (await owner.submit(PEER, FileRequest("compare", name))).surveyed == []
        manifest = await agents[1].rpc.call(ME, service.GET_MANIFEST, name)
        served = await agents[1].rpc.call(ME, service.GET_CONTENT, (name, "/etc/passwd"))
    assert isinstance(manifest.survey, Survey)
    assert (manifest.survey.files["/etc/passwd"], served.content) == (survey.EXISTS, b"")


@pytest.mark.parametrize(
    ("path", "named", "is_selected"),
    [
        *(("/etc/blog/a", named, True) for named in ("/etc/blog/a", "/etc/blog")),
        *(("/etc/blog/a", named, False) for named in ("/etc", "/", "/etc/blog/b")),
        ("/etc/systemd/networkd.conf", "/etc/systemd", False),
        ("/usr/local/bin/a", "/usr", False),
    ],
)
def test_surveyed_file_is_selected_by_its_name_or_application(
    path: str, named: str, is_selected: bool
) -> None:
    file = StandbyFile("app", "b", Difference(path, None, None), is_surveyed=True)
    assert file.is_among([named]) == (is_selected and named == file.difference.path)
    required = file._replace(difference=structs.replace(file.difference, is_checked=True))
    assert required.is_among([named]) == is_selected


def test_notes_name_two_files_of_each_directory() -> None:
    paths = ["/etc/php/1", "/etc/php/cli/2", "/etc/php/3", "/etc/other"]
    assert summarize([Difference(path, FileState(), None) for path in paths]) == [
        "/etc/php/1 exists only on the owner",
        "/etc/php/cli/2 exists only on the owner (1 more in /etc/php)",
        "/etc/other exists only on the owner",
    ]


def test_observed_files_of_the_host_and_of_state_become_no_entries() -> None:
    host = "/etc/passwd /etc/nsswitch.conf /etc/pam.d/app /etc/ssl/openssl.cnf /etc/wireguard/wg0.conf"
    other = "/var/lib/app/state /tmp/a /usr/lib/x86_64-linux-gnu/gconv/modules /usr/bin/sh /opt/data/a"
    own = "/etc/app.conf /etc/app/a /opt/app/etc/b /usr/share/app/web/c"
    files = [
        *f"{host} {other} {own}".split(),
        *(f"/{top}/many/{n}" for top in ("etc", "opt") for n in range(6)),
    ]
    entries = usage.entries_for(map(Path, files), Scope(moving=[Path("/opt/data")]))
    assert {str(entry): usage.is_required(entry) for entry in entries} == {
        **dict.fromkeys(("/etc/app.conf", "/etc/app/a", "/opt/app/etc/b", "/etc/many/**"), True),
        **dict.fromkeys(("/opt/many/**", "/usr/share/app/**"), False),
    }


def test_host_without_fanotify_is_reported_and_causes_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "_FAN_CLOEXEC", -1)
    with (observer := usage.Observer()).watch(["app.service"]):
        assert "fanotify is unavailable" in observer.gap
