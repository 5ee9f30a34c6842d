"""Makes the virtual IP address precede the units that bind individual addresses, and plans their restart.

Such a unit usually binds the addresses that the host has at its start. Every other unit still precedes the
address, and the route follows all of them, so that clients wait instead of being refused.

Invariants:
- A unit depends on the address only once that is in service, so an address that fails stops nothing.
- A unit is restarted only if it has not bound the address by itself.
- With a bare `--yes`, a unit is restarted only if nothing serves the address, and if the same command has
  already started the unit.
"""

import os
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from ipaddress import ip_interface

from agent.config.toml.editor import TomlEditor
from agent.core.text.phrases import message
from agent.guided.pinned_plan import PLAN_VARIABLE
from agent.guided.steps import Step, StepError
from agent.protect.clients import coverage
from agent.protect.clients.address import VirtualAddress
from agent.protect.cluster import Cluster
from agent.protect.inspection.application import Application
from agent.protect.inspection.engines import ENGINES
from agent.system.address_coverage import STARTUP_S, Coverage, UnitSockets
from agent.system.text import shell_word
from agent.terminal.sentences import Sentence
from agent.terminal.waiting.restarts import restart_goal

BINDING_TIMEOUT_S = 5.0  # A unit that watches the host's addresses binds a new one within this time.


def with_address_first(text: str, name: str, address: str, early: Collection[str]) -> str:
    """Return a configuration text in which the resources `early` depend on the `ip` resource `address`."""
    editor = TomlEditor(text)
    resources = editor.values["hierarchy"][name]["resource"]
    needs = {tag: list(table.get("depends_on", ())) for tag, table in resources.items()}
    later = _find_dependents(needs, early)
    released = [tag for tag in needs[address] if tag in later]
    # The address still follows whatever the released resources need, such as their filesystems.
    below = [tag for tag in _find_dependencies(needs, released) if tag not in later]
    kept = [tag for tag in needs[address] if tag not in later]
    indirect = _find_dependencies(needs, [*kept, *below])
    changed = {address: [*kept, *(tag for tag in below if tag not in indirect)]}
    followers = _find_dependents(needs, [address])
    routes = followers.difference(_find_dependencies(needs, early))
    changed |= {tag: [*needs[tag], *released, *early] for tag in routes if resources[tag]["kit"] == "route"}
    changed |= {tag: [*needs[tag], address] for tag in early if tag not in followers}
    for tag, dependencies in changed.items():
        path = ("hierarchy", name, "resource", tag, "depends_on")
        if not dependencies and needs[tag]:
            editor.delete(path)
        elif (distinct := list(dict.fromkeys(dependencies))) != needs[tag]:
            editor.set_list(path, distinct)
    return editor.text()


def _find_dependents(needs: Mapping[str, Sequence[str]], tags: Collection[str]) -> set[str]:
    """Return `tags` and the resources that depend on them, even indirectly."""
    found = set(tags)
    while more := {tag for tag in needs.keys() - found if found.intersection(needs[tag])}:
        found |= more
    return found


def _find_dependencies(needs: Mapping[str, Sequence[str]], tags: Collection[str]) -> list[str]:
    """Return the resources on which `tags` depend, even indirectly."""
    found = list(dict.fromkeys(other for tag in tags for other in needs[tag]))
    for tag in found:  # The list grows during the iteration.
        found += [other for other in needs[tag] if other not in found]
    return found


class AddressOrder:
    """The steps that let the units of one application use its address, and the verdict on the result."""

    def __init__(
        self, cluster: Cluster, application: Application, address: VirtualAddress, *, active: str | None
    ) -> None:
        self._cluster = cluster
        self._application = application
        self._name = application.name
        self._address = address
        self._active = active
        self._tags = coverage.list_units(cluster, self._name)
        self._tags |= {unit.name: unit.tag for unit in application.units}
        # A database binds only the addresses in its settings, for which the plan has a note of its own.
        self._databases = {unit.name for unit in application.units if unit.server}
        servers = cluster.resources(*ENGINES, of=self._name)
        self._databases |= {table["unit"] for _, _, table in servers if "unit" in table}
        self._started = {
            unit.name for unit in application.units if application.directories or not unit.state.running
        }
        self._restarted = set[str]()
        self._has_exports = bool(cluster.options.export or cluster.resources("nfs", of=self._name))
        self.notes = list[str]()
        self.may_restart = False  # Whether the plan has the step that restarts a unit.

    def plan(self) -> list[Step]:
        """Return the steps of the address, followed by those that order and restart the units."""
        steps = list(self._address.steps)
        # An NFS client fails instead of waiting if the address precedes the export.
        if self._address.ip is None or self._active is None or self._has_exports:
            return steps
        found = self._observe()
        early = self._list_early(found)
        is_new = bool(self._application.units or self._address.tables)
        if not (is_new or self._is_missed(found) or self._is_attended()):
            if unordered := self._select_unordered(early):
                names = _names(unordered)
                cli = (
                    f"{', '.join(names)} binds individual addresses, and may miss the virtual IP address "
                    "after a move. Run this command on a terminal without --yes to start the address first."
                )
                self.notes.append(Sentence(message("note-address-order", units=names), cli=cli))
            return steps
        if unordered := self._select_unordered(early):
            summary = Sentence(message("step-address-first", units=_names(unordered)))
            steps.append(Step(summary, partial(self._order, unordered), mark="~"))
        is_confirmed = self._is_attended() or (not self._cluster.options.yes and self._is_missed(found))
        if found.is_served_otherwise and not (is_new or unordered):
            is_confirmed = False  # A unit behind a forwarded port would be restarted by every repetition.
        if unbound := self._select_restarts(found, is_confirmed=is_confirmed):
            self.may_restart = True
            summary = Sentence(message("step-address-restart", units=_names(unbound)))
            downtime = Sentence(message("step-address-downtime", units=_names(unbound)), "downtime")
            steps.append(Step(summary, partial(self._restart, _names(unbound)), mark="~", detail=downtime))
        observed = {unit.unit for unit in found.units if unit.listeners and not unit.is_starting}
        unobserved = set(self._application.unit_names) - observed - set(_names(early))
        if unobserved and not steps[-1].done:
            steps[-1] = replace(steps[-1], apply=partial(self._apply_and_observe, steps[-1], unobserved))
        return steps

    def find_problems(self, owner: str) -> tuple[list[str], list[str]]:
        """Return the faults and the notes about the addresses that the units miss on `owner`."""
        check = coverage.AddressCheck(self._cluster, self._name)
        misses = check.find_misses(owner)
        if misses and self._address.tables and not self._restarted:
            # The address is new, and a running unit may be about to bind it.
            coverage.await_coverage(
                self._cluster, self._inspect, lambda seen: seen.is_covered, BINDING_TIMEOUT_S
            )
            misses = check.find_misses(owner)
        problems = list[str]()
        for found in misses:
            unit = found.find_miss()
            assert unit is not None
            why = unit.describe_miss(found.address, owner)
            problems.append(
                Sentence(message("address-missed-result", why=why, remedy=self._advise(found, unit)))
            )
        return (problems, []) if coverage.expects_clients(self._cluster, self._name) else ([], problems)

    def _advise(self, found: Coverage, unit: UnitSockets) -> Sentence:
        if unit.unit in self._restarted or unit not in self._list_restartable(found):
            return Sentence(message("hint-listen-everywhere", unit=unit.unit))
        if self._select_unordered([unit]):
            command = f"sudo kage protect {shell_word(unit.unit)}"
        else:
            command = f"kage restart {self._tags[unit.unit]}"
        return Sentence(message("hint-bind-again", command=command))

    def _is_attended(self) -> bool:
        """Return whether a person confirms the plan, on a terminal or in the console."""
        return PLAN_VARIABLE in os.environ or (not self._cluster.options.yes and sys.stdin.isatty())

    def _is_missed(self, found: Coverage) -> bool:
        """Return whether clients are expected at the address, and nothing serves them there."""
        cluster = self._cluster
        if coverage.has_other_server(cluster, self._name):
            return False
        return coverage.expects_clients(cluster, self._name) and found.find_miss() is not None

    def _inspect(self) -> Coverage:
        node = self._active or self._cluster.me
        address = str(self._address.ip)
        return coverage.inspect(self._cluster, self._name, node, units=list(self._tags), address=address)

    def _observe(self) -> Coverage:
        """Inspect the units, and give one that is still starting the time to open a wildcard socket."""

        def is_final(found: Coverage) -> bool:
            return not (found.find_miss() and found.is_starting)

        return coverage.await_coverage(self._cluster, self._inspect, is_final, STARTUP_S)

    def _list_early(self, found: Coverage) -> list[UnitSockets]:
        """Return the units that need the address at their start."""
        return [
            unit
            for unit in found.units
            if unit.binds_individually(found.address)
            and (
                unit.unit not in self._databases
                or any(item.address == found.address for item in unit.listeners)
            )
        ]

    def _list_restartable(self, found: Coverage) -> list[UnitSockets]:
        """Return the units that do not listen at the address, but may do so after a restart."""
        early = self._list_early(found)
        return [unit for unit in early if not (unit.covers(found.address) or unit.is_activated)]

    def _select_restarts(self, found: Coverage, *, is_confirmed: bool) -> list[UnitSockets]:
        """Return the units that this run may restart."""
        units = self._list_restartable(found)
        if is_confirmed:
            return units
        return [unit for unit in units if unit.unit in self._started and self._is_missed(found)]

    def _find_address_tag(self) -> str | None:
        resources = self._cluster.resources("ip", of=self._name)
        wanted = self._address.ip
        tags = (
            tag
            for _, tag, table in resources
            if "address" in table and ip_interface(table["address"]).ip == wanted
        )
        return next(tags, None)

    def _select_unordered(self, units: Sequence[UnitSockets]) -> list[UnitSockets]:
        resources = coverage.list_resources(self._cluster, self._name)
        needs = {tag: table.get("depends_on", []) for tag, table in resources.items()}
        address = self._find_address_tag()
        followers = _find_dependents(needs, [address]) if address else set()
        return [unit for unit in units if self._tags[unit.unit] not in followers]

    def _order(self, units: Sequence[UnitSockets]) -> None:
        address = self._find_address_tag()
        assert address is not None
        early = [self._tags[unit.unit] for unit in units]
        self._cluster.change(partial(with_address_first, name=self._name, address=address, early=early))

    def _restart(self, names: Collection[str]) -> None:
        """Restart those of the units that do not bind the address by themselves."""
        cluster = self._cluster

        def list_unbound(found: Coverage) -> list[str]:
            return [unit.unit for unit in self._list_restartable(found) if unit.unit in names]

        found = coverage.await_coverage(
            cluster, self._inspect, lambda seen: not list_unbound(seen), BINDING_TIMEOUT_S
        )
        resources = coverage.list_resources(cluster, self._name)
        needs = {tag: table.get("depends_on", []) for tag, table in resources.items()}
        tags = [self._tags[unit] for unit in list_unbound(found)]
        # A restart includes the resources that depend on the restarted one.
        for tag in (tag for tag in tags if set(tags).isdisjoint(_find_dependencies(needs, [tag]))):
            if (view := cluster.view(self._name)) is None:
                raise StepError(f"{self._name} no longer exists", "`kage events` shows what happened")
            goal = restart_goal(view, tag)
            response = cluster.client.restart(self._name, tag)
            if not response.accepted:
                raise StepError(f"cannot restart {tag}: {response.text}")
            cluster.await_goal(self._name, goal)
        self._restarted.update(list_unbound(found))

    def _apply_and_observe(self, step: Step, names: Collection[str]) -> None:
        """Apply a step, and then handle the units that did not listen yet when the plan was made."""
        step.apply()
        found = self._observe()
        if unordered := self._select_unordered(
            [unit for unit in self._list_early(found) if unit.unit in names]
        ):
            self._order(unordered)
        if unbound := [
            unit for unit in _names(self._select_restarts(found, is_confirmed=False)) if unit in names
        ]:
            self._restart(unbound)


def _names(units: Sequence[UnitSockets]) -> list[str]:
    return [unit.unit for unit in units]
