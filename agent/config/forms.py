"""Describes the keys of a comm path, a hierarchy or a resource as a form, and writes a form to the text.

The text is a draft, which may be invalid as a whole. Only the validation of the edited text judges a value.

Invariants:
- A value is written as a TOML value of its field's type, or else as a string. It is never parsed as TOML.
- A key whose field is unchanged is not written, and a masked value is never written.
"""

import itertools
import tomllib
from collections import Counter
from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_interface
from pathlib import Path
from typing import Any, NamedTuple, get_origin

import msgspec
from msgspec.structs import replace

from agent.config.aliases import aliases_of
from agent.config.deletion import delete_hierarchy, without_comments
from agent.config.edit import with_nodes
from agent.config.errors import ConfigError, Problem
from agent.config.form_values import Entry, choices_of, from_entry, to_entry, to_text
from agent.config.joining import JoinError, join_dependencies, with_wait_instead
from agent.config.layout import find_tables
from agent.config.load import parse
from agent.config.model import Address, Config
from agent.config.redaction import HIDDEN, redact, redact_toml
from agent.config.reference import describe_parameter, describe_type, format_default
from agent.config.resolve.resources import Kits
from agent.config.schema import health_check
from agent.config.schema.balancer_pools import Pool
from agent.config.tables import HierarchyTable, Name, PathTable, ResourceTable
from agent.config.toml.editor import ConfigEditError, TomlEditor
from agent.config.toml.host_port import HostPort
from agent.config.toml.lines import diff_lines
from agent.config.toml.positions import KeyPath, show_key
from agent.config.toml.reader import Parameter, inner_table, parameters_of
from agent.config.toml.spelling import fold
from agent.config.toml.values import Problems, convert, show, unwrap
from agent.config.unusable import find_unusable
from agent.core.text.phrases import Phrase
from agent.decoding import convert as convert_document
from agent.i18n import in_english
from agent.i18n.field_help import translate_help

NEW = "*"  # Stands for the name of a table that is being added, and is the key of the field for that name.
# The optional keys that a kit's form shows at once, because a resource rarely works well without them.
_MAIN_KEYS = {
    "elastic-ip": ("allocation_id", "public_ip"),
    "generic": ("quick_check",),
    "route": ("route_tables",),
    "target-group": ("instances",),
}
_PROBE_LISTS = ("probe_exclude", "probe_include")  # The keys of a hierarchy that list its resources.
_MAX_STEM_LENGTH = 58  # This leaves room for a number in a proposed name.


class FormRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to describe or submit the form of one table of a draft."""

    text: str
    table: list[str] = []  # Such as ["hierarchy", "app", "resource", "*"]. If empty, nothing is edited.
    values: dict[str, Entry] = {}  # By the key of the field. Other keys of the table stay as they are.
    extend_to: str = ""  # Selects the form that extends a hierarchy to this node.
    delete: bool = False
    wait_for: list[str] = []  # The hierarchies on which a dependency is written as `waits_for` instead.


class FormField(msgspec.Struct, frozen=True, kw_only=True):
    """One field of a form."""

    key: str  # The dotted key within the table.
    value: Entry  # A list for a list, and for a table of KEY=VALUE items.
    required: bool = False
    section: str = ""  # Empty for the main fields, otherwise "options", "resource", "health-check" or "node".
    node: str = ""  # The only node to which the value applies.
    help: str = ""
    translations: dict[str, str] = {}  # The help in other languages.
    expected: str = ""
    default: str = ""
    choices: list[str] | None = None
    notes: dict[str, str] = {}  # For each choice of a dependency in another hierarchy, that hierarchy.
    suggest: str = ""  # The kind of host object that the value names. See `Parameter.suggest`.
    secret: bool = False  # Reports would mask the value.


class DraftResource(msgspec.Struct):
    """The kit, the dependencies and the overrides of a resource in a draft."""

    kit: str = ""
    depends_on: list[str] = []
    node: dict[str, dict[str, Any]] = {}


class DraftHierarchy(msgspec.Struct):
    """The nodes and the resources of a hierarchy in a draft, and its references to other hierarchies."""

    nodes: list[str] = []
    after: list[str] = []
    waits_for: list[str] = []
    avoid: list[str] = []
    resource: dict[str, DraftResource] = {}


class DraftCluster(msgspec.Struct):
    """The nodes of a draft that run no hierarchies."""

    witnesses: list[str] = []
    workers: list[str] = []


class Outline(msgspec.Struct):
    """The tables of a draft that have forms, with the keys whose types an edit relies on."""

    cluster: DraftCluster = msgspec.field(default_factory=DraftCluster)
    comm_path: dict[str, dict[str, str | int]] = {}
    hierarchy: dict[str, DraftHierarchy] = {}


class Draft(msgspec.Struct, frozen=True, kw_only=True):
    """The result of submitting a form. If a field has an error, the text is the submitted one."""

    text: str
    errors: dict[str, str] = {}  # By the key of the field.
    problems: list[Problem] = []  # The other errors of the text.
    outline: Outline
    runners: list[str]  # The nodes that may run hierarchies.
    diff: list[str] = []  # The differences from the active configuration, as the lines of a unified diff.
    absorbed: list[str] = []  # The hierarchies whose resources a dependency has moved into `joined`.
    joined: str = ""
    join_refusal: dict[str, Any] | None = None  # The error of `depends_on` as a phrase, if a join is unsafe.
    wait_for: list[str] = []  # The request's `wait_for` that avoids that join.
    taken_addresses: dict[str, dict[str, Any]] = {}  # By key, the errors about addresses in use, as phrases.
    # By tag and unit, the command that removes the start guard which an active resource would leave behind.
    guards: dict[str, dict[str, str]] = {}


class _Slot(NamedTuple):
    """A field with the key path and the declaration of its value."""

    field: FormField
    path: KeyPath
    parameter: Parameter

    @property
    def is_table(self) -> bool:
        """Return whether the value is a table with arbitrary keys."""
        return get_origin(unwrap(self.parameter.hint)[0][0]) is Mapping


class Form:
    """The form that a request selects. The methods block, and raise ConfigEditError for a bad request."""

    def __init__(self, request: FormRequest, kits: Kits, active_nodes: Sequence[str] = ()) -> None:
        self._request, self._kits, self._table = request, kits, tuple(request.table)
        self._document, self._outline = _read(request.text)
        self._masked = tomllib.loads(redact_toml(request.text, kits))
        self._is_new = self._table[-1:] == (NEW,)
        fixed = parameters_of(PathTable)
        paths = self._outline.comm_path.values()
        self._nodes = [*{node: None for addresses in paths for node in addresses if node not in fixed}]
        self._nodes = self._nodes or list(active_nodes)  # Only the comm paths of a text list its nodes.
        cluster = self._outline.cluster
        self._runners = [node for node in self._nodes if node not in (*cluster.witnesses, *cluster.workers)]
        existing = self._table[:-2] if self._is_new else self._table
        if not isinstance(_lookup(self._document, existing), dict):
            raise ConfigEditError(f"the configuration has no table {show_key(existing)}")
        self._slots = [self._translate(slot) for slot in self._build_slots()]
        self._slots_by_key = {slot.field.key: slot for slot in self._slots}

    def fields(self) -> list[FormField]:
        """Return the fields, with the main ones first."""
        return sorted((slot.field for slot in self._slots), key=lambda field: bool(field.section))

    def find_entered_addresses(self) -> dict[str, str]:
        """Return each IP address that the request enters, with the key of the first field that has it."""
        keys = dict[str, str]()
        for field in self.fields():
            entry = self._request.values.get(field.key, field.value)
            if entry != field.value and isinstance(entry, str):
                with suppress(ValueError):
                    keys.setdefault(str(ip_interface(fold(entry)).ip), field.key)
        return keys

    def reject_taken(self, taken: Mapping[str, Phrase]) -> Draft:
        """Return the unchanged draft with an error for each key whose field has an address that is in use."""
        errors = {key: in_english(phrase) for key, phrase in taken.items()}
        draft = Draft(text=self._request.text, outline=self._outline, runners=self._runners)
        return replace(draft, errors=errors, taken_addresses=dict(taken))

    def submit(
        self, active: Config, running: Collection[str] | None = None, region: str | None = None
    ) -> Draft:
        """Write the request's values to its text, or delete its table, and validate the result.

        `running` contains the hierarchies that are in service, by default all those of `active`. `region` is
        the AWS region of this host.
        """
        request = self._request
        table: KeyPath = self._table
        if self._is_new:
            table = (*table[:-1], fold(str(request.values.get(NEW, self._slots_by_key[NEW].field.value))))
        draft = Draft(text=request.text, outline=self._outline, runners=self._runners)
        errors = dict(self._check_entries(table))
        if NEW in errors:  # The mistakes in the other fields are found under a provisional name.
            table = (*table[:-1], _find_unused_name(self._find_namesakes(), "new"))
        is_deletion = request.delete and table and not self._is_new
        text = written = self._delete() if is_deletion else self._write(table, skipped=errors.keys())
        unusable = list(self._find_new_unusable(text, region))
        absorbed = list[str]()
        if not is_deletion and "depends_on" in self._slots_by_key:
            if running is None:
                running = [spec.name for spec in active.cluster.hierarchies]
            try:
                name, tag = str(table[1]), str(table[3])
                text = with_wait_instead(text, name, tag, request.wait_for)
                text, name, absorbed = join_dependencies(text, name, tag, running=running, kits=self._kits)
                table = ("hierarchy", name, "resource", tag)
            except JoinError as error:
                errors["depends_on"] = in_english(error.phrase)
                draft = replace(draft, join_refusal=error.phrase, wait_for=[*request.wait_for, error.other])
        problems = _validate(text, self._kits, active)
        if not request.delete:
            found = self._find_field_errors(table, [*problems, *unusable], is_related=text != written)
            errors = dict(self._find_table_errors(table, problems, active)) | dict(found) | errors
        if errors:
            return replace(draft, errors=errors)
        diff = diff_lines(active.text, text)
        draft = replace(draft, absorbed=absorbed, joined=str(table[1]) if absorbed else "")
        return replace(draft, text=text, problems=problems, outline=_read(text)[1], diff=diff)

    def _find_field_errors(
        self, table: KeyPath, problems: Sequence[Problem], *, is_related: bool
    ) -> Iterator[tuple[str, str]]:
        """Yield the key and the error of each field whose own key has a problem.

        `is_related` means that the dependencies have changed the relations between hierarchies.
        """
        cyclic = (".depends_on", ".waits_for", ".after") if is_related else (".depends_on",)
        for slot in self._slots:
            keys = [show_key((*table, *slot.path))]
            if slot.field.node and slot.field.required and not self._request.values.get(slot.field.key):
                keys.append(show_key((*table, slot.path[-1])))  # It is reported there if no node has the key.
            if slot.path == ("depends_on",):  # A cycle may be reported at any of its members.
                keys += [problem.key for problem in problems if problem.key.endswith(cyclic)]
            if found := [
                problem.message
                for problem in problems
                if problem.key in keys or (slot.is_table and problem.key.startswith(f"{keys[0]}."))
            ]:
                yield slot.field.key, "\n".join(found)

    def _find_table_errors(
        self, table: KeyPath, problems: Sequence[Problem], active: Config
    ) -> Iterator[tuple[str, str]]:
        """Yield a field and the error for each new problem of a whole resource or of a subtable.

        Two resources that manage the same object are reported at the later one, which may not be this one.
        """
        candidates = {
            show_key((*table, *slot.path[:-1])): slot.path[:-1] for slot in self._slots if slot.path[1:]
        }
        if table[2:3] == ("resource",):
            candidates[show_key(table)] = ()
            candidates |= {
                show_key(path): () for path, _ in find_tables(self._document, "hierarchy.*.resource.*")
            }
        problems = [problem for problem in problems if problem.key in candidates]
        known = {old.key for old in _validate(self._request.text, self._kits, active)} if problems else set()
        for problem in problems:
            prefix = candidates[problem.key]
            slots = [slot for slot in self._slots if slot.path[: len(prefix)] == prefix]
            if problem.key not in known:
                is_own = prefix or problem.key == show_key(table)
                text = problem.message if is_own else f"{problem.key}: {problem.message}"
                yield _find_culprit(slots, self._request.values, problem).field.key, text

    def _find_namesakes(self) -> dict[object, KeyPath]:
        """Return, by name, the tables whose names a new table must not have."""
        if self._table[2:3] == ("resource",):
            patterns = ["*.*.resource.*"]
        else:
            patterns = [f"{self._table[0]}.*"]
            patterns += ["pool.*.resource"] * (self._table[0] == "hierarchy")  # These are the managed pools.
        paths = (path for pattern in patterns for path, _ in find_tables(self._document, pattern))
        return {path[len(self._table) - 1]: path for path in paths}

    def _check_entries(self, table: KeyPath) -> Iterator[tuple[str, str]]:
        """Yield the key and the error of each field whose entry cannot be written."""
        if self._is_new:
            convert(Name, table[-1], (), problems := Problems({}))
            yield from ((NEW, problem.message) for problem in problems.sorted())
            if _lookup(self._document, table) is not None:
                yield NEW, f"{show(table[-1])} already exists. Choose another name."
            elif other := self._find_namesakes().get(table[-1]):
                yield NEW, f"{other[0]} {show(other[1])} already uses this name. Choose another name."
        slots = self._slots_by_key
        for key, entry in self._request.values.items():
            if key not in slots or type(entry) is not type(slots[key].field.value):
                raise ConfigEditError(f"the form has no field {show(key)} that takes {show(entry)}")
            if HIDDEN in str(entry) and entry != slots[key].field.value:
                yield key, f"{HIDDEN} stands for a masked value. Enter the value itself."
            elif slots[key].is_table and not all("=" in item for item in entry):
                yield key, "write each item as KEY=VALUE"

    def _find_new_unusable(self, text: str, region: str | None) -> Iterator[Problem]:
        """Yield an error for each value of `text` that cannot work, unless the submitted text has it too."""
        before = Counter(find_unusable(self._document, self._kits, region))
        for found in Counter(find_unusable(tomllib.loads(text), self._kits, region)) - before:
            yield Problem(0, show_key(found.where), found.message)

    def _write(self, table: KeyPath, *, skipped: Container[str]) -> str:
        editor = TomlEditor(self._request.text)
        values = {key: entry for key, entry in self._request.values.items() if key not in skipped}
        if self._is_new:
            editor.add_table(table)
        for field, path, parameter in self._slots:
            entry, before = values.get(field.key, field.value), _lookup(editor.values, (*table, *path))
            if field.key != NEW and entry != to_entry(before, parameter.hint):
                _update(editor, (*table, *path), from_entry(entry, parameter, before), keep=len(table))
        if len(table) == 2 and table[0] == "hierarchy" and values.get("nodes"):
            nodes = _lookup(editor.values, (*table, "nodes")) or []
            return with_nodes(editor.text(), str(table[1]), nodes)  # This deletes obsolete overrides.
        return editor.text()

    def _delete(self) -> str:
        table = self._table
        editor = TomlEditor(without_comments(self._request.text, table))
        if len(table) == 2 and table[0] == "hierarchy":
            delete_hierarchy(editor, table[1])
            return editor.text()
        _update(editor, table, None, keep=len(table) - 2)
        resources = self._outline.hierarchy[table[1]].resource if len(table) == 4 else {}
        for tag, resource in resources.items():
            if table[3] in resource.depends_on and tag != table[3]:
                # The dependent inherits the dependencies, which keeps the start order of the other resources.
                tags = dict.fromkeys([*resource.depends_on, *resources[table[3]].depends_on])
                remaining = [other for other in tags if other != table[3]]
                _update(editor, (*table[:3], tag, "depends_on"), remaining or None, keep=4)
        for key in _PROBE_LISTS if resources else ():
            listed = _lookup(editor.values, (*table[:2], key))
            if isinstance(listed, list) and table[3] in listed:
                _update(editor, (*table[:2], key), [tag for tag in listed if tag != table[3]] or None, keep=2)
        return editor.text()

    def _build_slots(self) -> Iterator[_Slot]:
        if self._is_new and self._table[2:3] != ("resource",):
            yield _name_slot("")
        match self._table:
            case ():
                return
            case ("comm_path", _):
                for node in self._nodes:
                    help_text = "The node's address on this network. The node must already have it."
                    yield self._slot(
                        (node,), _required(node, Address), node=node, suggest="address", help=help_text
                    )
                yield from self._slots_of(PathTable, ())
            case ("hierarchy", name) if self._request.extend_to and not self._is_new:
                yield from self._extension_slots(self._outline.hierarchy[name], self._request.extend_to)
            case ("hierarchy", name):
                others = [other for other in self._outline.hierarchy if other != name]
                tags = list(self._outline.hierarchy.get(name, DraftHierarchy()).resource)
                choices = {"nodes": self._runners, **dict.fromkeys(("after", "waits_for", "avoid"), others)}
                choices |= dict.fromkeys(_PROBE_LISTS, tags)
                for slot in self._slots_of(HierarchyTable, ()):
                    if slot.field.key != "defaults":  # The key has no effect, and stays as the text has it.
                        yield _change(slot, choices=choices.get(slot.field.key, slot.field.choices))
            case ("hierarchy", name, "resource", tag):
                yield from self._resource_slots(self._outline.hierarchy[name], tag)
            case _:
                raise ConfigEditError(f"the table {show_key(self._table)} has no form")

    def _resource_slots(self, hierarchy: DraftHierarchy, tag: str) -> Iterator[_Slot]:
        kind = str(self._request.values.get("kit", "")) if self._is_new else hierarchy.resource[tag].kit
        kit = self._kits.get(kind)
        kit_slot, dependencies, *common = self._slots_of(ResourceTable, (), "resource")
        if self._is_new:
            summary = kit.summary if kit else ""
            yield _change(kit_slot, section="", required=True, choices=list(self._kits), help=summary)
            stem = f"{kind}-{self._table[1]}"[:_MAX_STEM_LENGTH]
            yield _name_slot(_find_unused_name(self._find_namesakes(), stem) if kit else "")
        if kit is None:
            return
        shared, overrides = list(self._slots_of(kit.Parameters, ())), list[_Slot]()
        # No two nodes have the same disk, so the form asks for each node's.
        per_node = [slot.path for slot in shared if slot.field.suggest == "disk" and not slot.field.value]
        for node in hierarchy.nodes:
            for slot in self._overridable_slots(kit.Parameters, ("node", node), node):
                if slot.path[2:] in per_node:
                    yield _change(slot, section="", required=slot.parameter.required)
                elif slot.field.value or not (
                    slot.parameter.same_on_all_nodes or health_check.KEY in slot.path
                ):
                    overrides.append(slot)
        for slot in shared:
            # The shared value is optional if the nodes have their own.
            is_overridden = any(other.path[2:] == slot.path and other.field.value for other in overrides)
            if slot.path not in per_node:
                section = "" if slot.field.key in _MAIN_KEYS.get(kind, ()) else slot.field.section
                yield _change(slot, required=slot.field.required and not is_overridden, section=section)
        checks = list(self._slots_of(health_check.HealthCheckTable, (health_check.KEY,), health_check.KEY))
        if kind == "track" and self._is_new:  # This kit consists of its health check.
            yield _change(checks.pop(0), section="", required=True)
        foreign = {
            other: name
            for name, outline in self._outline.hierarchy.items()
            for other in outline.resource
            if outline is not hierarchy and other not in hierarchy.resource
        }
        own = [other for other in hierarchy.resource if other != tag]
        yield _change(dependencies, section="", choices=[*own, *foreign], notes=foreign)
        yield from common
        yield from checks
        yield from overrides

    def _translate(self, slot: _Slot) -> _Slot:
        """Add the translations of its help to the slot of a main field."""
        if slot.field.section or slot.field.key == NEW:
            return slot
        subject, path = self._table[0], slot.path
        if subject == "comm_path" and slot.field.node:
            path = ("address",)
        elif self._table[2:3] == ("resource",) or path[0] == "resource":
            tag = str(self._table[3] if self._table[2:] else path[1])
            resource = self._outline.hierarchy[self._table[1]].resource.get(tag)
            subject = resource.kit if resource else str(self._request.values.get("kit", ""))
            path = path[path.index("node", 0 if self._table[2:] else 2) + 2 :] if slot.field.node else path
        key = show_key(path)
        return _change(slot, translations=translate_help(subject, key) or translate_help("resource", key))

    def _extension_slots(self, hierarchy: DraftHierarchy, node: str) -> Iterator[_Slot]:
        """Yield the hierarchy's nodes with `node` added, and for `node` each key that another overrides."""
        nodes = next(self._slots_of(HierarchyTable, ()))
        yield _change(nodes, value=[*dict.fromkeys([*hierarchy.nodes, node])], choices=self._runners)
        for tag, resource in hierarchy.resource.items():
            if (kit := self._kits.get(resource.kit)) is None:
                continue
            prefixes = [
                ("resource", tag),
                *(("resource", tag, "node", name) for name in (node, *resource.node)),
            ]
            tables = (self._overridable_slots(kit.Parameters, prefix, node) for prefix in prefixes)
            for shared, slot, *others in zip(*tables, strict=True):
                if any(other.field.value for other in others):
                    yield _change(
                        slot, section="", required=slot.parameter.required and not shared.field.value
                    )

    def _overridable_slots(self, parameters: type[Any], prefix: KeyPath, node: str) -> Iterator[_Slot]:
        """Yield the slots of a kit's parameters and of the health check, which a node can override."""
        yield from self._slots_of(parameters, prefix, "node", node)
        yield from self._slots_of(health_check.HealthCheckTable, (*prefix, health_check.KEY), "node", node)

    def _slots_of(
        self, cls: type[Any], prefix: KeyPath, section: str = "", node: str = ""
    ) -> Iterator[_Slot]:
        """Yield a slot for each key of the dataclass `cls` and of its nested tables, below `prefix`."""
        aliases = aliases_of(cls)
        for key, parameter in parameters_of(cls).items():
            is_spelled = _lookup(self._document, (*self._table, *prefix, key)) is not None
            path, inner = (*prefix, key if is_spelled else aliases.get(key, key)), inner_table(parameter.hint)
            if inner is not None and inner not in (Pool, HostPort):
                yield from self._slots_of(inner, path, section or "options", node)
            else:
                required = parameter.required and not (prefix or section)
                shown_in = "" if required else section or "options"
                yield self._slot(path, parameter, required=required, section=shown_in, node=node)

    def _slot(self, path: KeyPath, parameter: Parameter, **changes: Any) -> _Slot:
        where, hint = (*self._table, *path), parameter.hint
        value = _lookup(self._document, where)
        choices = [to_text(choice) for choice in choices_of(hint)] or None
        if inner_table(hint) is Pool:
            choices = [str(pool[-1]) for pool, _ in find_tables(self._document, "pool.*")]
        field = FormField(
            key=show_key(path),
            value=to_entry(value, hint),
            required=parameter.required,
            help=describe_parameter(parameter),
            expected=describe_type(parameter),
            default=format_default(parameter),
            choices=choices,
            suggest=parameter.suggest,
            secret=_lookup(self._masked, where) != value,
        )
        return _Slot(replace(field, **changes), path, parameter)


def _required(key: str, hint: Any) -> Parameter:
    return Parameter(key, key, hint, required=True, default=None, description="")


def _name_slot(proposal: str) -> _Slot:
    return _Slot(FormField(key=NEW, value=proposal, required=True), (NEW,), _required(NEW, str))


def _find_unused_name(names: Container[object], stem: str) -> str:
    numbered = (f"{stem}-{number}" for number in itertools.count(2))
    return next(name for name in itertools.chain([stem], numbered) if name not in names)


def _find_culprit(slots: Sequence[_Slot], values: Mapping[str, Entry], problem: Problem) -> _Slot:
    """Return the field to blame for a problem of its table, preferably one whose value the error quotes."""
    words = {word.strip(".,`()") for word in problem.message.split()}

    def rank(slot: _Slot) -> tuple[bool, ...]:
        entry = values.get(slot.field.key, slot.field.value)
        items = [entry or slot.field.default] if isinstance(entry, str) else entry
        # An address is named without its prefix length.
        is_named = any(item and {item, item.rpartition("/")[0] or item} & words for item in items)
        is_parameter = slot.field.key not in {NEW, "kit", "depends_on"}
        return is_parameter, is_named, slot.field.required, bool(entry)

    return max(slots, key=rank)


def _change(slot: _Slot, **changes: Any) -> _Slot:
    return slot._replace(field=replace(slot.field, **changes))


def _read(text: str) -> tuple[dict[str, Any], Outline]:
    try:
        document = tomllib.loads(text)
        return document, convert_document(document, Outline)
    except (ValueError, RecursionError) as error:
        raise ConfigEditError(f"the text is not a configuration: {error}") from error


def _validate(text: str, kits: Kits, active: Config) -> list[Problem]:
    try:
        parse(text, Path(), kits, active.borne)
    except ConfigError as error:
        return [
            Problem(found.line, found.key, redact(found.message, error.secrets)) for found in error.problems
        ]
    return []


def _lookup(value: Any, path: KeyPath) -> Any:
    """Return the value at a key path, or None if it is not set."""
    for depth, key in enumerate(path):
        if value is not None and not isinstance(value, dict):
            raise ConfigEditError(f"{show_key(path[:depth])} is not a table")
        value = None if value is None else value.get(key)
    return value


def _update(editor: TomlEditor, path: KeyPath, value: Any, *, keep: int) -> None:
    """Set a key, or delete it for None. A deletion includes the emptied tables below the depth `keep`."""
    before = _lookup(editor.values, path)
    if isinstance(value, dict):
        for key in {**value, **(before if isinstance(before, dict) else {})}:  # The deletions come last.
            _update(editor, (*path, key), value.get(key), keep=keep)
    elif value is None:
        while len(path) > keep + 1 and len(_lookup(editor.values, path[:-1])) == 1:
            path = path[:-1]
        editor.delete(path)
    elif isinstance(value, list) and isinstance(before, list):
        editor.set_list(path, value)
    elif value != before or type(value) is not type(before):
        editor.set(path, value)
