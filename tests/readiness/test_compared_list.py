"""Tests that the check, `follow` and the copies take their files from one list, at any size."""

# ruff: noqa: F811 (the fixtures)
import os
from pathlib import Path

import pytest

from agent.api.requests.files import FileRequest
from agent.readiness.comparison import file_facts
from agent.readiness.comparison.compared_list import ComparedList, Origin, Treatment
from agent.readiness.comparison.scope import TREE, Scope
from agent.readiness.essentials.code import CodeDigests, CodeTree
from agent.readiness.essentials.used_owner import compute_digest
from agent.readiness.files import survey
from agent.readiness.follow.coverage import select_sources
from recovery_kits.contract import Same
from tests.readiness.follow.test_follow_rounds import start_nodes  # noqa: F401
from tests.readiness.test_readiness import only_requested_checks  # noqa: F401
from tests.support.in_process_agent import NAME, PEER
from tests.support.waiting import on_loop

LIST = ComparedList(
    compare=["/etc/app.conf", "/etc/app/**"],
    uses=["/etc/extra.conf", "/opt/app/**", "/usr/bin/convert"],
    declared=["/etc/app/main", "/etc/default/app"],
    kit_items=[Same("file", "/etc/db.conf"), Same("listing", "/etc/db.d/*.conf"), Same("user", "db")],
)


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ([Treatment.NAMED], "/etc/app.conf /etc/app/main /etc/default/app"),
        ([Treatment.LISTED], "/etc/app/** /etc/extra.conf"),
        ([Treatment.CODE], "/opt/app/** /usr/bin/convert"),
        ([Origin.USES], "/etc/extra.conf"),
        ([Origin.COMPARE, Treatment.NAMED], "/etc/app.conf"),
    ],
)
def test_entries_are_selected_by_treatment_and_origin(wanted, expected):
    assert LIST.paths(*wanted) == list(map(Path, expected.split()))


def test_configured_entry_is_the_origin_of_a_file_that_is_also_declared():
    paths = ["/etc/app/main", "/etc/default/app", "/etc/extra.conf", "/opt/app/run.py"]
    assert list(map(LIST.find_origin, paths)) == [Origin.COMPARE, Origin.DECLARED, Origin.USES, None]


def test_follow_considers_every_entry_whose_contents_are_compared():
    _, *groups = select_sources(LIST, [])
    assert {*LIST.paths(), *LIST.items("file", "listing")} <= {path for group in groups for path in group}


@pytest.mark.slow
@on_loop
async def test_file_of_uses_can_be_copied_although_its_directory_exceeds_the_survey(start_nodes, monkeypatch):
    monkeypatch.setattr(survey, "MAX_FILES", 2)
    monkeypatch.setattr("agent.readiness.comparison.compared_list.is_required", lambda _: True)
    async with start_nodes() as nodes:
        for node, agent in (("a", nodes.owner), ("b", nodes.standby)):
            nodes.write(node, **{f"site{number}": "1" for number in range(5)})
            agent.readiness.needs._uses = lambda _name: [nodes.home / "app" / TREE]
        nodes.write("a", site1="2", site2=None)

        report = await nodes.files.submit(PEER, FileRequest("compare", NAME))
        assert [Path(difference.path).name for difference in report.surveyed] == ["site1", "site2"]
        assert (report.differences, [note for note in report.notes if str(nodes.home) in note]) == ([], [])
        for difference in report.surveyed:
            assert not (await nodes.files.submit(PEER, FileRequest("copy", NAME, difference))).error
        assert nodes.read("b") == nodes.read("a")


@pytest.mark.slow
@on_loop
async def test_large_file_is_compared_by_its_contents(start_nodes, monkeypatch):
    monkeypatch.setattr(file_facts, "MAX_HASHED_BYTES", 4)
    async with start_nodes() as nodes:
        for node in "ab":
            nodes.write(node, main="large 1", secret="large 1")
        assert await nodes.findings() == {}
        for name in ("main", "secret"):  # These are in `compare` and in `uses`.
            nodes.write("a", **{"main": "large 1", name: "large 2"})
            problems = [gap.problem for gap in (await nodes.findings()).values()]
            assert [f"/app/{name} " in problem for problem in problems] == [True]


def test_large_code_of_the_same_size_differs(tmp_path, monkeypatch):
    monkeypatch.setattr(file_facts, "MAX_HASHED_BYTES", 4)
    monkeypatch.setattr(file_facts, "MIN_AGE_S", -1.0)
    scope = Scope()
    digests = []
    for version in "12":
        (tmp_path / version).write_text(f"large {version}")
        os.link(tmp_path / version, tmp_path / "next")  # Both versions keep their inodes.
        archive = (tmp_path / "next").replace(tmp_path / "app.jar")
        total = CodeDigests().total(CodeTree(str(tmp_path)), scope, ())
        digests.append((total, compute_digest(str(archive))))
    assert [old != new for old, new in zip(*digests, strict=True)] == [True, True]
