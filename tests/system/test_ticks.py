"""Tests of the ticks at which polling loops share their wake-ups."""

import asyncio

from agent.system.ticks import sleep_until_tick
from tests.support.virtual_time import VirtualTime


def test_polling_loops_wake_up_together_and_keep_their_intervals():
    async def poll(delay_s, interval_s):
        clock = asyncio.get_running_loop().time
        await asyncio.sleep(delay_s)
        times = []
        for _ in range(round(6 / interval_s)):
            before_s = clock()
            await sleep_until_tick(interval_s)
            assert clock() - before_s < interval_s + 0.001
            times.append(round(clock(), 3))
        return times

    async def poll_all():
        await sleep_until_tick(1.0)
        return await asyncio.gather(poll(0.1, 0.5), poll(0.3, 0.5), poll(0.7, 1.0))

    with asyncio.Runner(loop_factory=VirtualTime().loop) as runner:
        first, second, slow = runner.run(poll_all())
    assert (second, slow, len(set(first))) == (first, first[1::2], 12)
