"""Tests the agent's self-fence timers (guardian and watchdog), and its record of unattended hierarchies."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from agent.core.effects import Kind, Severity
from agent.core.enums import Quorum
from agent.core.ids import FOREVER, Instant, later
from agent.core.messages import Register
from agent.fencing import reset_scope
from agent.fencing.reset_scope import ResetScope
from agent.runtime.self_fencing import LeftRunningFile, SelfFenceTimers
from agent.system.clock import boottime_ms
from tests.simulation.directed import CLUSTER, GRANT_MS, OWNER, SERVICE, Scenario
from tests.support.in_process_agent import ME, NAME, read_config, write_config
from tests.support.services import make_conditions
from tests.support.waiting import on_loop

UNATTENDED_REGISTERS = (Register(hierarchy=NAME, term=3, owner=ME, unattended=True),)


@on_loop
async def test_timers_sleep_when_there_is_nothing_to_guard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said, rounds = list[str](), list[float]()

    def tell(kind: Kind, severity: Severity, text: str) -> None:
        said.append(f"{kind.value} {severity.value} {text}")

    lifeline = SelfFenceTimers(
        read_config(write_config(tmp_path)), tmp_path, boottime_ms, make_conditions(tell)
    )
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
    await lifeline.close(disarm=True)


@on_loop
async def test_startup_raises_alarm_if_reset_would_hit_host_or_nothing(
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
        monkeypatch.setattr(reset_scope, "detect", lambda setup, found=found: found)
        lifeline = SelfFenceTimers(
            config, tmp_path, boottime_ms, make_conditions(lambda *notice: said.append(notice))
        )
        await lifeline.start()
        assert said == [(Kind.UNGUARDED, Severity.ALARM, found.value)] * alarms
        said.clear()


@on_loop
async def test_startup_detects_guardian_countdown_from_previous_run(tmp_path: Path) -> None:
    config = read_config(write_config(tmp_path))
    config = replace(config, cluster=replace(config.cluster, quorum=Quorum.MAJORITY))
    found = list[bool]()
    for harmless_by in (later(boottime_ms(), 600_000), FOREVER, FOREVER):
        lifeline = SelfFenceTimers(config, tmp_path, boottime_ms, make_conditions())
        found.append((await lifeline.start()).is_counting)
        lifeline.set_deadline(harmless_by)
        await lifeline.close(disarm=False)
    assert found == [False, True, False]


@pytest.mark.parametrize("quorum", Quorum)
@on_loop
async def test_startup_reads_unattended_hierarchies_only_with_majority_quorum(
    tmp_path: Path, quorum: Quorum
) -> None:
    config = read_config(write_config(tmp_path))
    config = replace(config, cluster=replace(config.cluster, quorum=quorum))
    scene = Scenario(cluster=replace(CLUSTER, quorum=quorum))
    node_context = scene.node(OWNER).context
    scene.stop(OWNER)
    scene.run(GRANT_MS)
    for _ in range(2):
        lifeline = SelfFenceTimers(config, tmp_path, boottime_ms, make_conditions())
        found = await lifeline.start()
        lifeline.update(node_context)
        await lifeline.close(disarm=True)
    assert (node_context.authority.register(SERVICE) in found.left_running) is (quorum is Quorum.MAJORITY)


class RecordingGuardian:
    """A fake guardian that records the self-fence deadlines that it is given."""

    def __init__(self) -> None:
        self.deadlines = list[Instant | None]()

    def set_deadline(self, deadline: Instant | None) -> None:
        self.deadlines.append(deadline)


def test_agent_with_lost_state_does_not_disarm_guardian(tmp_path: Path) -> None:
    lifeline = SelfFenceTimers(read_config(write_config(tmp_path)), tmp_path, boottime_ms, make_conditions())
    lifeline._guardian = told = RecordingGuardian()  # type: ignore[assignment]
    lifeline.set_deadline(FOREVER, state_known=False)
    assert told.deadlines == []
    lifeline.set_deadline(FOREVER)
    assert told.deadlines == [None]


def test_left_running_record_is_read_by_the_next_run(tmp_path: Path) -> None:
    found = []
    for registers in (UNATTENDED_REGISTERS, UNATTENDED_REGISTERS, (), ()):
        note = LeftRunningFile(tmp_path / "note")
        found.append(note.read())
        note.write(registers)
    assert found == [(), UNATTENDED_REGISTERS, UNATTENDED_REGISTERS, ()]


@pytest.mark.parametrize("content", [b"", b'[{"hierarchy": "app", "ow', b'[{"hierarchy": "\xff"}]', b"[1]"])
def test_damaged_left_running_record_reads_as_empty(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "note").write_bytes(content)
    assert LeftRunningFile(tmp_path / "note").read() == ()


def test_unwritable_left_running_record_logs_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    LeftRunningFile(tmp_path / "missing" / "note").write(UNATTENDED_REGISTERS)
    assert "Cannot record the hierarchies left running" in caplog.text
