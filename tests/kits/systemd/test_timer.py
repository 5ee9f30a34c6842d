"""Tests how the time of a timer's last run is set before a start and shared, with a fake systemctl."""

import asyncio
import os
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.runtime.timer_stamps import Stamp, TimerStamps
from recovery_kits.systemd import guard, timer
from tests.kits.systemd.test_guard import host
from tests.support.waiting import on_loop, until

__all__ = ["host"]

TIMER, DAY_S = "report.timer", 86_400


@pytest.fixture(autouse=True)
def calendar_timer(host, tmp_path, monkeypatch):
    monkeypatch.setattr("tests.kits.systemd.test_guard.UNIT", TIMER)
    monkeypatch.setattr(timer, "STAMPS", tmp_path / "stamps")
    monkeypatch.setattr(guard, "RUNTIME_UNITS", tmp_path / "runtime")
    host.state |= {"ActiveState": "inactive", "TimersCalendar": "{ OnCalendar=daily }", "Persistent": "yes"}


def age_of_stamp():
    return time.time() - timer.read_stamp(TIMER)


def drop_ins(directory):
    return "".join(path.read_text() for path in directory.glob("*.d/*"))


@pytest.mark.parametrize(
    ("own_setting", "peer_age_s", "is_shared", "delay", "age_s"),
    [
        ("true", 3 * DAY_S, True, "0", 3 * DAY_S),
        ("true", 3 * DAY_S, False, "0", 3 * DAY_S),
        ("true", None, True, "0", 0),
        ("true", -DAY_S, True, "0", 0),  # The peer's clock is wrong.
        ("false", 600, True, "0", 0),
        ("", 600, True, "0", 600),
        ("", 3 * DAY_S, True, "0", timer.CATCH_UP_S),
        ("", 3 * DAY_S, True, "1h 30min 500ms", timer.CATCH_UP_S + 5_400),
        ("", 600, False, "0", 0),  # An earlier release may have run the job since.
    ],
)
def test_start_counts_from_last_run_on_any_node(host, own_setting, peer_age_s, is_shared, delay, age_s):
    async def share():
        if peer_age_s is not None:
            timer.advance_stamp(TIMER, time.time() - peer_age_s)
        return is_shared

    async def run(*argv, **options):
        if argv[1] == "cat":
            return f"[Timer]\n{own_setting and 'Persistent = '}{own_setting}\n\n# guard\n{timer.PERSISTENCE}"
        if "start" in argv:
            ages_s.append(age_of_stamp())
        return await host(*argv, **options)

    ages_s = []
    host.state["RandomizedDelayUSec"] = delay
    asyncio.run(host.kit(share_timer=share, run=run).restore())
    assert ages_s == [pytest.approx(age_s, abs=200)]


def test_timer_starts_although_its_stamp_cannot_be_written(host):
    timer.STAMPS.touch()
    host.state["Persistent"] = "no"
    asyncio.run(guard.install_guard(host, TIMER))
    host.state["Persistent"] = "yes"
    asyncio.run(host.kit().restore())
    assert host.state["ActiveState"] == "active"


def test_stamp_moves_neither_back_nor_into_the_future():
    assert (timer.advance_stamp(TIMER, 0), timer.STAMPS.exists()) == (0, False)
    assert [timer.advance_stamp(TIMER, to) for to in (2_000, 1_000)] == [2_000, 2_000]
    os.utime(timer.STAMPS / f"stamp-{TIMER}", (0, time.time() + DAY_S))
    assert timer.advance_stamp(TIMER, 0) <= time.time()


@pytest.mark.parametrize(("interval", "is_persistent"), [("", True), ("{ OnBootUSec=1min }", False)])
def test_guard_records_earlier_runs_and_keeps_them_for_the_start_after_it(host, interval, is_persistent):
    host.state |= {"Persistent": "no", "TimersMonotonic": interval}
    asyncio.run(guard.install_guard(host, TIMER))
    assert ("Persistent=true" in drop_ins(guard.UNITS), age_of_stamp() < DAY_S) == (is_persistent,) * 2
    asyncio.run(guard.remove_guard(host, TIMER))
    assert (drop_ins(guard.UNITS), drop_ins(guard.RUNTIME_UNITS)) == ("", timer.PERSISTENCE * is_persistent)


@on_loop
async def test_owner_shares_each_run_until_it_stops(host, monkeypatch):
    monkeypatch.setattr(timer, "POLL_INTERVAL_S", 0.01)
    share, before = AsyncMock(), asyncio.all_tasks()
    attending = asyncio.create_task(host.kit(guarded=False, share_timer=share).attend())
    for count in (1, 2):
        timer.advance_stamp(TIMER, 1_000 * count)
        await until(lambda count=count: share.call_count == count)
    attending.cancel()
    await until(lambda: asyncio.all_tasks() <= before)


@on_loop
async def test_exchange_keeps_later_time_and_skips_lost_peers():
    setup = Mock(tag="job", kit="systemd", parameters=dict.fromkeys("abcd", Mock(unit=TIMER)))
    hierarchy = Mock(resources=[setup])
    context = SimpleNamespace(
        me="a",
        config=Mock(resources={"job": setup}, cluster=Mock(nodes=[*"abcd"], hierarchies=[hierarchy])),
        cluster=Mock(alive_peers=lambda: ["b", "c"]),
        rpc=Mock(call_all=AsyncMock(return_value=({"b": 2_000.0}, {}))),
    )
    timer.advance_stamp(TIMER, 1_000)
    assert await TimerStamps(context).share("job")
    peers, _, sent = context.rpc.call_all.call_args.args
    assert (peers, sent) == (["b", "c"], Stamp(TIMER, 1_000))
    handle = context.rpc.register.call_args.args[1]
    assert [await handle(Stamp(TIMER, to)) for to in (1_500, 3_000)] == [2_000, 3_000]
    assert (await handle(Stamp("other.timer", 1_000)), timer.read_stamp("other.timer")) == (0, 0)
