"""Tests that the changelog's steps for a downgrade are complete."""

from agent.core.effects import Kind
from tests.machines.machine import PROJECT
from tests.released.checkout import PREVIOUS_RELEASE, VERSIONS, recorded


def test_downgrade_names_every_event_kind_that_the_last_release_rejects():
    """A destination's `notices` can name such a kind, and the last release then cannot read the file."""
    heading = f"### Downgrade to {VERSIONS[PREVIOUS_RELEASE]}\n"
    steps = (PROJECT / "CHANGELOG.md").read_text().partition(heading)[2].partition("\n#")[0]
    released = recorded(PREVIOUS_RELEASE, "offered.json")["words"]["Kind"].values()
    new = {kind.value for kind in Kind} - set(released)
    assert {kind for kind in new if f"`{kind}`" not in steps} == set()
