"""Reader that converts TOML tables to frozen, keyword-only dataclasses and collects all validation errors.

Recovery kits declare their parameters as follows, and the agent declares its own tables (tables.py) likewise:

    @dataclass(frozen=True, kw_only=True)
    class IpParameters:
        address: Annotated[IPv4Interface | IPv6Interface, Meta(description="The virtual address.")]
        device: Annotated[str, Meta(description="The network device.", min_length=1, examples=["eth0"])]
        announce_ms: Annotated[int, Meta(description="How long to announce it.", ge=100)] = 2_000
        label: Annotated[str | None, Meta(description="A label for `ip address`.")] = None

- The TOML key is the name of the field. The exception is a field with the suffix `_ms`: `announce_ms: int` is
  the key `announce`, which is a duration string ("2s") in the file and an integer number of milliseconds in
  Python. Its `ge` and `le` bounds are also in milliseconds.
- A field without a default is required. An optional field is declared as `X | None = None`.
- values.py lists the supported types. `Meta` provides the constraints (ge, le, gt, lt, pattern, min_length,
  max_length), the description for the TOML reference, and examples for error messages. Give an example with
  every pattern, because error messages do not show the regular expression.
- `Meta(extra={...})` declares the other properties of a key: `safe`, `alias`, `since`, `values_since`,
  `same_on_all_nodes`, `suggest` and `rule`. `Parameter` describes them.
- Constraints that involve several fields are checked in `__post_init__`, which raises
  `agent.config.errors.BadParameter("device", "what is wrong, and how to fix it")`.
- A kit parameter cannot have the name of a key that is common to all resources (`tables.ResourceTable`).
"""

import dataclasses
import functools
from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, dataclass
from types import MappingProxyType
from typing import Any, get_type_hints

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.tables import Name
from agent.config.toml.durations import format_duration
from agent.config.toml.positions import KeyPath, show_key
from agent.config.toml.spelling import TextRule
from agent.config.toml.typed import DEVICE
from agent.config.toml.values import (
    Duration,
    Problems,
    annotated,
    convert,
    did_you_mean,
    expected,
    show,
    unwrap,
)

Table = Mapping[str, Any]


@dataclass(frozen=True)
class Parameter:
    """The TOML key, type and default that correspond to one dataclass field."""

    name: str  # Name of the field, such as announce_ms.
    key: str  # Key in the file, such as announce.
    hint: Any
    required: bool
    default: Any  # None if the parameter is required.
    description: str
    safe: bool = False  # The value cannot hold a secret, so it is not masked.
    alias: str = ""  # The preferred spelling, if it differs from `key`. Digests use `key`.
    since: int = 0  # The protocol version that introduced the key, or 0 if every supported agent reads it.
    values_since: tuple[tuple[str, int], ...] = ()  # Later values and their versions, declared as a dict.
    same_on_all_nodes: bool = False  # A kit cannot work if `node.NODE` gives the nodes different values.
    suggest: str = ""  # The console's form suggests each node's objects: "unit", "device" or "disk".
    rule: TextRule | None = None  # Normalizes typed text, and recognizes a value that cannot work.


def parameters_of(cls: type[Any]) -> Mapping[str, Parameter]:
    """Return a `Parameter` for each field of the dataclass `cls`, indexed by TOML key."""
    key: Any = cls
    return _parameters_of(key)


@functools.cache  # Each class is inspected many times per file. The number of classes is bounded.
def _parameters_of(cls: Any) -> Mapping[str, Parameter]:
    hints = get_type_hints(cls, include_extras=True)
    parameters = {}
    for field in dataclasses.fields(cls):
        key, hint = toml_key(field.name), hints[field.name]
        metas = unwrap(hint)[1]
        default = field.default if field.default_factory is MISSING else field.default_factory()
        if key != field.name:
            hint = annotated(Duration, (*metas, *_default_as_example(default)))
        extra = {name: value for meta in metas for name, value in (meta.extra or {}).items()}
        parameters[key] = Parameter(
            name=field.name,
            key=key,
            hint=hint,
            required=default is MISSING,
            default=None if default is MISSING else default,
            description=next((meta.description for meta in metas if meta.description), ""),
            safe=extra.get("safe") is True,
            # A third-party kit may use these names in `extra` for data of its own.
            alias=alias if isinstance(alias := extra.get("alias"), str) else "",
            since=since if isinstance(since := extra.get("since"), int) else 0,
            values_since=tuple(extra.get("values_since", {}).items()),
            same_on_all_nodes=extra.get("same_on_all_nodes") is True,
            suggest=suggest if isinstance(suggest := extra.get("suggest"), str) else "",
            rule=_find_rule(extra),
        )
    return MappingProxyType(parameters)


def _default_as_example(default: Any) -> list[Meta]:
    """Return the default of a duration as its example, because it also agrees with the other defaults."""
    return [Meta(examples=[format_duration(default)])] if isinstance(default, int) and default > 0 else []


def _find_rule(extra: Mapping[str, Any]) -> TextRule | None:
    if isinstance(rule := extra.get("rule"), TextRule):
        return rule
    return DEVICE if extra.get("suggest") == "device" else None


def toml_key(name: str) -> str:
    """Return the TOML key of a field: its name without `_ms`, because a duration string includes its unit."""
    return name.removesuffix("_ms")


def read[T](cls: type[T], table: Table, where: KeyPath, problems: Problems) -> T | None:
    """Convert a TOML table to an instance of `cls`, and report keys that `cls` does not declare.

    Errors are added to `problems`. Return None if a declared key is invalid, or is required and missing.
    """
    parameters = parameters_of(cls)
    reject_unknown(table, parameters, where, problems)
    return read_known(cls, table, lambda key: (*where, key), problems)


def read_known[T](
    cls: type[T], table: Table, locate: Callable[[str], KeyPath], problems: Problems
) -> T | None:
    """Convert the keys of a TOML table that `cls` declares to an instance of `cls`, ignoring other keys.

    `locate` maps a key to its key path in the file. Errors are added to `problems`. Return None if a key is
    invalid, or is required and missing.
    """
    values: dict[str, Any] = {}
    complete = True
    for key, parameter in parameters_of(cls).items():
        if key not in table:
            if parameter.required:
                problems.add(locate(key), f"required key is missing; expected {expected(parameter.hint)}")
            complete = complete and not parameter.required
            continue
        value = _read_value(parameter.hint, table[key], locate(key), problems)
        complete = complete and value is not None
        values[parameter.name] = value
    if not complete:
        return None
    try:
        return cls(**values)
    except BadParameter as error:
        item = () if error.index is None else (error.index,)
        problems.add((*locate(toml_key(error.key)), *item), error.message)
        return None


def reject_unknown(keys: Iterable[str], known: Iterable[str], where: KeyPath, problems: Problems) -> None:
    """Report each of `keys` that is not in `known`, with a suggested spelling or the list of valid keys."""
    known = list(known)
    for key in keys:
        if key in known:
            continue
        valid = [problems.spellings.get((*where, name), name) for name in known]
        spellings = {*valid, *known}  # The key may be a misspelling of either spelling.
        hint = did_you_mean(key, spellings) or f"; valid keys: {', '.join(sorted(valid))}"
        problems.add((*where, key), f"unknown key{hint}")


def read_key(cls: type[Any], key: str, table: Table, *, where: KeyPath, problems: Problems) -> Any:
    """Convert a single key of a TOML table. Return None if the key is missing or invalid.

    This lets checks across tables use the key even if other keys of its table are invalid.
    """
    return (
        convert(parameters_of(cls)[key].hint, table[key], (*where, key), problems) if key in table else None
    )


def subtable(table: Table, key: str, where: KeyPath, *, problems: Problems, below: str = "") -> Table | None:
    """Return the nested table at `key`, or an empty table if the key is missing.

    If the value is not a table, report an error and return None. `below` is appended to the table header that
    the error message suggests.
    """
    value = table.get(key, {})
    if isinstance(value, dict):
        return value
    problems.add(
        (*where, key),
        f"expected a table with the header [{show_key((*where, key))}{below}], but got {show(value)}",
    )
    return None


def subtables(
    table: Table, key: str, placeholder: str, *, where: KeyPath, problems: Problems
) -> dict[str, Table]:
    """Return the named tables under `key`, such as every [comm_path.NAME], indexed by name.

    Values that are not tables are reported and skipped. `placeholder` stands for the name in error messages.
    """
    named = subtable(table, key, where, problems=problems, below=f".{placeholder}") or {}
    tables = {name: subtable(named, name, (*where, key), problems=problems) for name in named}
    return {name: child for name, child in tables.items() if child is not None}


def read_named[T](cls: type[T], document: Table, key: str, problems: Problems) -> dict[str, T | None]:
    """Convert every top-level [KEY.NAME] table to `cls`, in file order. An invalid table maps to None."""
    tables = subtables(document, key, "NAME", where=(), problems=problems)
    for name in tables:
        convert(Name, name, (key, name), problems)
    return {name: read(cls, table, (key, name), problems) for name, table in tables.items()}


def inner_table(hint: Any) -> type[Any] | None:
    """Return the dataclass that a type hint refers to if it declares a nested table, otherwise None."""
    inner = unwrap(hint)[0][0]
    return inner if isinstance(inner, type) and dataclasses.is_dataclass(inner) else None


def _read_value(hint: Any, value: Any, where: KeyPath, problems: Problems) -> Any:
    if (inner := inner_table(hint)) is not None:
        # A reference to a pool by name has already been resolved (resolve/pool_references.py).
        if value is None or isinstance(value, inner):
            return value
        if not isinstance(value, dict):
            problems.add(where, f"expected a table of the form {{ key = value, … }}, but got {show(value)}")
            return None
        return read(inner, value, where, problems)
    return convert(hint, value, where, problems)
