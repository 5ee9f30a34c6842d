"""Tests the order of the address, the restart and the result of `kage protect` for units' ways to listen."""

import sys
import tomllib
from types import SimpleNamespace

import pytest

from agent.guided.hosts import actions
from agent.guided.pinned_plan import PLAN_VARIABLE
from agent.protect import command
from agent.protect.clients import address_order, coverage
from agent.protect.clients.address_order import with_address_first
from agent.protect.standbys import takeover
from agent.system.address_coverage import Coverage, Listener, UnitSockets
from agent.terminal import exits
from tests.protect.test_protect_procedure import ACCEPTED, MIRRORED, STATELESS, UNIT, WORKER, site

__all__ = ["site"]

OWN, VIP = "192.0.2.1", "10.1.0.10"
AT_VIP = f" --vip {VIP} --route"
EARLY = {"app-ip": [], "app-service": ["app-ip"], "app-route": ["app-ip", "app-service"]}
LAST = {"app-ip": ["app-service"], "app-service": [], "app-route": ["app-ip"]}


class Sockets:
    """The listeners of the units on a. Each unit binds its addresses in one of these ways.

    "start": those of the host at its start, like Kea. "watch": every address as it appears, like BIND.
    "fixed" and "socket": only the host's own. "wildcard": all. "late": a wildcard, after a slow start.
    "scan": every address, but only some time after it has appeared, like ntpd.
    """

    def __init__(self, site, monkeypatch):
        self.site = site
        self.ways = {UNIT: "start"}
        self.restarts = []
        self.is_forwarded = False
        self.inspections = 0
        self.inspections_with_address = 0
        site.agents.restart = self._restart
        monkeypatch.setattr(actions, "inspect_coverage", self._inspect)
        monkeypatch.setattr(address_order, "restart_goal", lambda *_: None)
        monkeypatch.setattr(address_order, "BINDING_TIMEOUT_S", 0)
        monkeypatch.setattr(coverage, "POLL_INTERVAL_S", 0)
        monkeypatch.setattr(command, "report_result", self._report)

    @property
    def order(self):
        return {tag: table.get("depends_on", []) for tag, table in self.site.resources.items()}

    def _restart(self, _name, tag):
        assert "app-ip" in self.order[tag], "the restart would also stop the address"
        self.restarts.append(tag)
        return ACCEPTED

    def _report(self, _cluster, plan):
        faults, notes = plan.check_addresses("a")
        print(*faults, *notes)
        return exits.REFUSED if faults else exits.OK

    async def _inspect(self, _run, names, address):
        self.inspections += 1
        self.inspections_with_address += "app-ip" in self.site.resources
        units = [self._describe(name) for name in names]
        return Coverage(address=address, units=units, is_served_otherwise=self.is_forwarded)

    def _describe(self, unit):
        way = self.ways[unit]
        is_starting = way == "late" and self.inspections < 6
        has_vip = {
            "start": bool(self.restarts),
            "watch": "app-ip" in self.site.resources,
            "scan": self.inspections_with_address > 3,
        }.get(way)
        addresses = (
            ["0.0.0.0"]
            if way in {"wildcard", "late"} and not is_starting
            else [OWN, VIP][: 1 + bool(has_vip)]
        )
        listeners = [Listener(protocol="UDP", address=address, port=67) for address in addresses]
        return UnitSockets(
            unit=unit,
            listeners=listeners if unit in self.site.running else [],
            is_starting=is_starting,
            is_activated=way == "socket",
        )


@pytest.fixture
def sockets(site, monkeypatch):
    return Sockets(site, monkeypatch)


def confirm(site, monkeypatch, words):
    """Run a command on a terminal, confirm its plan, and return its exit code and its output."""
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True, readline=lambda: "n\n"))
    monkeypatch.setattr(takeover, "offer_test", lambda *_: False)
    return site.run(words, at_prompt=lambda *_: None)


def test_confirmed_plan_puts_the_address_first_and_restarts_the_unit_once(site, sockets, monkeypatch):
    code, output = confirm(site, monkeypatch, STATELESS + AT_VIP)
    assert (code, sockets.restarts, sockets.order) == (exits.OK, ["app-service"], EARLY)
    assert f"{UNIT} may need one restart" in output
    assert "without a restart" not in output
    assert "Nothing needs to be changed" in site.succeed(STATELESS + AT_VIP)


def test_bare_yes_restarts_nothing_and_names_the_port_and_the_remedy(site, sockets):
    code, output = site.run(STATELESS + AT_VIP)
    assert (code, sockets.restarts, sockets.order) == (1, [], EARLY)
    assert f"UDP port 67 at {OWN}, but not at the virtual IP address {VIP}" in output
    assert "`kage restart app-service`" in output


def test_bare_yes_restarts_a_unit_whose_data_has_moved(site, sockets):
    site.succeed(MIRRORED + AT_VIP)
    assert sockets.restarts == ["app-service"]
    assert sockets.order["app-ip"] == ["app-first-files"]


def test_stopped_unit_is_observed_after_its_start(site, sockets):
    site.running.clear()
    site.succeed(STATELESS + AT_VIP)
    assert (sockets.restarts, sockets.order) == (["app-service"], EARLY)


def test_dry_run_shows_the_restart_and_changes_nothing(site, sockets):
    _, output = site.run(f"{STATELESS}{AT_VIP} --dry-run", at_prompt=pytest.fail)
    assert f"restart of {UNIT}" in output
    assert (sockets.restarts, site.events) == ([], [])


@pytest.mark.parametrize("words", [STATELESS, MIRRORED])
def test_unit_that_binds_new_addresses_by_itself_is_not_restarted(site, sockets, monkeypatch, words):
    sockets.ways[UNIT] = "watch"
    assert confirm(site, monkeypatch, words + AT_VIP)[0] == exits.OK
    assert sockets.restarts == []
    assert "app-ip" in sockets.order["app-service"]


def test_bare_yes_waits_for_a_unit_that_binds_the_address_after_a_delay(site, sockets, monkeypatch):
    monkeypatch.setattr(address_order, "BINDING_TIMEOUT_S", 60)
    sockets.ways[UNIT] = "scan"
    site.succeed(STATELESS + AT_VIP)
    assert sockets.restarts == []


def test_address_stays_last_for_a_wildcard(site, sockets):
    sockets.ways[UNIT] = "wildcard"
    assert "restart of" not in site.succeed(STATELESS + AT_VIP)
    assert sockets.order == LAST


def test_unit_that_is_still_starting_is_awaited_and_not_blamed(site, sockets):
    sockets.ways[UNIT] = "late"
    site.succeed(MIRRORED + AT_VIP)
    assert sockets.restarts == []
    assert sockets.order["app-ip"] == ["app-service"]


@pytest.mark.parametrize(("way", "restarts"), [("fixed", ["app-service"]), ("socket", [])])
def test_unit_with_a_configured_address_fails_with_the_setting_as_remedy(
    site, sockets, monkeypatch, way, restarts
):
    sockets.ways[UNIT] = way
    code, output = confirm(site, monkeypatch, STATELESS + AT_VIP)
    assert (code, sockets.restarts) == (1, restarts)
    assert f"configure {UNIT} on every node to listen on all addresses" in output


def test_script_for_a_wildcard_server_with_a_private_backend_succeeds_without_a_restart(site, sockets):
    sockets.ways = {UNIT: "wildcard", WORKER: "fixed"}
    site.running.add(WORKER)
    site.succeed(MIRRORED.replace("app", "app worker", 1) + AT_VIP)
    assert sockets.restarts == []
    assert "app-service" in sockets.order["app-ip"]


def test_repeated_script_leaves_a_working_hierarchy_as_it_is(site, sockets):
    sockets.ways[UNIT] = "wildcard"
    site.succeed(STATELESS + AT_VIP)
    sockets.ways[UNIT] = "watch"
    assert "may miss the virtual IP address after a move" in site.succeed(STATELESS + AT_VIP)
    assert (site.events, sockets.order) == ([], LAST)


def test_repeated_command_repairs_a_hierarchy_whose_address_is_last(site, sockets, monkeypatch):
    sockets.ways[UNIT] = "wildcard"
    site.succeed(STATELESS + AT_VIP)
    sockets.ways[UNIT] = "start"
    assert confirm(site, monkeypatch, STATELESS)[0] == exits.OK
    assert (sockets.restarts, sockets.order) == (["app-service"], EARLY)


def test_repeated_command_does_not_restart_a_unit_behind_a_forwarded_port(site, sockets, monkeypatch):
    sockets.ways[UNIT] = "fixed"
    sockets.is_forwarded = True
    site.succeed(STATELESS + AT_VIP)
    assert confirm(site, monkeypatch, STATELESS)[0] == exits.OK
    assert sockets.restarts == []


def test_console_applies_the_restart_that_its_dry_run_has_shown(site, sockets, monkeypatch, tmp_path):
    monkeypatch.setenv(PLAN_VARIABLE, str(tmp_path / "plan.json"))
    assert f"restart of {UNIT}" in site.succeed(f"{STATELESS}{AT_VIP} --dry-run")
    site.succeed(STATELESS + AT_VIP)
    assert sockets.restarts == ["app-service"]


def test_miss_is_only_a_note_if_clients_have_another_entry_point(site, sockets):
    sockets.ways[UNIT] = "wildcard"
    site.succeed(STATELESS + AT_VIP)
    site.agents.text += '[hierarchy.app.resource.app-elastic-ip]\nkit = "elastic-ip"\n'
    sockets.ways[UNIT] = "fixed"
    assert "UDP port 67" in site.succeed(STATELESS)
    assert (site.events, sockets.restarts) == ([], [])


def test_address_precedes_only_the_unit_and_its_dependents():
    needs = {"files": [], "db": ["files"], "dhcp": ["db"], "agent": ["dhcp"], "web": ["files"]}
    needs |= {"ip": ["db", "dhcp", "agent", "web"], "route": ["ip"]}
    text = "".join(
        f'[hierarchy.app.resource.{tag}]\nkit = "{tag}"\ndepends_on = {others}\n'
        for tag, others in needs.items()
    )
    tables = tomllib.loads(with_address_first(text, "app", "ip", ["dhcp"]))["hierarchy"]["app"]["resource"]
    changed = {tag: table["depends_on"] for tag, table in tables.items() if table["depends_on"] != needs[tag]}
    assert changed == {"ip": ["db", "web"], "dhcp": ["db", "ip"], "route": ["ip", "dhcp", "agent"]}
