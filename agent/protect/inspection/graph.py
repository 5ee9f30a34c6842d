"""Reads from systemd which units belong together, and in which order they start."""

from collections.abc import Collection, Mapping, Sequence
from graphlib import TopologicalSorter

from agent.core.text.phrases import message
from agent.guided import host
from agent.guided.steps import StepError
from agent.protect.inspection.engines import find_engine
from agent.system.systemd.unit_properties import parse_unit, show_arguments, split_list
from agent.terminal.sentences import Sentence
from recovery_kits.systemd.guard import is_system_unit

_UNIT_TYPES = ("service", "socket", "target", "timer", "mount", "path")
_REQUIREMENTS = ("Requires", "Requisite", "BindsTo")
_DEPENDENTS = ("RequiredBy", "RequisiteOf", "BoundBy", "ConsistsOf", "PropagatesStopTo")
_PROPERTIES = (
    *("Id", "LoadState", "ActiveState", "Type", "RemainAfterExit", "Restart", "StateDirectory", "Transient"),
    *("After", "Wants", "PartOf", "Triggers", "TriggeredBy", *_REQUIREMENTS, *_DEPENDENTS),
)


class UnitGraph:
    """A snapshot of this host's units, each of which is queried once."""

    def __init__(self) -> None:
        self._units = dict[str, dict[str, str]]()

    def values(self, unit: str, *properties: str) -> list[str]:
        """Return the words of some of a unit's properties."""
        if unit not in self._units:
            self._units[unit] = parse_unit(host.systemctl(*show_arguments(_PROPERTIES, unit)))
        return [word for name in properties for word in split_list(self._units[unit].get(name, ""))]

    def resolve(self, given: str, node: str) -> str:
        """Return the canonical name of a unit that the operator has named."""
        unit = given if given.rpartition(".")[2] in _UNIT_TYPES else f"{given}.service"
        if self.values(unit, "LoadState") in ([], ["not-found"]):
            raise StepError(
                Sentence(message("mistake-no-unit", name=unit, node=node)),
                Sentence(message("hint-install")),
                field="units",
            )
        return self.values(unit, "Id")[0]

    def is_running(self, unit: str) -> bool:
        """Return whether a unit is active, or is starting or stopping."""
        return self.values(unit, "ActiveState") not in (["inactive"], ["failed"])

    def requirements(self, unit: str) -> list[str]:
        """Return the units without which a unit, or the job that it triggers, cannot start."""
        return [name for part in self._with_jobs(unit) for name in self.values(part, *_REQUIREMENTS)]

    def with_wrapper(self, unit: str) -> list[str]:
        """Return a unit, and Debian's postgresql.service if that stands for this unit alone."""
        return [unit] + [
            wrapper
            for wrapper in self.values(unit, "PartOf")
            if find_engine(unit) and find_engine(wrapper)
            if not any(
                part != unit and find_engine(part) and self.is_running(part)
                for part in self.values(wrapper, "ConsistsOf")
            )
        ]

    def expand(self, named: Sequence[str], managed: Collection[str]) -> dict[str, str]:
        """Add the running units that start the named ones or stop with them, except the `managed` ones.

        Return the reason for each unit, which is "" for a named one. A job is represented by its triggers.
        """
        found, pending = dict.fromkeys(named, ""), list(named)
        while pending:
            unit = pending.pop(0)
            related = dict.fromkeys(
                self.values(unit, "TriggeredBy"), Sentence(message("note-because-starts", name=unit))
            )
            for name in self.with_wrapper(unit):
                related = (
                    dict.fromkeys(
                        self.values(name, *_DEPENDENTS), Sentence(message("note-because-stops", name=unit))
                    )
                    | related
                )
            for other, reason in sorted(related.items()):
                is_foreign = other in managed or other.endswith(".target") or is_system_unit(other)
                if other not in found and not is_foreign and not self._is_covered(other, unit):
                    found[other] = reason
                    pending.append(other)
        for unit in filter(self.is_job, named):
            if not any(name in named or self.is_running(name) for name in self.values(unit, "TriggeredBy")):
                raise StepError(
                    Sentence(message("mistake-job", name=unit)),
                    Sentence(message("hint-timer")),
                    field="units",
                )
        return {
            unit: reason
            for unit, reason in found.items()
            if not self.is_job(unit) and (not reason or self.is_running(unit))
        }

    def order(self, units: Sequence[str]) -> dict[str, list[str]]:
        """Return the units in start order, each with those that start before it.

        Where systemd defines no order, databases start first, and timers and path units last.
        """
        before = {unit: list[str]() for unit in units}
        pairs = [(unit, other) for unit in units for other in units if unit != other]
        edges = [
            (unit, other)
            for properties in (("After",), _REQUIREMENTS)
            for unit, other in pairs
            for part in self._with_jobs(unit)
            if set(self.with_wrapper(other)) & set(self.values(part, *properties))
        ]
        for unit, other in (*edges, *(pair for pair in pairs if _rank(pair[0]) > _rank(pair[1]))):
            if other not in _predecessors(before, unit) and unit not in _predecessors(before, other):
                before[unit].append(other)
        return {unit: before[unit] for unit in TopologicalSorter(before).static_order()}

    def _with_jobs(self, unit: str) -> list[str]:
        return [unit, *filter(self.is_job, self.values(unit, "Triggers"))]

    def is_job(self, unit: str) -> bool:
        """Return whether a unit is expected to exit by itself."""
        if self.values(unit, "Type") == ["oneshot"]:
            return self.values(unit, "RemainAfterExit") != ["yes"]
        triggers = {name.rpartition(".")[2] for name in self.values(unit, "TriggeredBy")}
        is_daemon = self.values(unit, "Restart") == ["always"] or "socket" in triggers
        return not is_daemon and not triggers.isdisjoint({"timer", "path"})

    def _is_covered(self, unit: str, by: str) -> bool:
        """Return whether the resource of the unit `by` also starts and stops `unit`."""
        is_member = by in self.values(unit, "PartOf") and unit in self.values(by, "Wants", "Requires")
        is_wrapper = by.endswith(".target") or self.values(by, "Type") == ["oneshot"]
        is_connection = "@" in unit and any(
            name.endswith(".socket") for name in self.values(unit, "TriggeredBy")
        )
        return (is_member and is_wrapper) or is_connection or unit in self.values(by, "Triggers")


def _rank(unit: str) -> int:
    return 0 if find_engine(unit) else 2 if unit.endswith((".timer", ".path")) else 1


def _predecessors(before: Mapping[str, Sequence[str]], unit: str) -> set[str]:
    found, pending = set[str](), [unit]
    while pending:
        new = set(before[pending.pop()]) - found
        found |= new
        pending += new
    return found
