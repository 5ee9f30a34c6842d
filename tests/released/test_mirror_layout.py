"""Tests that the current code looks for a release's bitmaps, backups and restore markers where they are."""

import pytest

from tests.released.checkout import RELEASED, recorded
from tests.released.recorders.mirror_layout import describe_layout


@pytest.mark.parametrize("commit", RELEASED[4:])  # Only these releases have recorded a layout.
def test_recorded_names_and_positions_are_unchanged(commit):
    released = recorded(commit, "mirror_layout.json")
    current = describe_layout()
    assert {name: current.get(name) for name in released} == released
