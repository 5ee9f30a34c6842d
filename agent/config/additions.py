"""The syntax that earlier releases cannot read, with the protocol version that introduced each item.

An agent rejects a file with a key, kit or notice kind that it does not know. A change that introduces one is
therefore rejected while an older node is in the cluster (`ChangeValidator.check_readable_everywhere`).
Register every addition to the file's syntax in one of the tables below, with the number that
`agent.core.protocol_version.CURRENT_VERSION` has at that time.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from agent.config.aliases import find_tables
from agent.config.schema.balancer_pools import is_named_member
from agent.config.toml.positions import KeyPath, show_key

NEW_KITS: Mapping[str, int] = {
    "mysql": 3,
    "track": 3,
}
# Keys by the table that contains them. A table is named by its dotted path, in which "*" matches any name.
# "resource" stands for the table of any resource, and "kit NAME" for those with that kit.
NEW_KEYS: Mapping[str, Mapping[str, int]] = {
    "cluster": {"forced": 3},
    "hierarchy.*": {
        "unverified_paths": 3,
        "waits_for": 3,
        "avoid": 3,
        "probe_exclude": 3,
        "probe_include": 4,
    },
    "kit haproxy": {
        "raw": 3,
        "reload_grace": 3,
        "access_log": 3,
        "access_log_to": 3,
        "http2": 3,
        "proxy_protocol_from": 3,
        "redirect_to_https": 3,
        "trusted_proxies": 3,
    },
    "kit mirror": {"comm_path": 3},
    "pool.*": {
        "vpcs": 3,
        "approval_timeout": 3,
        "drain_request_timeout": 3,
        "drain_session_timeout": 3,
        "roll_health_timeout": 3,
        "affinity_cookie_attributes": 3,
        "affinity_mask": 3,
        "affinity_mask_ipv6": 3,
        "affinity_timeout": 3,
        "check_fall": 3,
        "check_interval": 3,
        "check_rise": 3,
        "check_service": 3,
        "check_timeout": 3,
        "connect_timeout": 3,
        "cut_sessions": 3,
        "http_version": 3,
        "keep_alive_timeout": 3,
        "send_proxy": 3,
    },
    "resource health-check": {"start_timeout": 4},
    "rule.*": {"balancers": 3, "cookies": 3},
    "resource": {"health-check": 3},
}
# New values of existing keys, as (key, value) by table. Tables are named as in `NEW_KEYS`.
NEW_VALUES: Mapping[str, Mapping[tuple[str, str], int]] = {
    "pool.*": {("check", "grpc"): 3},
}
_WILDCARD_HOSTS = 3  # `*.example.com` in the `hosts` of a rule.
# The kinds that the `notices` key of a destination can name.
NEW_NOTICE_KINDS: Mapping[str, int] = {
    "certificate-expiring": 3,
    "certificate-rejected": 3,
    "config-missed": 3,
    "members-excluded": 3,
    "node-removed": 3,
    "order-wait": 3,
    "path-impaired": 3,
    "quorum-forced": 3,
    "start-delayed": 3,
    "stop-forced": 3,
    "stray-resource": 3,
}


def find_additions(document: dict[str, Any]) -> dict[str, int]:
    """Return each new key, value, kit or notice kind in `document`, with its protocol version."""
    found = dict[str, int]()
    for name, where, table in _named_tables(document):
        found |= {
            show_key((*where, key)): since for key, since in NEW_KEYS.get(name, {}).items() if key in table
        }
        for (key, value), since in NEW_VALUES.get(name, {}).items():
            given = table.get(key)
            if value in (given if isinstance(given, list) else [given]):
                found[f'{key} = "{value}"'] = since
        if name.startswith("kit ") and (kit := name.removeprefix("kit ")) in NEW_KITS:
            found[f'kit = "{kit}"'] = NEW_KITS[kit]
    for where, pool in find_tables(document, "pool.*"):
        if any(map(is_named_member, pool.get("members", ()))):
            found[f"a DNS name in {show_key((*where, 'members'))}"] = 3
    for _, rule in find_tables(document, "rule.*"):
        found |= {f'hosts = ["{host}"]': _WILDCARD_HOSTS for host in rule.get("hosts", ()) if "*" in host}
    for _, destination in find_tables(document, "notify.*"):
        kinds = destination.get("notices", ())
        found |= {f'notices = ["{kind}"]': since for kind, since in NEW_NOTICE_KINDS.items() if kind in kinds}
    return found


def _named_tables(document: dict[str, Any]) -> Iterator[tuple[str, KeyPath, dict[str, Any]]]:
    """Yield the tables that may contain additions, each with its name in `NEW_KEYS` and its path."""
    for pattern in {**NEW_KEYS, **NEW_VALUES}:
        yield from ((pattern, *found) for found in find_tables(document, pattern))
    for pattern in ("hierarchy.*.resource.*", "pool.*.resource.*"):
        for where, resource in find_tables(document, pattern):
            for path, table in ((where, resource), *find_tables(resource, "node.*", where)):
                yield "resource", path, table
                for found in find_tables(table, "health-check", path):
                    yield "resource health-check", *found
                yield f"kit {resource.get('kit')}", path, table
