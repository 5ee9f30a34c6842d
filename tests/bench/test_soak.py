"""Tests that the soak test distinguishes a resource leak from growth during warm-up."""

from tests.bench.soak import AgentRun


def agent_run(*memory_mb: float, descriptors: float = 25) -> AgentRun:
    looks = [
        {"memory, MB": each, "descriptors": descriptors, "processes of both nodes": 5} for each in memory_mb
    ]
    return AgentRun("db-01", 7, looks)


def test_steady_memory_growth_is_reported_as_leak() -> None:
    assert agent_run(*range(80, 120)).leaks() == ["db-01, agent 7: memory, MB from 94 to 114"]


def test_memory_growth_during_warm_up_is_not_reported() -> None:
    assert agent_run(60, 70, *[88] * 18).leaks() == []


def test_slow_descriptor_leak_is_reported() -> None:
    leaking = agent_run(*[88] * 40)
    for number, look in enumerate(leaking.samples):
        look["descriptors"] += number // 5
    assert leaking.leaks() == ["db-01, agent 7: descriptors from 28 to 32"]


def test_run_with_too_few_samples_reports_no_leak() -> None:
    assert agent_run(60, 70, 80, 90).leaks() == []
