"""Random clusters in which incremental reconciliation is compared with a full one at every step.

Each cluster has four hierarchies, two of which may be related. Most clusters behave like large ones: they
batch their events, receive reports late, and campaign for only some of the hierarchies at once.
"""

from dataclasses import replace
from random import Random
from unittest.mock import patch

from agent.core.authority import election
from tests.simulated.world import ALL_CHECKERS, World
from tests.simulation import faults, options, run

HIERARCHIES = 4


def run_seed(seed: int, scale: int) -> World:
    """Run a seed's cluster through random faults, and replay every step with a full reconciliation."""
    drawn, random = options.generate(seed, scale=scale, hierarchies=HIERARCHIES), Random(seed + 7_000_000_001)
    if seed % 4 == 3:  # These seeds have neither older agents nor differing configurations.
        first, *others, last = drawn.cluster.hierarchies
        first = replace(first, avoid=(last.name,), waits_for=() if drawn.mirrored else (last.name,))
        drawn = replace(drawn, cluster=replace(drawn.cluster, hierarchies=(first, *others, last)))
    batch_ms = random.choice((0, drawn.grant_ms // 200, drawn.grant_ms // 50))
    report_ms = random.choice((0, drawn.grant_ms // 50, drawn.grant_ms // 5))
    drawn = replace(drawn, setting=replace(drawn.setting, batch_ms=batch_ms, report_ms=report_ms))
    with patch.object(election, "MAX_CAMPAIGNS", random.choice((1, 2, HIERARCHIES))):
        return run.simulate(drawn, faults.generate(drawn, operator_faults=True), ALL_CHECKERS)
