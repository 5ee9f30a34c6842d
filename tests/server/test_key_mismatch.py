"""Tests that a node with a different cluster key is reported as a key mismatch, not just as unreachable."""

from pathlib import Path

import pytest

from agent.comm.keys import generate
from tests.support.loopback import AgentProcess, loopback
from tests.support.waiting import wait_until


@pytest.mark.slow
def test_cluster_key_mismatch_raises_warning_on_both_nodes(tmp_path: Path) -> None:
    def warns(agent: AgentProcess, of: str) -> bool:
        status = agent.status()
        return status is not None and any(of in warning for warning in status.warnings)

    with loopback(tmp_path) as cluster:
        a, b = cluster.start_both()
        assert not warns(a, "a different key")
        b.stop()
        (cluster.home / "key").unlink()
        generate(cluster.home / "key")
        b = cluster.start("b")
        wait_until(lambda: warns(a, "Compare its key file with the one on b"))
        wait_until(lambda: warns(b, "Compare its key file with the one on a"))
