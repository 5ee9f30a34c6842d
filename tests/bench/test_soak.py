"""Tests that the soak test distinguishes a resource leak from growth during warm-up."""

from __future__ import annotations

from tests.bench.soak import Life


def life(*memory_mb: float, descriptors: float = 25) -> Life:
    looks = [
        {"memory, MB": each, "descriptors": descriptors, "processes of both nodes": 5} for each in memory_mb
    ]
    return Life("db-01", 7, looks)


def test_steady_memory_growth_is_reported_as_leak() -> None:
    assert life(*range(80, 120)).grown() == ["db-01, agent 7: memory, MB from 94 to 114"]


def test_memory_growth_during_warm_up_is_not_reported() -> None:
    assert life(60, 70, *[88] * 18).grown() == []


def test_slow_descriptor_leak_is_reported() -> None:
    leaking = life(*[88] * 40)
    for number, look in enumerate(leaking.looks):
        look["descriptors"] += number // 5
    assert leaking.grown() == ["db-01, agent 7: descriptors from 28 to 32"]


def test_run_with_too_few_samples_reports_no_leak() -> None:
    assert life(60, 70, 80, 90).grown() == []
