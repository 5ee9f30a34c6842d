"""Generates haproxy.cfg from the settings in cluster.toml, without any I/O.

A pool becomes a `backend` section in HAProxy, and each of the pool's backends becomes a `server` line.
Each module of this package generates one part of the file.

Invariants:
- The same parameters produce the same text on every node, so an affinity cookie identifies the same backend
  on all nodes.
- A value from cluster.toml is always a single argument to HAProxy and cannot inject another directive.
  The exception is `raw`, whose purpose is to add directives.
"""

from collections.abc import Iterator
from pathlib import Path

from agent.config.schema.balancer_pools import Pool
from recovery_kits.haproxy import requests
from recovery_kits.haproxy.configuration.backend import backend_directives, server_directives
from recovery_kits.haproxy.configuration.cache import cache_section, lookup_directives, store_directives
from recovery_kits.haproxy.configuration.frontend import frontend_directives
from recovery_kits.haproxy.configuration.global_section import (
    PEERS_SECTION,
    USER,
    default_directives,
    global_directives,
    peer_directives,
)
from recovery_kits.haproxy.configuration.instance import ProxyInstance
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.raw_lines import raw_directives

__all__ = ["USER", "ProxyInstance", "render_config"]

_EMPTY_FILE = Path("/dev/null")


def render_config(
    parameters: HaproxyParameters, instance: ProxyInstance, *, fingerprint: str, with_files: bool = True
) -> str:
    """Return the complete text of haproxy.cfg.

    `fingerprint` is written as the `description`, which the running HAProxy reports in `show info`. If
    `with_files` is False, the text does not refer to the kit's generated files, so it can be validated before
    they exist.
    """
    pool = parameters.pool.settings
    rules_map = instance.rules if with_files else _EMPTY_FILE
    certificate_list = instance.certificate_list if with_files and parameters.certificates else None
    return "\n".join(
        [
            "# Written by Kagemusha from cluster.toml, and again at each change.",
            "global",
            *_indented(global_directives(parameters, instance, fingerprint)),
            *_indented(raw_directives(parameters.raw, "global")),
            "defaults",
            *_indented(default_directives(pool)),
            *(
                [f"peers {PEERS_SECTION}", *_indented(peer_directives(parameters, instance, tls=with_files))]
                if parameters.has_peers
                else []
            ),
            f"frontend {instance.frontend}",
            *_indented(frontend_directives(parameters, instance.frontend, rules_map, certificate_list)),
            *_indented(raw_directives(parameters.raw, "frontend")),
            *(
                line
                for served in parameters.pool.with_others
                for line in _pool_sections(served, parameters, instance, rules_map)
            ),
            "",
        ]
    )


def _indented(lines: Iterator[str]) -> Iterator[str]:
    return (f"    {line}" for line in lines)


def _pool_sections(
    pool: Pool, parameters: HaproxyParameters, instance: ProxyInstance, rules_map: Path
) -> Iterator[str]:
    """Yield the HAProxy sections for one pool: its class counters and cache, if any, and its `backend`."""
    yield from requests.counter_section(pool)
    yield from cache_section(pool)
    yield f"backend {pool.name}"
    yield from _indented(backend_directives(pool, parameters.pool.cookie_of(pool), instance.cluster))
    yield from _indented(store_directives(pool))
    yield from _indented(raw_directives(parameters.raw, "backend", f"backend {pool.name}"))
    yield from _indented(lookup_directives(pool, rules_map))
    yield from _indented(server_directives(pool.settings))
