"""Tests the search for ports of a service that are filtered only on a standby."""

import errno
from itertools import chain, repeat
from unittest.mock import AsyncMock

import pytest

from agent.executor.checks import port_checks
from agent.executor.checks.port_checks import PortState
from agent.readiness import checker as readiness
from agent.readiness import schedule as readiness_schedule
from agent.terminal.config_files import describe_unmatched
from recovery_kits.linux.syn_probe import PortRejectedError, RawSocketError
from tests.executor.test_health_checks import health_check, web_config
from tests.moves.test_client_paths import fast_probes_of_top_resource, until_paths  # noqa: F401
from tests.readiness.test_service_records import blocked, fast_readiness, seen_by, standby_of  # noqa: F401
from tests.support.health_server import health_server
from tests.support.in_process_agent import NAME
from tests.support.in_process_pair import running_pair, until_b_stands_by
from tests.support.waiting import on_loop, until

OPEN = PortState.OPEN
CLOSED = PortState.CLOSED
FILTERED = PortState.FILTERED


def answer(node, states):
    """Have the probes that a node sends return `states`, of which the last one repeats."""
    remaining = chain(states, repeat(states[-1]))
    node.agent._blocked_ports._probe = AsyncMock(side_effect=lambda *_: next(remaining))


def configure(home, server, settings):
    table = f"[hierarchy.{NAME}]\n"
    return web_config(home, settings=health_check(server)).replace(table, table + settings)


@pytest.mark.slow
@pytest.mark.usefixtures("blocked")
@pytest.mark.parametrize(
    ("settings", "on_standby", "on_owner", "is_blocked"),
    [
        ("", [FILTERED], [FILTERED, OPEN], True),
        ("", [FILTERED, CLOSED], [OPEN], False),
        ("", [FILTERED], [FILTERED], False),
        ("", [PortState.UNKNOWN], [OPEN], False),
        ('may_differ = ["/dev/tcp/PORT"]\n', [FILTERED], [OPEN], False),
    ],
    ids=["blocked", "one lost packet", "filtered on both", "cannot probe", "accepted"],
)
@on_loop
async def test_port_is_a_problem_only_if_it_stays_filtered_on_the_standby_alone(
    tmp_path, monkeypatch, *, settings, on_standby, on_owner, is_blocked
):
    monkeypatch.setattr(readiness_schedule, "SETTLE_S", 600.0)
    monkeypatch.setattr(readiness_schedule, "INITIAL_DELAY_S", 600.0)
    async with health_server() as server:
        config = configure(tmp_path, server, settings.replace("PORT", str(server.port)))
        async with running_pair(tmp_path, config) as (owner, standby):
            await until_b_stands_by(owner)
            for node in (owner, standby):
                await until_paths(node, a="ok", b="ok")
            answer(owner, on_standby)
            answer(standby, on_owner)
            view = await standby_of(owner)
    assert [found.check for found in view.shortfalls] == ["port-blocked"] * is_blocked
    assert all(f"--accept /dev/tcp/{server.port}`" in found.remedy for found in view.shortfalls)


@pytest.mark.slow
@pytest.mark.usefixtures("blocked")
@on_loop
async def test_scheduled_check_reports_a_blocked_port_until_it_is_opened(tmp_path, monkeypatch):
    for name in ("CHECK_INTERVAL_S", "REPAIR_INTERVAL_S", "FIRST_RETRY_S"):
        monkeypatch.setattr(readiness_schedule, name, 0.1)
    monkeypatch.setattr(readiness, "POLL_INTERVAL_S", 0.02)
    async with (
        health_server() as server,
        running_pair(tmp_path, configure(tmp_path, server, "")) as (owner, standby),
    ):
        await until_b_stands_by(owner)
        answer(standby, [OPEN])
        answer(owner, [FILTERED])
        await until(lambda: any("is filtered" in text for text in seen_by(owner, "b").shortfalls))
        answer(owner, [CLOSED])
        await until(lambda: not seen_by(owner, "b").shortfalls)


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (None, OPEN),
        (ConnectionRefusedError(), CLOSED),
        (TimeoutError(), FILTERED),
        (PortRejectedError(), FILTERED),
        (OSError(errno.EHOSTUNREACH, "prohibited"), FILTERED),
        (OSError(errno.EPERM, "dropped by this host's firewall"), PortState.UNKNOWN),
        (RawSocketError(errno.EACCES, "no raw socket"), PortState.UNKNOWN),
    ],
)
@on_loop
async def test_only_an_answer_of_the_network_counts_as_filtered(monkeypatch, error, state):
    monkeypatch.setattr(port_checks, "probe_port", AsyncMock(side_effect=error))
    assert await port_checks.find_port_state("127.0.0.1", 80, 60) is state


def test_accepted_port_is_not_taken_for_a_mistyped_path():
    assert len(list(describe_unmatched(["/dev/tcp/80", "/dev/tcp", "/dev/tcp/http"]))) == 1
