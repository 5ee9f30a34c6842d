"""Tests of running agents whose application fails on every node, or is configured for notification only."""

import pytest

from agent.core.enums import Phase, ResourceState
from agent.core.policy.failures import failover
from tests.executor.test_health_checks import (
    WEB,
    calls,
    health_check,
    more_checks,
    phase,
    state,
    texts,
    web_config,
)
from tests.support.health_server import health_server, response
from tests.support.in_process_agent import ME
from tests.support.in_process_pair import running_node, running_pair, until_b_stands_by
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow


@on_loop
async def test_errors_on_every_node_leave_hierarchy_running_on_first_owner(tmp_path):
    async with health_server() as server:
        text = web_config(tmp_path, settings=health_check(server, ', start_timeout = "300ms"'))
        async with running_pair(tmp_path, text) as (a, _):
            await until_b_stands_by(a)
            server.reply = response(500)
            await until(lambda: any("also failed on b" in text for text in texts(a.agent, "nowhere-to-go")))
            await until(lambda: state(a, "top") is ResourceState.ISP)
            assert state(a, WEB) is ResourceState.OSF
            before, server.reply = calls(tmp_path), response(200)
            await until(lambda: phase(a) is Phase.RUNNING)
            assert calls(tmp_path) == before


@on_loop
async def test_resource_without_recovery_and_failover_is_only_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(failover, "INITIAL_RETRY_MS", 50)
    async with health_server() as server:
        text = web_config(
            tmp_path, settings=health_check(server) + "local_recovery = false\nfailover = false\n"
        )
        async with running_node(tmp_path / "a", ME, text) as a:
            await until(lambda: phase(a) is Phase.RUNNING)
            server.reply = response(500)
            await until(lambda: texts(a.agent, "resource-failed"))
            await more_checks(server)
            server.reply = response(200)
            await until(lambda: state(a, WEB) is ResourceState.ISP)
            assert calls(tmp_path) == ["restore"]
