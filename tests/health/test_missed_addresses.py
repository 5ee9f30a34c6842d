"""The warning about a missed virtual IP address in a virtual cluster, whose units have scripted sockets."""

import asyncio
import json

import pytest

from agent.health import missed_addresses
from agent.system.address_coverage import Coverage, Listener, UnitSockets
from recovery_kits.contract import Check, Kit
from recovery_kits.registry import kits
from recovery_kits.systemd.listening import serves_without_unit
from tests.health.incidents.test_incidents import kage, pager, run
from tests.support.virtual_cluster import cluster_toml, resource_toml
from tests.support.virtual_cluster.kernel import current_process

__all__ = ["pager"]
pytestmark = pytest.mark.slow

OWN, VIP = "10.0.1.1", "10.1.0.10"
WARNING = f"dhcp.service on a listens on UDP port 67 at {OWN}, but not at the virtual IP address {VIP}"
ROUNDS_S = 4 * missed_addresses.POLL_INTERVAL_S


def configuration(keys=""):
    return f"""{cluster_toml(hierarchies={})}
[hierarchy.app]
nodes = ["a", "b"]
{keys}
[hierarchy.app.resource.dhcp]
kit = "systemd"
unit = "dhcp.service"
[hierarchy.app.resource.app-ip]
kit = "ip"
address = "{VIP}/32"
device = "eth0"
depends_on = ["dhcp"]
"""


class Unit:
    """The sockets of dhcp.service, which on b has a wildcard."""

    def __init__(self):
        self.addresses = [OWN]
        self.is_starting = False
        self.error = None
        self.inspections = 0
        self.starts = 0

    def list_listeners(self):
        addresses = self.addresses if current_process().host.name == "a" else ["0.0.0.0"]
        return {address: Listener(protocol="UDP", address=address, port=67) for address in addresses}

    async def inspect(self, _run, names, address):
        self.inspections += 1
        if self.error:
            raise self.error
        listeners = list(self.list_listeners().values())
        sockets = UnitSockets(unit=names[0], listeners=listeners, is_starting=self.is_starting)
        return Coverage(address=address, units=[sockets])


@pytest.fixture
def unit(monkeypatch):
    unit = Unit()

    def simulate_kit(real):
        class Simulated(Kit):
            kind, summary, Parameters = real.kind, real.summary, real.Parameters
            answers_on, is_application = real.answers_on, real.is_application

            async def restore(self):
                unit.starts += self.kind == "systemd"
                current_process().host.start_resource(self.kind)

            async def remove(self):
                current_process().host.stop_resource(self.kind)

            async def quick_check(self):
                return Check.ok() if self.kind in current_process().host.running else Check.failed("stopped")

        return Simulated

    for kind in ("systemd", "ip"):
        monkeypatch.setitem(kits()._loaded, kind, simulate_kit(kits()[kind]))
    monkeypatch.setattr(missed_addresses, "list_listeners", unit.list_listeners)
    monkeypatch.setattr(missed_addresses, "inspect_coverage", unit.inspect)
    return unit


async def read_status(cluster, node):
    """Return the health state, and whether the status shows the warning."""
    health = json.loads((await cluster[node].kage("status", "--json")).stdout)["health"]["state"]
    return health, WARNING in " ".join((await cluster[node].kage("status")).stdout.split())


@pytest.mark.parametrize("keys", ["", 'defaults = "0.5"'])
def test_hierarchy_that_misses_its_address_is_down_and_pages_whatever_its_defaults(unit, pager, keys):
    async def scenario(cluster):
        await asyncio.sleep(2 * ROUNDS_S)
        assert [await read_status(cluster, node) for node in "ab"] == [("down", True)] * 2
        assert (await cluster["b"].kage("status", "--check")).code
        unit.addresses.append(VIP)
        await asyncio.sleep(ROUNDS_S)
        assert await read_status(cluster, "b") == ("healthy", False)

    run(scenario, configuration(keys))
    assert unit.starts == 1
    assert pager.states == ["outage/1 open", "outage/1 resolved"]
    assert WARNING in pager.lines[0]


def test_warning_ends_with_a_move_and_outlasts_a_failed_inspection(unit, pager):
    async def scenario(cluster):
        await asyncio.sleep(ROUNDS_S)
        unit.error = OSError("systemd does not respond")
        await asyncio.sleep(2 * missed_addresses.RECHECK_S)
        assert await read_status(cluster, "a") == ("down", True)
        await kage(cluster, "switchover app")
        await asyncio.sleep(5)
        assert await read_status(cluster, "a") == ("healthy", False)

    run(scenario, configuration())


@pytest.mark.parametrize("addresses", [["0.0.0.0"], []], ids=["wildcard", "no listener"])
def test_idle_agent_inspects_a_unit_only_once(unit, pager, addresses):
    async def scenario(cluster):
        await asyncio.sleep(2 * missed_addresses.RECHECK_S)
        assert await read_status(cluster, "a") == ("healthy", False)

    unit.addresses = addresses
    run(scenario, configuration())
    assert (unit.inspections, pager.lines) == (1, [])


def test_starting_unit_and_a_brief_miss_raise_no_warning(unit, pager):
    async def scenario(cluster):
        await asyncio.sleep(ROUNDS_S)
        unit.is_starting = False
        before = unit.inspections
        await cluster.until(lambda: unit.inspections > before)
        unit.addresses.append(VIP)
        await asyncio.sleep(ROUNDS_S)
        assert "but not at" not in (await cluster["a"].kage("events")).stdout

    unit.is_starting = True
    run(scenario, configuration())
    assert pager.lines == []


def test_hierarchy_with_another_kind_of_server_is_not_judged(unit, pager):
    run(lambda _: asyncio.sleep(ROUNDS_S), configuration() + resource_toml("app", "proxy"))
    assert (unit.inspections, pager.lines) == (0, [])


def test_storage_and_entry_points_do_not_count_as_servers():
    kinds = [
        "mirror",
        "filesystem",
        "lvm",
        "ip",
        "route",
        "link",
        "elastic-ip",
        "lb-health",
        "nfs",
        "haproxy",
    ]
    assert list(filter(serves_without_unit, kinds)) == ["nfs", "haproxy"]


@pytest.mark.parametrize(
    ("at_first", "later", "has_served"),
    [([OWN], [OWN], False), ([], [OWN], False), ([OWN], [VIP], True), ([VIP], [OWN], True), ([], [], True)],
)
def test_node_has_not_served_if_its_unit_has_only_listened_elsewhere(
    unit, pager, at_first, later, has_served
):
    async def scenario(cluster):
        await asyncio.sleep(1.5 * missed_addresses.POLL_INTERVAL_S)
        unit.addresses = later
        await asyncio.sleep(1.5 * missed_addresses.POLL_INTERVAL_S)
        await kage(cluster, "switchover app")
        text = (await cluster["b"].kage("ready")).stdout
        assert ("last served clients" in text, "has never served" in text) == (has_served, not has_served)

    unit.addresses = at_first
    unit.is_starting = True  # The test of `kage protect` moves the service back before any warning.
    run(scenario, configuration())
