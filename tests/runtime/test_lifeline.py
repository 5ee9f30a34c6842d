"""The guardian and the watchdog of a running agent."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from agent.core.effects import Kind, Severity
from agent.core.ids import FOREVER, Instant
from agent.core.messages import Register
from agent.fencing import reach
from agent.fencing.reach import ResetScope
from agent.runtime.clock import boottime_ms
from agent.runtime.lifeline import Lifeline
from tests.runtime.inside import ME, NAME, read_config, write_config
from tests.runtime.waiting import on_loop


@on_loop
async def test_where_there_is_nothing_to_guard_it_sleeps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said, rounds = list[str](), list[float]()

    def tell(kind: Kind, severity: Severity, text: str) -> None:
        said.append(f"{kind.value} {severity.value} {text}")

    lifeline = Lifeline(read_config(write_config(tmp_path)), tmp_path, boottime_ms, tell)
    sleep = asyncio.sleep

    async def counted(delay_s: float) -> None:
        rounds.append(delay_s)
        await sleep(delay_s)

    monkeypatch.setattr(asyncio, "sleep", counted)
    await lifeline.start()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(lifeline.run(), 0.05)
    assert len(rounds) == 1
    assert rounds[0] >= 1
    assert said == []
    await lifeline.close(())


@on_loop
async def test_a_node_that_would_take_its_machine_along_says_so_when_it_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said = list[tuple[Kind, Severity, str]]()
    config = read_config(write_config(tmp_path))
    for found, alarms in {
        ResetScope.HOST: 1,
        ResetScope.NOTHING: 1,
        ResetScope.ITSELF: 0,
        ResetScope.UNKNOWN: 0,
    }.items():
        monkeypatch.setattr(reach, "look", lambda setup, found=found: found)
        lifeline = Lifeline(config, tmp_path, boottime_ms, lambda *notice: said.append(notice))
        await lifeline.start()
        assert said == [(Kind.UNGUARDED, Severity.ALARM, found.value)] * alarms
        assert lifeline.troubles == [found.value] * alarms
        said.clear()


@on_loop
async def test_a_starting_agent_learns_what_the_last_goodbye_left_running(tmp_path: Path) -> None:
    config = read_config(write_config(tmp_path))
    left = (Register(hierarchy=NAME, term=3, owner=ME, unattended=True),)
    found = []
    for at_its_end in (None, left, None, None):
        lifeline = Lifeline(config, tmp_path, boottime_ms, lambda *_: None)
        found.append((await lifeline.start()).left_running)
        await lifeline.close(at_its_end)
    assert found == [(), (), left, left]


@pytest.mark.parametrize("content", [b"", b'[{"hierarchy": "app", "ow', b'"\xff"', b"[1]"])
@on_loop
async def test_a_damaged_note_of_that_says_nothing(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "left-running.json").write_bytes(content)
    lifeline = Lifeline(read_config(write_config(tmp_path)), tmp_path, boottime_ms, lambda *_: None)
    assert (await lifeline.start()).left_running == ()


class Told:
    """A guardian that only listens."""

    def __init__(self) -> None:
        self.said = list[Instant | None]()

    def set(self, harmless_by: Instant | None) -> None:
        self.said.append(harmless_by)


def test_an_agent_whose_state_is_lost_calls_off_no_guardian(tmp_path: Path) -> None:
    lifeline = Lifeline(read_config(write_config(tmp_path)), tmp_path, boottime_ms, lambda *_: None)
    lifeline._guard = told = Told()  # type: ignore[assignment]
    lifeline.set(FOREVER, remembers=False)
    assert told.said == []
    lifeline.set(FOREVER)
    assert told.said == [None]
