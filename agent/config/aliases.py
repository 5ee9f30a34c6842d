"""Preferred spellings of TOML keys that earlier releases spell differently.

Both spellings are accepted. The parser converts a preferred spelling to the original one before it reads the
document, because the fields of the model and the configuration digest are based on the original spelling.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from agent.config.resolve.resources import Kits
from agent.config.toml.positions import KeyPath, show_key
from agent.config.toml.reader import parameters_of
from agent.config.toml.values import Problems

Aliases = Mapping[str, str]  # The preferred spelling of each original key.

# The aliases of each kind of table. "kit NAME" holds the aliases of that kit's parameters.
ALIASES: Mapping[str, Aliases] = {
    "cluster": {"stop_within": "stop_timeout"},
    "confirm_failover": {"within": "timeout"},
    "resource": {"limits": "timeouts"},
    "timeouts": {"restore_most": "max_restore"},
    "pool": {
        "least": "min",
        "most": "max",
        "change_every": "min_change_interval",
        "queue_within": "queue_timeout",
        "queue_most": "max_queued",
        "requests_at_once": "max_concurrent_requests",
    },
    "health": {
        "of": "applies_to",
        "lasting": "duration",
        "restarts_most": "max_restarts",
        "restart_every": "min_restart_interval",
    },
    "rule": {"answer": "response"},
    "fencing level": {"limit": "timeout"},
    "notify": {"limit": "timeout"},
    "kit container": {"stop_within": "stop_timeout"},
    "kit ebs": {"wait": "attach_timeout"},
    "kit eni": {"wait": "attach_timeout"},
    "kit mariadb": {"fast_within": "fast_shutdown_timeout"},
    "kit mysql": {"fast_within": "fast_shutdown_timeout"},
    "kit postgresql": {"fast_within": "fast_shutdown_timeout"},
    "kit mirror": {"lag_most_bytes": "max_lag_bytes", "lag_within": "max_lag_time"},
    "kit route53": {"in_sync_within": "sync_timeout"},
}


def kit_aliases(kind: str) -> Aliases:
    """Return the aliases of a kit's own parameters."""
    return ALIASES.get(f"kit {kind}", {})


def resolve_aliases(document: dict[str, Any], kits: Kits, problems: Problems) -> tuple[str, ...]:
    """Convert every key of `document` to its original spelling, in place.

    A table that has both spellings of a key is reported to `problems`. This also records in `problems` how
    to spell each key in messages: as the file does, or in the preferred way if the file lacks the key.

    Return the paths of the keys that had a preferred spelling, which earlier releases cannot read.
    """
    converted = []
    for where, table, aliases in _aliased_tables(document, kits):
        for original, preferred in aliases.items():
            if original not in table:
                problems.spellings[*where, original] = preferred
                if preferred in table:
                    table[original] = table.pop(preferred)
                    converted.append(show_key(problems.spelled((*where, original))))
            elif preferred in table:
                del table[preferred]
                message = f"{preferred} and {original} are two spellings of the same key; remove one of them"
                problems.add((*where, preferred), message)
    return tuple(converted)


def _aliased_tables(
    document: dict[str, Any], kits: Kits
) -> Iterator[tuple[KeyPath, dict[str, Any], Aliases]]:
    """Yield each table that can contain aliases, with its path and its aliases.

    A table is yielded before the tables inside it are looked up, so paths use the original spellings.
    """
    for pattern, kind in (
        ("cluster", "cluster"),
        ("hierarchy.*.confirm_failover", "confirm_failover"),
        ("pool.*", "pool"),
        ("health.*", "health"),
        ("rule.*", "rule"),
        ("fencing.level.*", "fencing level"),
        ("fencing.level.*.node.*", "fencing level"),
        ("notify.*", "notify"),
    ):
        for where, table in find_tables(document, pattern):
            yield where, table, ALIASES[kind]
    for where, resource in (
        *find_tables(document, "hierarchy.*.resource.*"),
        *find_tables(document, "pool.*.resource.*"),
    ):
        kind = str(resource.get("kit"))
        # A third-party kit may have a parameter that is named like an alias. The key then belongs to the kit.
        taken = parameters_of(kits[kind].Parameters) if kind in kits else {}
        common = {original: alias for original, alias in ALIASES["resource"].items() if alias not in taken}
        own = {original: alias for original, alias in kit_aliases(kind).items() if original in taken}
        yield where, resource, common | own
        for inner, table in find_tables(resource, "limits", where):
            yield inner, table, ALIASES["timeouts"]
        for inner, table in find_tables(resource, "node.*", where):
            yield inner, table, common | own


def find_tables(
    table: dict[str, Any], pattern: str, where: KeyPath = ()
) -> Iterator[tuple[KeyPath, dict[str, Any]]]:
    """Yield the tables below `table` that match a dotted pattern, in which "*" matches any key."""
    first, _, rest = pattern.partition(".")
    for key in table if first == "*" else [first]:
        if isinstance(inner := table.get(key), dict):
            yield from find_tables(inner, rest, (*where, key)) if rest else [((*where, key), inner)]
