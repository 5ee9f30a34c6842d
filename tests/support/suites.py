"""Assigns the tests to the suites that the Makefile selects with `pytest -m`.

A test that has no suite marker, neither its own nor its module's, gets the default of its directory.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
SUITES = ("quick", "slow", "lab", "long")
_SLOW = (
    *("cluster/", "machines/", "packaging/", "setup/", "systemd/"),
    *("kits/container/", "kits/databases/", "kits/haproxy/"),
)
_LAB = ("lab/", "terraform/")
_CPU_BOUND = ("core/", "scenarios/", "simulation/")


def assign(items: list[pytest.Item]) -> None:
    """Mark each test with its suite, and run the slowest modules first so that workers finish together."""
    for item in items:
        path = os.path.relpath(item.path, TESTS)
        if not any(marker.name in SUITES for marker in item.iter_markers()):
            item.add_marker("lab" if path.startswith(_LAB) else "slow" if path.startswith(_SLOW) else "quick")
        if path.startswith(_CPU_BOUND):
            item.add_marker("cpu_bound")
    items.sort(key=lambda item: item.get_closest_marker("start_first") is None)
