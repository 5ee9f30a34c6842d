"""Compare Kagemusha with keepalived and Pacemaker, using the same faults and the same client for each.

The clusters are measured one at a time while the others are idle. Failed nodes are restarted between rounds.
"""

import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass

from tests.bench.application_recovery import recovery_times
from tests.bench.figures import Figure
from tests.bench.other_managers import FAST_TOTEM, Keepalived, Pacemaker
from tests.bench.pairs import ADDRESS_PORT, APPLICATION_PORT, Kagemusha, Pair, protected_resources
from tests.docs import comparison
from tests.machines.lab import NODES
from tests.machines.machine import PATH, PROJECT

SETTLE_S = 3.0  # The time that Kagemusha needs to report to the arbiter that its vote is no longer required.
# A restarted node needs about twice `dead_after` to vote again, and to see the arbiter's vote expire. This
# time suffices for the `conservative` preset.
REJOIN_S = 30.0


@dataclass(frozen=True)
class Scenario:
    """A fault or switchover to inject on the active node, and the port on which the client measures the
    outage.
    """

    label: str
    action: Callable[[Pair], Callable[[str, str], None]]
    port: int = ADDRESS_PORT
    needs_reboot: bool = False


PROGRAMS = ("keepalived", "corosync", "pacemakerd", "crm_mon")
KILLED = "application killed"
SCENARIOS = (
    Scenario("node cut off", lambda pair: pair.cut_off, needs_reboot=True),
    Scenario("all processes killed", lambda pair: pair.kill_all, needs_reboot=True),
    Scenario("switchover", lambda pair: pair.move),
    Scenario(KILLED, lambda pair: pair.kill_application, APPLICATION_PORT),
)


def figures(times: int, idle_s: float) -> Iterator[Figure]:
    """Measure each cluster manager with its default timing and with its fastest practical timing."""
    missing = [program for program in PROGRAMS if shutil.which(program, path=PATH) is None]
    if os.geteuid() != 0 or missing:
        print(f"peers: skipped; it requires root and {', '.join(PROGRAMS)}. Run `make setup-bench` as root.")
        return
    results = list[Figure]()
    for figure in _figures(times, idle_s):
        results.append(figure)
        yield figure
    (PROJECT / "build").mkdir(exist_ok=True)
    (PROJECT / "build/peers.svg").write_text(comparison.draw(results))
    print(
        "\nFor docs/reference/benchmarks.md, with build/peers.svg as docs/images/peers.svg:\n\n"
        f"{comparison.table(results)}\n"
    )


def _figures(times: int, idle_s: float) -> Iterator[Figure]:
    with ExitStack() as stack:
        pairs = [stack.enter_context(pair) for pair in _pairs()]
        for pair in pairs:
            pair.start()
            pair.roles()
        time.sleep(SETTLE_S)
        yield from _idle(pairs, idle_s)
        for scenario in SCENARIOS:
            # `recovery_times` measures the agent with a host's process events, which namespaces lack.
            affected = [pair for pair in pairs if scenario.label != KILLED or not isinstance(pair, Kagemusha)]
            outages_s = [_round(affected, scenario) for _ in range(times)]
            for pair, values in zip(affected, zip(*outages_s, strict=True), strict=True):
                yield Figure(f"{pair.title}: {scenario.label}", "s", values)
    for preset, check_interval in (("conservative", "10s"), ("balanced", "10s"), ("fast", "1s")):
        yield Figure(f"Kagemusha, {preset}: {KILLED}", "s", recovery_times(preset, check_interval, times))


def _pairs() -> Iterator[Pair]:
    yield Kagemusha("conservative", protected_resources(None))  # `kage init` sets this preset.
    yield Kagemusha("balanced", protected_resources(None))
    yield Kagemusha("fast", protected_resources("1s"))
    yield Keepalived("advert_int 1", version=2, priority=100)
    yield Keepalived("advert_int 0.1", version=3, priority=250)
    yield Pacemaker("token 3000", totem="token: 3000", check_interval="10s")
    yield Pacemaker("token 300", totem=FAST_TOTEM, check_interval="1s")


def _round(pairs: list[Pair], scenario: Scenario) -> list[float]:
    """Inject `scenario` into each cluster in turn, restore all clusters to health, and return their
    outages.
    """
    actives, outages_s = [], []
    for pair in pairs:
        actives.append(pair.roles()[0])
        outages_s.append(pair.outage_s(scenario.port, scenario.action(pair)))
    for pair, node in zip(pairs, actives, strict=True):
        if scenario.needs_reboot:
            pair.power_cycle(node)
        else:
            pair.reset_node(node)
        if isinstance(pair, Kagemusha):
            pair.roles()  # Let Kagemusha settle before the other clusters compete for CPU time.
    for pair in pairs:
        pair.roles()
    time.sleep(REJOIN_S if scenario.needs_reboot else SETTLE_S)
    return outages_s


def _idle(pairs: list[Pair], seconds: float) -> Iterator[Figure]:
    """Measure the CPU and memory use of each cluster manager on both nodes, without faults or client
    requests.
    """
    started_at, before = time.monotonic(), [[pair.resource_usage(node) for node in NODES] for pair in pairs]
    time.sleep(seconds)
    for pair, nodes in zip(pairs, before, strict=True):
        after, elapsed_s = [pair.resource_usage(node) for node in NODES], time.monotonic() - started_at
        cpu = (100 * (now[0] - then[0]) / elapsed_s for now, then in zip(after, nodes, strict=True))
        yield Figure(f"{pair.title}: CPU when idle", "% of a core", tuple(cpu))
        yield Figure(f"{pair.title}: memory", "MB", tuple(memory_mb for _, memory_mb in after))
