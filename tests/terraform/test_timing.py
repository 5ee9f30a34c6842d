"""Tests that the cluster module accepts the same durations, and knows the same presets, as the agent."""

import re

from agent.config.tables import PRESETS
from agent.config.toml.durations import parse_duration
from tests.machines.machine import PROJECT

SOURCE = (PROJECT / "terraform/modules/cluster/timing.tf").read_text()


def test_presets_equal_those_of_the_agent() -> None:
    found = re.findall(r"(\w+) += \{ heartbeat_interval = (\d+), dead_after = (\d+) \}", SOURCE)
    assert {name: (int(interval), int(dead_after)) for name, interval, dead_after in found} == {
        name: (preset.interval_ms, preset.dead_after_ms) for name, preset in PRESETS.items()
    }


def test_ranges_equal_those_in_the_generated_reference() -> None:
    reference = (PROJECT / "docs/reference/toml.md").read_text()
    reference = re.sub(r"(?ms)^#+ `?\[pool\..*?(?=^#)", "", reference)  # Pools have keys of the same names.
    ranges = re.findall(r"(\w+) += \[(\d+), (\d+)\]", SOURCE)
    assert len(ranges) == 7
    for key, low, high in ranges:
        documented = re.search(rf"\| `{key}(?:_timeout)?` \| a duration from (\w+) to (\w+)", reference)
        assert documented, key
        assert tuple(map(parse_duration, documented.groups())) == (int(low), int(high)), key
