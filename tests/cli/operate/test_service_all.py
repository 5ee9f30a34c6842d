"""Tests for `kage stop --all` and `kage start --all`, which stop and start everything in
dependency order.
"""

import pytest
from msgspec import structs

from agent.api.reports import AnswerReport
from agent.api.reports.pools import InstanceView, PoolShown
from agent.core.messages import TakeOutOfService
from agent.plan.pools.start_order import Together
from tests.api.example_reports import hierarchy, resources, status
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage

pytestmark = pytest.mark.slow

STOPPED = structs.replace(
    hierarchy(None, ("stopped", "stopped"), tree=resources("OSU", "OSU")), held=True, term=3
)
START_ORDER = [
    Together(name="groupware", stops_after=["shop"]),
    Together(name="shop", is_pool=True, starts_after=["groupware"]),
]


def shop(state: str, *, stopped: bool = False) -> list[PoolShown]:
    instance = InstanceView(node="app-01", belongs=not stopped, state=state)
    return [PoolShown(name="shop", mode="automatic", least=1, most=1, instances=[instance], stopped=stopped)]


def test_stop_all_follows_dependency_order_and_prints_progress(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.start_order_items = START_ORDER
    agent.pool_snapshots = [shop("up"), shop("stopping", stopped=True), shop("down", stopped=True)]
    agent.statuses = [*[status()] * 5, status(STOPPED)]
    assert kage("out-of-service", "--all") == 0
    lines = [line.partition(" (took ")[0] for line in capsys.readouterr().out.splitlines()]
    assert lines == [
        "Stopping shop (before groupware).",
        "shop is out of service",
        "Stopping groupware.",
        "groupware is out of service",
        "Everything is out of service. To start the stopped services again, run: kage start --all",
    ]
    assert [(each.pool, each.do, each.with_all) for each in agent.orders] == [
        ("shop", "stop", True),
        ("groupware", "hierarchy-out", False),
    ]
    assert agent.commands == [TakeOutOfService(hierarchy="groupware")]


def test_stop_all_leaves_hierarchy_running_if_dependent_pool_does_not_stop(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.start_order_items, agent.pool_snapshots = START_ORDER, [shop("up"), shop("failed", stopped=True)]
    assert kage("out-of-service", "--all", "--timeout", "100ms") == 4
    told = capsys.readouterr().err
    assert "kage: shop: timed out; current state: failed on app-01" in told
    assert "kage: groupware: skipped, because the operation did not succeed for shop" in told
    assert "kage: still not out of service: groupware, shop" in told
    assert not agent.commands


def test_start_all_skips_pool_whose_dependency_was_stopped_separately(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.start_order_items = [START_ORDER[0], structs.replace(START_ORDER[1], stopped_with_all=True)]
    agent.pool_snapshots, agent.statuses = [shop("down", stopped=True)], [status(STOPPED)]
    assert kage("in-service", "--all") == 1
    told = capsys.readouterr()
    assert "groupware stays out of service" in told.out
    assert "To start it, run: kage start groupware --hierarchy" in told.out
    assert "kage: shop: skipped, because the operation did not succeed for groupware" in told.err
    assert not agent.commands
    assert not agent.orders


def test_stop_all_prints_rejection_reason(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.start_order_items = [Together(name="groupware")]
    agent.response = AnswerReport(accepted=False, text="too few nodes")
    assert kage("out-of-service", "--all") == 1
    assert "kage: groupware: too few nodes" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["in-service"], "specify either a hierarchy or --all"),
        (["out-of-service", "groupware", "--all"], "specify either a hierarchy or --all"),
        (["in-service", "--all", "--node", "db-02"], "accepts only the option --timeout"),
        (["out-of-service", "--all", "--no-wait"], "accepts only the option --timeout"),
    ],
)
def test_all_option_excludes_name_and_single_hierarchy_options(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str], words: list[str], why: str
) -> None:
    assert kage(*words) == 2
    assert why in capsys.readouterr().err
    assert not agent.commands
