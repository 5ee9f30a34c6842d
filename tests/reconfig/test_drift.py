"""Tests the description of configuration drift between two nodes."""

from agent.core.ids import NodeId
from agent.reconfig.drift import ActiveVersion, describe_drift


def test_drift_of_a_large_reindented_file_is_counted() -> None:
    """A similarity-based diff needs hours for this input, which the test's timeout would report."""
    lines = [f"key{number} = {number}" for number in range(20_000)]
    mine = ActiveVersion(NodeId("a"), 1, "\n".join(["[table]", *lines]), 0.0)
    other = ActiveVersion(
        NodeId("b"), 2, "\n".join(["[table]", "new = 1", *(f"  {line}" for line in lines)]), 1.0
    )
    summary = describe_drift(mine, other, ())["first"]
    assert (summary["more"], summary["less"], summary["where"]) == (20_001, 20_000, "b")
