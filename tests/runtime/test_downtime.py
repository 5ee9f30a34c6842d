"""Tests that the startup notice names a reset of the host only if nothing explains it."""

import shutil

import pytest

from agent.core.effects import Kind, Severity
from agent.runtime.platform import Platform
from tests.support.in_process_agent import make_agent, notices_of_kind, running
from tests.support.waiting import on_loop, until


@pytest.mark.parametrize("ending", ["reset", "reboot", "self-fence", "crash of the agent"])
@on_loop
async def test_startup_notice_names_only_unexplained_reset(tmp_path, ending):
    first = await make_agent(tmp_path)
    async with running(first):
        if ending == "self-fence":
            first.emit(Kind.FENCING_MYSELF, Severity.ALARM, "a test")
    await until(first._journal._writer.done)
    if ending != "reboot":
        journal = first.state_dir / "journal/journal-0.jsonl"
        journal.write_text(journal.read_text().partition("Stopping")[0])
    if ending != "crash of the agent":
        shutil.rmtree(tmp_path / "run/output")
    second = await make_agent(tmp_path, platform=Platform(boot_id=lambda: "another boot"))
    async with running(second):
        text = notices_of_kind(second, "agent-started")[-1].notice.text
    assert ("unexplained reset" in text) == (ending == "reset")
