"""Tests that forwarded connections survive moves of the load balancer, with clients that never reconnect."""

import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from agent.api.reports.balancers import PoolMemberView
from tests.machines.forwarding import BACKENDS, HIERARCHY, NODES, PORT, RESOURCE, ForwardingLab
from tests.machines.persistent_clients import TCP_KINDS, PersistentClients, count_ends
from tests.machines.settings import Settings
from tests.support.capabilities import ROOT, needs, program
from tests.support.logs import LOGS

pytestmark = [pytest.mark.cluster, needs(ROOT, program("haproxy"))]

Start = Callable[..., ForwardingLab]
MODES = [("vpc", "nat"), ("lan", "nat"), ("lan", "direct")]
TCP_CLIENTS, CLIENTS = 300, 400
FOREIGN_TABLE = "table ip firewall"


@pytest.fixture
def start(request: pytest.FixtureRequest) -> Iterator[Start]:
    """Provide a function that starts a lab with a TCP and a UDP load balancer on one address and port."""
    with ExitStack() as cleanup:

        def start_lab(network: str, mode: str, changes: Settings | None = None) -> ForwardingLab:
            lab = ForwardingLab(network, {"pool.app.forward": mode, **(changes or {})})
            members = [f"{lab.address(name)}:{PORT}" for name in BACKENDS]
            checks = {"check_port": PORT, "check_interval": "1s"}
            lab.changes |= {
                f"{RESOURCE}.lb-udp": {"kit": "haproxy", "listen": [f"{lab.vip}:{PORT}"], "pool": "udp"},
                f"{RESOURCE}.vip.depends_on": ["lb", "lb-udp"],
                "pool.udp": {"members": members, "protocol": "udp", "forward": mode, **checks},
            }
            request.node.stash[LOGS] = lab.log_tails
            cleanup.enter_context(lab).start()
            lab.wait_until(
                lambda: [backend.state for backend in backends(lab, "lb-1")] == ["up"] * 6, "backends are up"
            )
            return lab

        yield start_lab


def backends(lab: ForwardingLab, node: str, name: str = "") -> list[PoolMemberView]:
    """Return a node's view of the backends of both pools, or only of those on the host `name`."""
    pools = sorted(lab.api(node).pools(), key=lambda pool: pool.tag)  # The TCP pool comes first.
    views = [pool.nodes[node] for pool in pools if node in pool.nodes]
    prefix = f"{lab.address(name)}:" if name else ""
    return [backend for view in views for backend in view.members if backend.name.startswith(prefix)]


def connect(lab: ForwardingLab) -> PersistentClients:
    """Connect clients of all kinds, and wait until the owner has listed and published their flows."""
    clients = lab.connect_clients((*TCP_KINDS, "udp"), CLIENTS)
    lab.wait_until(
        lambda: sum(backend.under_way for backend in backends(lab, "lb-1")) >= CLIENTS, "all flows are listed"
    )
    return clients


def assert_all_kept(clients: PersistentClients) -> float:
    """Assert that every client still receives responses from its backend, and return the longest stall."""
    states = clients.verify()
    assert count_ends(states) == {"kept": len(states)}, Counter((state.kind, state.end) for state in states)
    return max(state.stall_s for state in states)


@pytest.mark.parametrize(
    ("network", "mode"), [MODES[0], *(pytest.param(*row, marks=pytest.mark.long) for row in MODES[1:])]
)
def test_connections_survive_power_cut_during_drain(start: Start, network: str, mode: str) -> None:
    lab = start(network, mode, {"pool.app.drain_request_timeout": "10m"})
    clients = connect(lab)
    shares = Counter(state.backend for state in clients.states() if state.kind != "udp")
    assert all(0.25 <= shares[name] / TCP_CLIENTS <= 0.42 for name in BACKENDS), shares

    lab.api("lb-1").drain(lab.address("app-3"))
    late = lab.connect_clients(("talk", "udp"), 40)
    assert {state.backend for state in late.states()} == {"app-1", "app-2"}
    lab.cut_power("lb-1")
    owner = lab.wait_owner("lb-2", "lb-3")
    print(f"{shares}; longest stall: {assert_all_kept(clients):.1f} s")

    def drain() -> tuple[str, int]:
        draining = backends(lab, owner, "app-3")[0]
        return draining.drain, draining.under_way

    lab.wait_until(lambda: drain() == ("requests", shares["app-3"]), "the drain waits for the connections")
    clients.stop()
    lab.wait_until(lambda: drain() == ("done", 0), "the drain ends with the last connection")


@pytest.mark.long
@pytest.mark.parametrize(("network", "mode"), MODES)
def test_connections_survive_switchover_and_back_and_power_cut(start: Start, network: str, mode: str) -> None:
    lab = start(network, mode, {"cluster.dead_after": "10s"})
    clients = connect(lab)
    lab.switch_over("lb-2")
    assert_all_kept(clients)
    # A filter that compares sequence numbers with those that it saw before drops a connection that returns.
    lab.ignore_sequence_numbers("lb-1")
    lab.switch_over("lb-1")
    switchover_s = assert_all_kept(clients)
    lab.cut_power("lb-1")
    lab.wait_owner("lb-2", "lb-3")
    power_cut_s = assert_all_kept(clients)
    print(f"longest stall: {switchover_s:.1f} s in a switchover, {power_cut_s:.1f} s in a power cut")
    assert switchover_s <= 3
    assert power_cut_s <= 30


@pytest.mark.long
def test_unlisted_connections_survive_only_if_client_speaks_and_kept_its_port(start: Start) -> None:
    lab = start("lan", "nat", {"cluster.dead_after": "10s"})
    lab.agents["lb-1"].signal(signal.SIGSTOP)  # The kernel forwards, but no list is replicated.
    clients = lab.connect_clients()
    talkers = PersistentClients(lab.client, (lab.vip, PORT), lab.sources[:1], ("talk",), 30, first_port=500)
    talkers.wait_connected()
    lab.cut_power("lb-1")
    lab.wait_owner("lb-2", "lb-3")
    assert_all_kept(talkers)
    ends = count_ends(clients.verify(timeout_s=15))
    print(ends)
    assert ends["kept"] <= TCP_CLIENTS * 2 / 3


@pytest.mark.long
@pytest.mark.parametrize(("network", "mode"), MODES)
def test_clients_of_dead_backend_are_reset_and_others_continue(start: Start, network: str, mode: str) -> None:
    lab = start(network, mode)
    clients = connect(lab)
    lab.cut_power("app-2")
    lab.wait_until(lambda: backends(lab, "lb-1", "app-2")[0].state == "down", "the backend is down")
    detected_s = time.monotonic()
    lab.wait_until(
        lambda: all(state.end for state in clients.states() if state.backend == "app-2"), "its clients notice"
    )
    print(f"the clients noticed {(delay_s := time.monotonic() - detected_s):.1f} s after the detection")
    assert delay_s <= 5
    for state in clients.verify():
        assert state.end == ("" if state.backend != "app-2" else "moved" if state.kind == "udp" else "reset")


@pytest.mark.long
def test_connections_survive_when_owner_loses_its_link_to_the_backends(start: Start) -> None:
    lab = start("lan", "nat")
    clients = lab.connect_clients()
    lab.cut_link("lb-1")
    lab.wait_owner("lb-2", "lb-3")
    assert_all_kept(clients)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["nat", "direct"])
def test_connections_survive_restarts_and_changes_and_deletion_leaves_no_table(
    start: Start, mode: str
) -> None:
    lab = start("lan", mode, {"cluster.dead_after": "10s"})
    for machine in lab.machines.values():
        machine.run("nft", f"add {FOREIGN_TABLE}")
    clients = connect(lab)
    lab.apply("lb-1", {"pool.app.members": [f"{lab.address('app-1')}:{PORT}"]})
    lab.wait_until(lambda: len(backends(lab, "lb-1")) == 4, "two backends have left the TCP pool")
    assert {state.backend for state in lab.connect_clients(count=30).states()} == {"app-1"}
    lab.agents["lb-1"].signal(signal.SIGKILL)
    lab.wait_settled()
    assert_all_kept(clients)
    lab.switch_over("lb-2")
    assert_all_kept(clients)

    lab.kage("lb-2", "out-of-service", HIERARCHY)
    lab.apply(
        "lb-2", dict.fromkeys((f"{RESOURCE}.lb", f"{RESOURCE}.lb-udp", f"{RESOURCE}.vip.depends_on", "pool"))
    )
    lab.wait_until(
        lambda: (
            {lab.machines[node].run("nft", "list", "tables").strip() for node in NODES} == {FOREIGN_TABLE}
        ),
        "only the foreign table remains",
    )
