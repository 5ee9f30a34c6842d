"""Describes all that a standby needs for a hierarchy, for `kage ready --list`."""

from collections.abc import Iterator
from pathlib import Path

from agent.api.requests.files import Requirement
from agent.readiness.comparison.compared_list import Origin, Treatment
from agent.readiness.comparison.file_rules import ABSENT
from agent.readiness.comparison.needs import COMPARE, OwnerNeeds
from agent.readiness.comparison.scope import TREE
from agent.readiness.essentials.need_list import Rule, Source, Subject, list_needs
from agent.readiness.essentials.owner import Essentials

_RULES_BY_KIND = {
    "file": Rule.SAME.value,
    "program": "has the owner's version, or a newer one",
    "user": "has the owner's ID",
    "group": "has the owner's ID",
    "link": "has the owner's target",
    "listing": "matches the same files",
    "locale": "is installed",
}
# The thousands of entries from these sources are shown as their package or directory.
_SUMMARIZED = {Source.PACKAGE, Source.CODE, Source.COMPARED}


def describe_needs(subject: Subject, needs: OwnerNeeds, essentials: Essentials) -> list[Requirement]:
    """Return each item once for each of its rules, except for accepted and moving paths. This blocks."""
    found = dict[tuple[str, str], Requirement]()
    for entry in (*_list_compared(subject, needs), *_list_others(subject, essentials)):
        is_path = entry.item.startswith("/")
        if not (is_path and (subject.scope.accepts(entry.item) or subject.scope.moves(Path(entry.item)))):
            found.setdefault((entry.item, entry.rule), entry)
    return list(found.values())


def _list_compared(subject: Subject, needs: OwnerNeeds) -> Iterator[Requirement]:
    def explain(path: str) -> str:
        return (subject.listed.find_origin(path) or Origin.COMPARE).value

    for fact in needs.fingerprints:
        is_account = fact.kind in {"user", "group"}
        if fact.kind in _RULES_BY_KIND and not (is_account and fact.value == ABSENT):
            item = f"{fact.kind} {fact.name}" if is_account or fact.kind == "locale" else fact.name
            reason = explain(fact.name) if fact.about == COMPARE else f"{fact.about} relies on it"
            yield Requirement(item, _RULES_BY_KIND[fact.kind], reason)
    for entry in subject.listed.paths(Treatment.LISTED):
        yield Requirement(str(entry), Rule.SAME.value, explain(str(entry)))
    for link in needs.links:
        yield Requirement(link.path, _RULES_BY_KIND["link"], "a unit or setting names a path through it")
    for tag, expected in needs.expectations.items():
        reason = f"{tag} relies on it"
        for file in expected.files:
            yield Requirement(file.path, "is writable" if file.writable else Rule.READABLE.value, reason)
        for directory in expected.directories:
            yield Requirement(directory.path, Rule.DIRECTORY.value, reason)
        for _, port in expected.listeners:
            yield Requirement(f"port {port}", "is free", reason)


def _list_others(subject: Subject, essentials: Essentials) -> Iterator[Requirement]:
    for tree in subject.code:
        yield Requirement(f"{tree.root}/{TREE}", "has the owner's code", Source.CODE.reason)
    for name in essentials.accounts:
        yield Requirement(f"user {name}", "can log in as on the owner", "it owns data, or has its home there")
    for unit in subject.units:
        for package in subject.packages.get(unit.unit, ()):
            yield Requirement(f"package {package}", "has all its code", "the unit belongs to it")
        for listener in unit.listeners:
            yield Requirement(f"port {listener.port}", "is free", "the unit listens on it")
        for image in unit.images:
            yield Requirement(f"image {image}", Rule.EXISTS.value, "the unit runs it")
    for need in list_needs(subject):
        if need.source not in _SUMMARIZED and need.source is not Source.WRITTEN:
            yield Requirement(need.path, need.rule.value, need.source.reason)
