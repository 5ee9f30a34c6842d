"""Tests of the warning about a kit that cannot determine which network targets are reachable."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from agent.executor.reachability import WARN_AFTER_POLLS, ReachabilityMonitor


def test_only_a_lasting_failure_is_logged_but_each_is_unknown(caplog: pytest.LogCaptureFixture) -> None:
    brief = [OSError("starting")] * (WARN_AFTER_POLLS - 1)
    results = [*brief, {"a": True}, *brief, {"a": True}, *[OSError("broken")] * (WARN_AFTER_POLLS + 2)]
    kit = Mock(tools=Mock(tag="lb"), reach=AsyncMock(side_effect=results))

    async def poll() -> None:
        async with asyncio.TaskGroup() as group:
            monitor = ReachabilityMonitor(group, Mock())
            monitor.abandon()
            for result in results:
                assert await monitor._poll_kit(kit) == (
                    None if isinstance(result, OSError) else {"lb a": True}
                )

    asyncio.run(poll())
    assert caplog.messages == ["lb: cannot determine which network targets are reachable: OSError | broken"]
