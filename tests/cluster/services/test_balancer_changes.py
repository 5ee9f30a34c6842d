"""Tests changes of running load balancers, their firewall and their release, with real traffic."""

import itertools
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from tests.kits.haproxy.test_firewall import CAN_PERSIST
from tests.machines.forwarding import NODES, PORT, RESOURCE, ForwardingLab
from tests.machines.machine import wait_until
from tests.machines.persistent_clients import PersistentClients, count_ends, start_server
from tests.machines.plain import ENVIRONMENT, START_TIMEOUT_S
from tests.machines.reference import CONFIG, agent_argv, false_on_api_error
from tests.machines.settings import Settings
from tests.machines.supervisor import SupervisedAgent
from tests.released.checkout import PREVIOUS_RELEASE, release_environment
from tests.support.capabilities import ROOT, needs, program
from tests.support.logs import LOGS
from tests.support.reset_guard import PROGRAM

pytestmark = [pytest.mark.long, pytest.mark.cluster, needs(ROOT, program("haproxy"))]

Start = Callable[..., ForwardingLab]
MODES = ("proxy", "self", "nat", "direct")
# This sequence contains every ordered pair of modes.
TOUR = [MODES[int(index)] for index in "0102031213230"]
COUNT = 30
_first_ports = itertools.count(10_000, COUNT)


def balancer(lab: ForwardingLab, number: int, mode: str) -> Settings:
    """Return the settings of one load balancer. Only app-3 holds the address, as `direct` requires."""
    port, backends = PORT + number, ["app-3"] if mode == "direct" else ["app-1", "app-2"]
    resource = {"kit": "haproxy", "listen": [f"{lab.vip}:{port}"], "pool": f"app{number}"}
    if mode == "proxy":
        resource["move_drain_timeout"] = "0s"
    return {
        f"{RESOURCE}.lb{number}": {**resource, "self_balancing": mode == "self"},
        f"pool.app{number}": {
            "members": [f"{lab.address(name)}:{port}" for name in backends],
            "protocol": "tcp",
            "forward": "proxy" if mode == "self" else mode,
            **({"answer_within": "1h"} if mode in {"proxy", "self"} else {}),  # Some clients are idle.
        },
    }


def depend_on(*numbers: int) -> Settings:
    return {f"{RESOURCE}.vip.depends_on": [f"lb{number}" for number in numbers]}


@pytest.fixture
def start(request: pytest.FixtureRequest) -> Iterator[Start]:
    """Provide a function that starts a lab with one load balancer for each mode, all on one address."""
    with ExitStack() as cleanup:

        def start_lab(*modes: str, network: str = "lan", ports: int = 0, **changes: object) -> ForwardingLab:
            lab = ForwardingLab(network, {"cluster.dead_after": "10s", "cluster.quorum": "none"}, NODES[:2])
            lab.changes |= {f"{RESOURCE}.lb": None, "pool.app": None, **depend_on(*range(len(modes)))}
            for number, mode in enumerate(modes):
                lab.changes |= balancer(lab, number, mode)
            lab.changes |= changes
            request.node.stash[LOGS] = lab.log_tails
            cleanup.enter_context(lab)
            sysctls = ("net.ipv4.conf.all.arp_ignore=1", "net.ipv4.conf.all.arp_announce=2")
            lab.backends["app-3"].run("sysctl", "-w", *sysctls)
            lab.backends["app-3"].run("ip", "address", "add", f"{lab.vip}/32", "dev", "lo")
            for name, number in itertools.product(lab.backends, range(1, ports or len(modes))):
                start_server(lab.backends[name], name, lab.address(name), PORT + number)
            lab.start()
            return lab

        yield start_lab


def connect(lab: ForwardingLab, number: int, mode: str) -> PersistentClients:
    """Wait until a load balancer works in `mode` on lb-1, and connect clients that must all be served."""

    def is_ready() -> bool:
        views = [pool.nodes.get("lb-1") for pool in lab.api("lb-1").pools() if pool.tag == f"lb{number}"]
        rules = lab.machines["lb-1"].run("nft", f"list table ip kagemusha-forward-lb{number}", check=False)
        return any(
            view is not None
            and {member.state for member in view.members} == {"up"}
            and [gateway.state for gateway in view.gateways.values()] == ["serving"] * 2 * (mode == "self")
            and ("dnat ip" in rules, "dup to" in rules) == (mode == "nat", mode == "direct")
            for view in views
        )

    lab.wait_until(is_ready, f"lb{number} works as {mode}")
    destination = (lab.vip, PORT + number)
    clients = PersistentClients(
        lab.client, destination, lab.sources, count=COUNT, first_port=next(_first_ports)
    )
    clients.wait_connected()
    return clients


def assert_kept(*groups: PersistentClients) -> None:
    assert [count_ends(clients.verify()) for clients in groups] == [{"kept": COUNT}] * len(groups)


def assert_undisturbed(lab: ForwardingLab) -> None:
    for node in lab.nodes:
        events = lab.kage(node, "events", "--limit", "1000")
        assert not [line for line in events.splitlines() if "fail" in line or "recover" in line]


def test_every_change_of_mode_works_in_service(start: Start) -> None:
    assert set(itertools.pairwise(TOUR)) == set(itertools.permutations(MODES, 2))
    # The first change also reverses the dependency, and replaces the wildcard address.
    usual = {f"{RESOURCE}.lb0.listen": [f"0.0.0.0:{PORT}"], f"{RESOURCE}.lb0.depends_on": ["vip"]}
    members = {"pool.app0.members": [f"10.9.0.15:{PORT}"]}  # This is app-3.
    lab = start(TOUR[0], **usual, **depend_on(), **members)
    clients = connect(lab, 0, TOUR[0])
    for old, new in itertools.pairwise(TOUR):
        if new in {"direct", "nat"}:
            command = f"ip address {'replace' if new == 'direct' else 'delete'} {lab.vip}/32 dev lo"
            lab.backends["app-3"].run(*command.split(), check=False)
        lab.apply("lb-1", {**balancer(lab, 0, new), **depend_on(0), **members})
        previous, clients = clients, connect(lab, 0, new)
        ends = count_ends(previous.verify(15))
        print(f"{old} to {new}: {ends}")
        assert "hung" not in ends
        previous.stop()
        if new != "proxy":
            for node in ("lb-2", "lb-1"):
                lab.wait_settled()
                lab.switch_over(node)
            assert_kept(clients)
    assert_undisturbed(lab)


@pytest.mark.parametrize(("network", "modes"), [("lan", MODES), ("vpc", ("self", "nat"))])
def test_balancers_are_added_to_and_deleted_from_shared_address(
    start: Start, network: str, modes: tuple[str, ...]
) -> None:
    count = len(modes)
    lab = start(*modes, network=network, ports=2 * count)
    groups = {number: connect(lab, number, mode) for number, mode in enumerate(modes)}
    for number, mode in enumerate(modes, count):
        lab.apply("lb-1", {**balancer(lab, number, mode), **depend_on(*groups, number)})
        groups[number] = connect(lab, number, mode)
    assert_kept(*groups.values())
    for node in ("lb-2", "lb-1"):
        lab.ignore_sequence_numbers(node)
        lab.wait_settled()
        lab.switch_over(node)
        assert_kept(*(clients for number, clients in groups.items() if modes[number % count] != "proxy"))
    groups |= {number: connect(lab, number, "proxy") for number in groups if modes[number % count] == "proxy"}
    for number in range(count):
        deleted = groups.pop(number)
        lab.apply("lb-1", {**dict.fromkeys(balancer(lab, number, "proxy")), **depend_on(*groups)})
        ends = count_ends(deleted.verify(15))
        print(f"deleted {modes[number]}: {ends}")
        assert "kept" not in ends
        assert_kept(*groups.values(), connect(lab, number + count, modes[number]))
    # Another port replaces the load balancer, again without its address.
    lab.apply("lb-1", {f"{RESOURCE}.lb{count}.listen": [f"{lab.vip}:{PORT - 1}"]})
    del groups[count]
    PersistentClients(
        lab.client, (lab.vip, PORT - 1), lab.sources, count=COUNT, first_port=9_000
    ).wait_connected()
    assert_kept(*groups.values())
    for machine in lab.machines.values():
        assert not [
            line for line in machine.run("nft", "list", "tables").split() if line[-3:] in {"lb0", "lb1"}
        ]
    assert_undisturbed(lab)


@pytest.mark.parametrize(("network", "hook"), [("lan", "input"), ("vpc", "output")])
def test_gateway_whose_firewall_drops_only_probes_keeps_its_clients(
    start: Start, network: str, hook: str
) -> None:
    lab = start("self", network=network)
    clients = connect(lab, 0, "self")
    rule = f'iifname "kage*" ip saddr != {{ {", ".join(lab.sources)} }} drop'
    chain = f"chain input {{ type filter hook input priority 0; {rule}; }}"
    lab.machines["lb-2"].run("nft", f"table ip firewall {{ {chain}; }}")
    lab.wait_until(lambda: "as a gateway" in lab.kage("lb-1", "events"), "the owner warns")
    assert_kept(clients)
    chain = f"chain tunnel {{ type filter hook {hook} priority 0; udp dport 7411 drop; }}"
    lab.machines["lb-2"].run("nft", f"table ip firewall {{ {chain}; }}")
    lab.wait_until(
        lambda: "reset" in count_ends(clients.states()), "the clients of a broken tunnel are reset"
    )


def test_connections_survive_flush_and_downgrade_and_upgrade(start: Start) -> None:
    lab = start(*MODES, **{"cluster.dead_after": "5min"})  # Another release starts slowly.
    groups = [connect(lab, number, mode) for number, mode in enumerate(MODES)]

    def flush() -> None:
        owner = lab.machines["lb-1"]
        lab.wait_until(
            lambda: owner.run("nft", "-t", "list ruleset").count("flags owner") == 3, "hold tables"
        )
        for machine in lab.machines.values():
            machine.run("nft", "flush", "ruleset")
        assert_kept(*groups)
        lab.wait_until(lambda: len(owner.run("nft", "list", "tables").splitlines()) == 7, "the repair")

    def restart(node: str, environment: dict[str, str]) -> None:
        argv = (sys.executable, "-P", "-m", "agent.cli.main", *agent_argv(node)[1:])
        lab.agents[node] = SupervisedAgent(lab.machines[node], argv, environment, (*PROGRAM, CONFIG))
        lab.agents[node].start()
        wait_until(
            false_on_api_error(lambda: lab.api(node).status()), START_TIMEOUT_S, "the agent responds", 1
        )
        lab.wait_settled()
        assert_kept(*groups, *(connect(lab, number, mode) for number, mode in enumerate(MODES)))

    for _ in range(2 * CAN_PERSIST):
        flush()
    for node in lab.nodes:
        lab.agents[node].crash()  # This leaves the hold tables behind.
        restart(node, {**ENVIRONMENT, **release_environment(PREVIOUS_RELEASE)})
        assert lab.api(node).status().version == f"0+{PREVIOUS_RELEASE}"
    del groups[0]  # A proxy's connections do not survive a move.
    for node in ("lb-2", "lb-1"):
        lab.switch_over(node)
        lab.wait_settled()
    for node in lab.nodes:
        lab.agents[node].stop()
        restart(node, dict(ENVIRONMENT))
    if CAN_PERSIST:
        flush()
    lab.agents["lb-1"].stop()
    assert "hold" not in lab.machines["lb-1"].run("nft", "list", "tables")
    assert_kept(*groups)
