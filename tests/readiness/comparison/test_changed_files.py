"""Tests the check and the remedy of a file that the owner has changed."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.api.requests.files import Change
from agent.core.text.phrases import message
from agent.readiness.comparison.differences import DifferenceFinder, Held
from agent.readiness.comparison.fingerprint import HostFacts
from agent.readiness.comparison.needs import OwnerNeeds
from agent.readiness.comparison.scope import Scope
from agent.readiness.comparison.spares import Copies
from recovery_kits.contract import Finding
from tests.support.waiting import on_loop


async def compare_changed(file: Path, *, held: Held | None = None) -> list[Finding]:
    """Return a standby's findings after the owner has changed a file."""
    trees = [file.with_name("**")]
    facts = HostFacts(AsyncMock())
    await asyncio.to_thread(file.write_text, "new")
    needs = OwnerNeeds([], {}, 0, await facts.tree_fingerprints(trees, Scope()))
    await asyncio.to_thread(file.write_text, "")
    collector = Mock(trees=lambda _: trees, scope=lambda _: Scope(), is_only_declared=lambda *_: False)
    collector.find_copies = AsyncMock(return_value=Copies())
    node = SimpleNamespace(state=SimpleNamespace(me="b"))
    history = Mock(compare_if_new=AsyncMock(return_value={str(file): Mock(change=Change.OWNER)}))
    upgrades = Mock(explain=AsyncMock(return_value={}))
    finder = DifferenceFinder(node, collector, facts, upgrades, history=history)
    if held:
        finder.held["app"] = held
    return [finding for _, finding in await finder.compare("a", "app", needs, {})]


@pytest.mark.parametrize("remedy", ["use an address that moves", ""])
@on_loop
async def test_no_finding_advises_a_copy_that_would_break_the_standby(tmp_path, remedy):
    file = tmp_path / "app.conf"
    reason = message("follow-address", item=str(file), address="192.0.2.1")
    text = message("settings-held", hierarchy="app", node="b", why=reason)
    found = await compare_changed(file, held=Held(text, [str(file)], remedy))
    assert ["--copy" in finding.remedy for finding in found] == [not remedy]


@pytest.mark.parametrize(("name", "check"), [("app.yaml", "changed-on-owner"), ("app.py", "file-differs")])
@on_loop
async def test_settings_outside_etc_count_as_settings(tmp_path, name, check):
    assert [finding.code for finding in await compare_changed(tmp_path / name)] == [check]
