"""Tests the remedy for a differing file whose change has not followed."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.core.phrases import message
from agent.core.protocol_version import COMPARISON_VERSION
from agent.runtime.comparison.differences import DifferenceFinder, Held
from agent.runtime.comparison.needs import OwnerNeeds
from agent.runtime.comparison.scope import Scope
from agent.runtime.comparison.spares import Copies
from agent.runtime.comparison.versions import Change
from agent.runtime.fingerprint import HostFacts
from tests.support.waiting import on_loop


@pytest.mark.parametrize("remedy", ["use an address that moves", ""])
@on_loop
async def test_no_finding_advises_a_copy_that_would_break_the_standby(tmp_path, remedy):
    file = tmp_path / "app.conf"
    trees = [tmp_path / "**"]
    facts = HostFacts(AsyncMock())
    file.write_text("bind 192.0.2.1")
    needs = OwnerNeeds([], {}, 0, await facts.tree_fingerprints(trees, Scope()))
    file.write_text("")
    collector = Mock(trees=lambda _: trees, scope=lambda _: Scope())
    collector.find_copies = AsyncMock(return_value=Copies())
    peers = {"a": SimpleNamespace(vocabulary=COMPARISON_VERSION)}
    node = SimpleNamespace(state=SimpleNamespace(me="b", peers=peers))
    history = Mock(compare_if_new=AsyncMock(return_value={str(file): Mock(change=Change.OWNER)}))
    upgrades = Mock(explain=AsyncMock(return_value={}))
    finder = DifferenceFinder(node, collector, facts, upgrades, history=history)
    reason = message("follow-address", item=str(file), address="192.0.2.1")
    held = message("settings-held", hierarchy="app", node="b", why=reason)
    finder.held["app"] = Held(held, [str(file)], remedy)
    found = await finder.compare("a", "app", needs, {})
    assert ["--copy" in finding.remedy for _, finding in found] == [not remedy] * 2
