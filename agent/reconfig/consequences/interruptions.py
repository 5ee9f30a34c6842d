"""Judges a configuration change from the side of the clients, for dry runs, `kage plan` and the console.

Invariants:
- Only a resource that is in service has clients, so a new or stopped hierarchy is never interrupted.
- An entry point that disappears counts, even if every remaining resource keeps running.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

from agent.config.diff import plan
from agent.config.model import Config, ResourceSetup
from agent.config.redaction import redact
from agent.core.enums import Switchback
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.locations import InService
from agent.core.text.phrases import Phrase, message
from agent.plan.outcome import HierarchyOutcome
from agent.reconfig.consequences.entry_points import EntryPoint, find_entry_points
from recovery_kits.linux.marker_kit import MarkerKit
from recovery_kits.registry import kits


class Interruption(NamedTuple):
    """One way in which a change affects the clients of a hierarchy or of a managed pool."""

    name: str
    # "lost" does not end, "outage" ends by itself, and "reset" breaks only the open connections.
    kind: Literal["lost", "outage", "reset"]
    phrase: Phrase


class ClientImpact:
    """The effect on clients of replacing the configuration `before` with `after`, which the nodes accept."""

    def __init__(self, before: Config, after: Config, running: Mapping[HierarchyId, InService]) -> None:
        self._before = before
        self._after = after
        self._replaced = plan(before, after, running).replaced
        self._specs = {spec.name: spec for spec in after.cluster.hierarchies}
        self.running = running

    @property
    def needs_simulation(self) -> bool:
        """Return whether the change may restart or move something, so that a simulation adds information."""
        return bool(self._replaced) or any(
            new.switchback is Switchback.AUTOMATIC
            and (old.nodes, old.switchback, old.avoid) != (new.nodes, new.switchback, new.avoid)
            for old in self._before.cluster.hierarchies
            if old.name in self.running and (new := self._specs.get(old.name)) is not None
        )

    def find_interruptions(self, outcomes: Sequence[HierarchyOutcome] = ()) -> list[Interruption]:
        """Return the interruptions. The `outcomes` of a simulation add the moves and the durations."""
        simulated = {outcome.hierarchy.name: outcome for outcome in outcomes}
        found = list[Interruption]()
        for name, service in self.running.items():
            losses = dict(self._find_losses(name, service))
            restarted = [tag for tag in self._replaced if tag in service.tags and tag not in losses]
            found += [Interruption(name, "lost", phrase) for phrase in losses.values()]
            found += _find_outage(name, restarted, simulated.get(name), is_explained=bool(losses))
            found += [
                Interruption(name, "reset", message("clients-reset", tag=tag, hierarchy=name))
                for tag in service.tags
                if tag not in losses and self._changes_mode(tag, service.node)
            ]
        remaining = {pool.name for pool in self._after.pools}
        return found + [
            Interruption(pool.name, "lost", message("clients-lose-pool", pool=pool.name))
            for pool in self._before.pools
            if pool.name not in remaining
        ]

    def _find_losses(self, name: HierarchyId, service: InService) -> Iterator[tuple[Tag, Phrase]]:
        """Yield each resource in service whose clients lose it for good, with the explanation."""
        remaining = self._entry_points_after(name, service.node)
        for tag in service.tags:
            old = self._before.resources.get(tag)
            if old is None or service.node not in old.parameters or issubclass(kits()[old.kit], MarkerKit):
                continue
            new = self._after.resources.get(tag)
            entry_points = find_entry_points(old, service.node)
            if new is not None and _leaves_port_to_server(new, service.node):
                continue
            if lost := [point for point in entry_points if not point.is_covered_by(remaining)]:
                names = [redact(str(point), self._before.secrets) for point in lost]
                if kits()[old.kit].aws_services:  # Such a kit leaves AWS pointing at the present owner.
                    yield tag, message("clients-lose-later", tag=tag, hierarchy=name, entries=names)
                else:
                    yield tag, message("clients-lose-entry", tag=tag, hierarchy=name, entries=names)
            elif new is None:
                yield tag, message("clients-lose-resource", tag=tag, hierarchy=name)
            elif rules := sorted(_closing_rules(new, service.node) - _closing_rules(old, service.node)):
                yield tag, message("clients-refused", tag=tag, hierarchy=name, rules=rules)

    def _entry_points_after(self, name: HierarchyId, node: NodeId) -> list[EntryPoint]:
        resources = self._specs[name].resources if name in self._specs else ()
        setups = [self._after.resources[resource.tag] for resource in resources]
        return [
            point for setup in setups if node in setup.parameters for point in find_entry_points(setup, node)
        ]

    def _changes_mode(self, tag: Tag, node: NodeId) -> bool:
        """Return whether a load balancer changes the way in which it carries connections."""
        modes = {
            (parameters.pool.settings.forward, parameters.self_balancing)
            for config in (self._before, self._after)
            if (setup := config.resources.get(tag)) is not None and setup.kit == "haproxy"
            if (parameters := setup.parameters.get(node)) is not None
        }
        return len(modes) > 1


def _closing_rules(setup: ResourceSetup, node: NodeId) -> set[str]:
    """Return the enabled rules with which a load balancer rejects every request."""
    if setup.kit != "haproxy" or node not in setup.parameters:
        return set()
    rules = setup.parameters[node].pool.rules
    return {rule.name for rule in rules if rule.settings.on and rule.settings.rejects_everything}


def _leaves_port_to_server(setup: ResourceSetup, node: NodeId) -> bool:
    """Return whether a database has no `port`, so that it may still listen where it did."""
    is_database = setup.kit in {"mariadb", "mysql", "postgresql"}
    return is_database and node in setup.parameters and not setup.parameters[node].port


def _find_outage(
    name: HierarchyId, restarted: Collection[Tag], outcome: HierarchyOutcome | None, *, is_explained: bool
) -> Iterator[Interruption]:
    """Yield the restart or move of a hierarchy. `is_explained` means that a loss is already reported."""
    if outcome is None or outcome.before is None:
        if restarted:
            yield Interruption(name, "outage", message("clients-restart", hierarchy=name, tags=[*restarted]))
        return
    seconds = f"{max(outcome.downtime_ms / 1_000, 0.1):.1f}"
    if outcome.after is None:
        yield Interruption(
            name, "lost", message("clients-nowhere", hierarchy=name, why=outcome.outage_reason)
        )
    elif outcome.after != outcome.before:
        phrase = message("clients-move", hierarchy=name, node=outcome.after, seconds=seconds)
        yield Interruption(name, "outage", phrase)
    elif restarted or (outcome.downtime_ms and not is_explained):
        yield Interruption(name, "outage", message("clients-outage", hierarchy=name, seconds=seconds))
