"""The syntax that earlier releases cannot read, with the protocol version that introduced each item.

An agent rejects a file with a key, kit or notice kind that it does not know. A change that introduces one is
therefore rejected while an older node is in the cluster (`ChangeValidator.check_readable_everywhere`).
Declare a new key with `since` on its field, and a new value with `values_since`. Use the number that
`agent.core.protocol_version.CURRENT_VERSION` has at that time.
"""

from __future__ import annotations

from typing import Any

from agent.config.layout import find_tables, walk_tables
from agent.config.resolve.resources import Kits
from agent.config.schema import health_check
from agent.config.schema.balancer_pools import is_named_member
from agent.config.toml.durations import has_days, to_portable
from agent.config.toml.positions import show_key
from agent.config.toml.reader import Parameter, parameters_of
from agent.config.toml.values import Duration, item_type, unwrap
from agent.core.effects import Kind
from agent.core.protocol_version import (
    DAYS_SINCE,
    FIRST_CHECKED_VERSION,
    HEALTH_CHECK_VERSION,
    RECORDS_SINCE,
    TCP_POOL_VERSION,
    WILDCARD_HOSTS_VERSION,
)
from recovery_kits import registry

# The protocol version of each earlier release, by its major and minor number.
RELEASED_VERSIONS: dict[tuple[int, ...], int] = {
    (0, 1): 1,
    (0, 2): 2,
    (0, 3): 3,
    (0, 4): 4,
    (0, 5): 5,
    (0, 6): 6,
    (0, 7): 7,
}


def find_additions(document: dict[str, Any], kits: Kits | None = None) -> dict[str, int]:
    """Return each new key, value, kit or notice kind in `document`, with its protocol version."""
    found = dict[str, int]()
    for where, table, classes in walk_tables(document, registry.kits() if kits is None else kits):
        if health_check.HealthCheckTable in classes:
            found[show_key(where)] = HEALTH_CHECK_VERSION
        declared = (item for cls in classes for item in parameters_of(cls).items() if item[0] in table)
        for key, parameter in declared:
            if parameter.since:
                found[show_key((*where, key))] = parameter.since
            given = table[key] if isinstance(table[key], list) else [table[key]]
            found |= {
                f'{key} = "{value}"': since for value, since in parameter.values_since if value in given
            }
            found |= dict.fromkeys(_find_days(parameter, given), DAYS_SINCE)
    found |= {show_key(where): RECORDS_SINCE for where, _ in find_tables(document, "unprotected.*")}
    for where, pool in find_tables(document, "pool.*"):
        if any(map(is_named_member, pool.get("members", ()))):
            found[f"a DNS name in {show_key((*where, 'members'))}"] = 3
    to_tcp = {
        f"pool {where[-1]}"
        for where, pool in find_tables(document, "pool.*")
        if pool.get("protocol") == "tcp"
    }
    for where, rule in find_tables(document, "rule.*"):
        if str(rule.get("answer")) in to_tcp:
            found[f"a TCP pool in {show_key(where)}"] = TCP_POOL_VERSION
        found |= {
            f'hosts = ["{host}"]': WILDCARD_HOSTS_VERSION for host in rule.get("hosts", ()) if "*" in host
        }
    for _, destination in find_tables(document, "notify.*"):
        kinds = destination.get("notices", ())
        found |= {
            f'notices = ["{kind.value}"]': kind.since
            for kind in Kind
            if kind.value in kinds and kind.since >= FIRST_CHECKED_VERSION
        }
    return found


def _find_days(parameter: Parameter, values: list[Any]) -> list[str]:
    """Describe each duration in days among a key's values, with the spelling that older agents read."""
    if unwrap(item_type(parameter.hint))[0] != (Duration,):
        return []
    return [f'{parameter.key} = "{text}" (= "{to_portable(text)}")' for text in filter(has_days, values)]
