"""Separates the values of a configuration that are safe to show from those that may contain a secret.

A value is safe only if its key is declared safe: by a type that cannot hold free-form text, or by
`Meta(extra={"safe": True})` on its field. Every other value is masked, including the values of unknown keys.

Invariants:
- Neither the name of a key nor the look of a value makes that value safe.
- `redact_toml` preserves line numbers, and its result is valid TOML.
"""

import functools
import json
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum, EnumMeta
from pathlib import Path
from typing import Any, Literal, get_args, get_origin
from urllib.parse import quote

from agent.config.aliases import aliases_of
from agent.config.layout import Classes, walk_tables
from agent.config.model import ResourceSetup
from agent.config.resolve.resources import Kits
from agent.config.schema import health_check
from agent.config.schema.balancer_pools import Pool
from agent.config.toml.durations import format_duration
from agent.config.toml.host_port import HostPort
from agent.config.toml.positions import KeyPath, find_spans, quoted, show_key
from agent.config.toml.reader import Parameter, Table, inner_table, parameters_of
from agent.config.toml.values import Duration, unwrap
from agent.core.ids import NodeId

HIDDEN = "(hidden)"
MIN_SECRET_LENGTH = 4  # A shorter value is not searched for in text, where it would match everywhere.
MIN_SUBSTRING_LENGTH = 8  # A shorter value is replaced only where it is a whole word.
_QUOTED_LENGTH = 56  # `values.show` truncates a long value to this many characters.

# Parts of a masked value that stay readable in messages: a short word or number, an option without a value,
# an IPv4 address, and a path in a standard directory.
_ORDINARY = re.compile(
    r"[a-z]{1,7}|\d{1,4}|--?[a-z-]+|\d+(?:\.\d+){3}(?:/\d+)?"
    r"|/(?:bin|data|dev|etc|home|lib|mnt|opt|proc|run|sbin|srv|sys|tmp|usr|var)(?:/[\w./@+-]*)?"
)
_WORD = re.compile(r"[a-z]+|[A-Z]+")
_TOKEN = re.compile(r"""([^\s=:@,&;?'"]+)(=?)""")
_MAX_SUFFIXES = 4


def resource_parameters(setup: ResourceSetup, node: NodeId, role: str) -> dict[str, str]:
    """Return a resource's kit parameters and health check on `node` in TOML syntax, as `role` may see them.

    Only the role "administrator", which may read the whole configuration, sees values that are not declared
    safe. The caller must have verified the role. Unset and empty parameters are omitted.
    """
    reveal, aliases = role == "administrator", aliases_of(type(setup.parameters[node]))
    shown = {aliases.get(key, key): text for key, text in _format_keys(setup.parameters[node], reveal=reveal)}
    if (check := setup.health_checks.get(node)) is not None:
        shown |= {f"{health_check.KEY}.{key}": text for key, text in _format_keys(check, reveal=reveal)}
    return shown


def redact_toml(text: str, kits: Kits) -> str:
    """Mask the unsafe values of a configuration and remove its comments. Raise ValueError for bad TOML."""
    text = text.replace("\r\n", "\n")
    document = tomllib.loads(text)
    masked = {where: shown for where, value, shown in _classify(document, kits) if shown is not value}
    parts, position = [], 0
    for start, end, where in find_spans(text):
        if where is None:
            replacement = ""
        elif where not in masked:
            continue
        elif newlines := text.count("\n", start, end):  # A line continuation adds nothing to the string.
            replacement = '"""' + "\\\n" * newlines + quoted(masked[where])[1:] + '""'
        else:
            replacement = quoted(masked[where])
        parts += [text[position:start], replacement]
        position = end
    return "".join([*parts, text[position:]])


def find_secrets(document: Table, kits: Kits) -> tuple[str, ...]:
    """Return the strings that `redact` must replace so that text reveals no masked value of `document`."""
    public, parts = set[str](), set[str]()
    for where, value, shown in _classify(document, kits):
        public.update(map(str, where))
        if shown is value:
            public.add(str(value))
        else:
            parts.update(_parts(str(value).removeprefix(shown.removesuffix(HIDDEN))))
    # A word within a public name is not masked: the user "postgres" would garble "/var/lib/postgresql".
    names = "\n".join(public)
    unknown = (part for part in parts - public if not (_WORD.fullmatch(part) and part in names))
    return encodings(part for part in unknown if not _ORDINARY.fullmatch(part))


def encodings(secrets: Iterable[str]) -> tuple[str, ...]:
    """Return each secret verbatim, URL-quoted, JSON-escaped once and twice, and truncated; longest first."""
    forms = set[str]()
    for secret in secrets:
        if len(secret) >= MIN_SECRET_LENGTH:
            forms |= {secret, *(quote(secret, safe, errors="replace") for safe in ("/", ""))}
            for once in _json_escaped(secret):
                forms |= {once, once[:_QUOTED_LENGTH], *_json_escaped(once)}
    return longest_first(forms)


def longest_first(secrets: Iterable[str]) -> tuple[str, ...]:
    """Sort secrets for `redact`, so that a part of a secret is not replaced before the whole."""
    return tuple(sorted(secrets, key=lambda secret: (-len(secret), secret)))


def redact(text: str, secrets: Iterable[str]) -> str:
    """Replace each of `secrets`, such as `Config.secrets`, in a message or in the output of a program."""
    for secret in secrets:
        if secret not in text:
            continue
        if len(secret) >= MIN_SUBSTRING_LENGTH:
            text = text.replace(secret, HIDDEN)
        else:
            text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", HIDDEN, text)
    return text


def leaves(value: Any, where: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Yield the key path and the value of every scalar in a TOML value."""
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(inner, (*where, key))
    else:
        yield where, value


def _json_escaped(text: str) -> set[str]:
    return {json.dumps(text, ensure_ascii=ascii_only)[1:-1] for ascii_only in (False, True)}


def _parts(value: str) -> Iterator[str]:
    """Yield a masked value and the parts of it that a program may print alone, such as B of `--env=A=B`."""
    yield value
    yield from (line.strip() for line in value.splitlines())  # Script output is logged line by line.
    for separator in "=:":
        pieces = value.split(separator, _MAX_SUFFIXES)
        yield from (separator.join(pieces[start:]) for start in range(1, len(pieces)))
    for index, (token, is_name) in enumerate(_TOKEN.findall(value)):
        # A leading or short word is taken for a keyword, as in "frontend: option httplog" or "SELECT 1".
        is_keyword = _WORD.fullmatch(token) and (index == 0 or len(token) < MIN_SUBSTRING_LENGTH)
        if not is_name and not is_keyword:
            yield token
    if url := re.fullmatch(r"\w+://[^/]*(/[^?]{8,}).*", value):  # The path of a webhook authorizes a sender.
        yield url[1]


def _classify(document: Table, kits: Kits) -> Iterator[tuple[KeyPath, Any, Any]]:
    """Yield the key path and value of every scalar in a configuration, and what may be shown in its place."""
    tables = {where: classes for where, _, classes in walk_tables(document, kits, nested=False)}
    for where, value in leaves(document):
        if where[0] == "comm_path" and len(where) == 3:  # The keys are the names of the nodes.
            yield where, value, value
        else:
            yield where, value, _shown(value, *_locate(tables, where))


def _locate(tables: Mapping[KeyPath, Classes], where: KeyPath) -> tuple[Classes, KeyPath]:
    """Return the classes that declare the table around `where`, and the key path within that table."""
    for length in range(len(where) - 1, 0, -1):
        if classes := tables.get(where[:length]):
            return classes, where[length:]
    return (), where


def _shown(value: Any, classes: tuple[Any, ...], where: KeyPath) -> Any:
    """Return a scalar unchanged if it is safe, and otherwise the text that replaces it."""
    if isinstance(value, bool) or value == "":
        return value
    keys = tuple(key for key in where if isinstance(key, str))
    safety = _safety(classes, keys)
    if safety == "safe":
        # The query of a request path may contain a token.
        path, separator, query = value.partition("?") if isinstance(value, str) else ("", "", "")
        return f"{path}{separator}{HIDDEN}" if query else value
    # A path that is not absolute may be a secret that was written in place of the name of its file.
    if (safety == "path" or where == ("command", 0)) and re.fullmatch(r"/[^=?]*", str(value)):
        return value if safety == "path" or " " not in value else HIDDEN
    return HIDDEN


@functools.lru_cache(maxsize=1_024)
def _safety(classes: tuple[Any, ...], keys: tuple[str, ...]) -> Literal["safe", "path", "masked"]:
    """Look up how a key is declared, following `keys` through nested tables."""
    for cls in classes if keys else ():
        if (parameter := _parameter(cls, keys[0])) is None:
            continue
        inner = inner_table(parameter.hint)
        if inner is Pool and len(keys) == 1:
            return "safe"
        if inner is not None and inner is not HostPort:
            tables: tuple[Any, ...] = (inner,)
            return _safety(tables, keys[1:])
        # No safe built-in key takes a table, so the keys in such a table are unknown.
        if len(keys) > 1 and (_is_built_in(cls) or not parameter.safe):
            return "masked"
        if parameter.safe:
            return "safe"
        types = set(_scalar_types(parameter.hint))
        if types == {Path}:
            return "path"
        # A number in a third-party kit may be a PIN.
        closed = all(_is_closed(hint) or (hint in (int, float) and _is_built_in(cls)) for hint in types)
        return "safe" if closed else "masked"
    return "masked"


def _parameter(cls: type[Any], key: str) -> Parameter | None:
    originals = {alias: original for original, alias in aliases_of(cls).items()}
    return parameters_of(cls).get(originals.get(key, key))


def _is_built_in(cls: type[Any]) -> bool:
    return cls.__module__.startswith(("agent.", "recovery_kits."))


def _scalar_types(hint: Any) -> Iterator[Any]:
    for alternative in unwrap(hint)[0]:
        if get_origin(alternative) is tuple:
            yield from _scalar_types(get_args(alternative)[0])
        else:
            yield alternative


def _is_closed(hint: Any) -> bool:
    """Return whether a type accepts no free-form text: it is a choice, a duration or a network address."""
    return (
        hint in (bool, Duration, HostPort)
        or get_origin(hint) is Literal
        or isinstance(hint, EnumMeta)
        or getattr(hint, "__module__", "") == "ipaddress"
    )


def _format_keys(table: Any, *, reveal: bool) -> Iterator[tuple[str, str]]:
    """Yield each key of a parsed table that is set and not empty, with its formatted value."""
    for key, value in _values_by_key(table).items():
        if value is not None and value not in ("", (), {}):
            yield key, _format(value, (type(table),), (key,), reveal=reveal)


def _values_by_key(table: Any) -> dict[str, Any]:
    """Return the values of a parsed table by TOML key, with durations and pools as a file writes them."""
    values = {}
    for key, parameter in parameters_of(type(table)).items():
        value = getattr(table, parameter.name)
        if isinstance(value, Pool):
            value = value.name
        elif value is not None and unwrap(parameter.hint)[0] == (Duration,):
            value = format_duration(value)
        values[key] = value
    return values


def _format(value: Any, classes: tuple[type[Any], ...], where: KeyPath, *, reveal: bool) -> str:
    """Format the parsed value of a parameter in TOML syntax, with unsafe scalars masked unless `reveal`."""
    if isinstance(value, tuple) and not isinstance(value, HostPort):
        items = (_format(item, classes, (*where, index), reveal=reveal) for index, item in enumerate(value))
        return f"[{', '.join(items)}]"
    if hasattr(value, "__dataclass_fields__") and not isinstance(value, HostPort):
        value = _values_by_key(value)
    if isinstance(value, Mapping):
        pairs = (
            f"{show_key((key,))} = {_format(item, classes, (*where, key), reveal=reveal)}"
            for key, item in value.items()
            if item is not None
        )
        return f"{{ {', '.join(pairs)} }}"
    value = value.value if isinstance(value, Enum) else value
    value = value if isinstance(value, int | float) else str(value)
    return json.dumps(value if reveal else _shown(value, classes, where), ensure_ascii=False)
