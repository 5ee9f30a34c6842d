"""Tests that the code of a kit's finding reaches a change's coordinator."""

from pathlib import Path

from agent.reconfig.progress import reasons_in
from tests.support.in_process_pair import running_pair, text
from tests.support.waiting import on_loop

__all__ = ["text"]


@on_loop
async def test_every_node_reports_the_codes_of_its_findings(tmp_path: Path, text: str) -> None:
    table = f"""
[hierarchy.files]
nodes = ["a", "b"]
[hierarchy.files.resource.data]
kit = "filesystem"
device = "{tmp_path}/copy"
mount_point = "{tmp_path}/data"
type = "none"
options = "bind"
"""
    async with running_pair(tmp_path, text) as (a, _):
        result = await a.coordinator.apply(text + table, dry_run=True)
    assert list(result.refusals) == ["a", "b"]
    for response in result.refusals.values():
        reasons = reasons_in(response)
        assert [reason[1:] for reason in reasons] == [
            ("data", "missing-source"),
            ("data", "missing-mount-point"),
        ]
        assert [reason[0] for reason in reasons] == response.words.splitlines()


@on_loop
async def test_empty_bind_mount_over_files_is_rejected(tmp_path: Path, text: str) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "data/uploads/2027").mkdir(parents=True)
    table = f"""
[hierarchy.files]
nodes = ["a", "b"]
[hierarchy.files.resource.uploads]
kit = "filesystem"
device = "{tmp_path}/empty"
mount_point = "{tmp_path}/data/uploads"
options = "bind"
"""
    async with running_pair(tmp_path, text) as (a, _):
        result = await a.coordinator.apply(text + table, dry_run=True)
    assert [reason[1:] for reason in reasons_in(result.refusals["a"])] == [("uploads", "hidden-files")]
