"""Tests of a worker's CPU utilization, averaged over a minute."""

from collections import namedtuple

import pytest

from agent.pools import cpu_usage

Times = namedtuple("Times", "user nice system idle iowait irq softirq steal guest guest_nice")


def test_pool_cpu_usage_is_reported_as_share_of_all_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    now, busy_s = 1_000.0, 0.0
    monkeypatch.setattr(cpu_usage.time, "monotonic", lambda: now)
    monkeypatch.setattr(cpu_usage.os, "cpu_count", lambda: 4)
    monkeypatch.setattr(cpu_usage.psutil, "cpu_times", lambda: Times(busy_s, 0, 0, now, 0, 0, 0, 0, 9e9, 0))
    seen = cpu_usage.CpuSampler()
    seen.sample({"shop": 10.0})
    assert (seen.cpu, seen.shares) == (None, {})
    now, busy_s = 1_050.0, 100.0
    seen.sample({"shop": 30.0, "mail": 3.0})
    assert (seen.cpu, seen.shares) == (0.5, {"shop": 0.1})
    now = 1_050.0 + cpu_usage.WINDOW_S + 1
    seen.sample({"shop": 30.0, "mail": 3.0})
    assert seen.cpu is None, "what is long ago is forgotten"
