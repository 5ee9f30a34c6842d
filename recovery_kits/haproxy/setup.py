"""Builds everything that HAProxy needs on a node: the configuration, its auxiliary files and a fingerprint.

Invariants:
- The fingerprint covers the configuration and the files that it refers to, except for the on/off states of
  the rules. A renewed certificate or error page therefore causes a reload, just as a new backend does.
- Load balancers on different nodes never communicate without TLS.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from recovery_kits.haproxy.configuration import ProxyInstance, render_config
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.mirror.certificates import credentials

_FINGERPRINT_PLACEHOLDER = (
    "its mark"  # Stands in for the fingerprint while the text is hashed, so changing it causes a reload.
)
# Cached because the setup is rebuilt every second.
_credentials = functools.lru_cache(maxsize=2)(credentials)


@dataclass(frozen=True)
class ProxySetup:
    """A complete HAProxy configuration with its fingerprint and auxiliary files, ready to be loaded."""

    text: str
    fingerprint: str  # The fingerprint that HAProxy reports while it runs this configuration.
    files: Mapping[Path, str] = field(default_factory=dict, repr=False)  # Auxiliary files: path -> contents.


def build_setup(
    parameters: HaproxyParameters,
    instance: ProxyInstance,
    secrets: tuple[bytes, ...],
    rules: Mapping[str, bool],
) -> ProxySetup:
    """Build the HAProxy setup for the current parameters. Performs blocking disk I/O and may raise OSError.

    `secrets` comes from `Tools.secrets` and yields the TLS credentials for HAProxy's peers on other nodes.
    `rules` maps each rule's name to whether it is enabled.
    """
    files = {instance.rules: "".join(f"{name} {'on' if on else 'off'}\n" for name, on in rules.items())}
    if parameters.has_peers:
        if not secrets:
            raise OSError(
                "the cluster key is unavailable, so the load balancers cannot synchronize session affinity"
            )
        peer_credentials = _credentials(secrets)
        files |= {
            instance.peer_key: peer_credentials.certificate + peer_credentials.private_key,
            instance.trusted_peers: peer_credentials.trusted,
        }
    modified_times = [(str(file), file.stat().st_mtime_ns) for file in referenced_files(parameters)]
    text = render_config(parameters, instance, fingerprint=_FINGERPRINT_PLACEHOLDER)
    hashed = f"{text}{modified_times}{files.get(instance.trusted_peers)}"
    fingerprint = hashlib.sha256(hashed.encode()).hexdigest()[:16]
    return ProxySetup(text.replace(_FINGERPRINT_PLACEHOLDER, fingerprint, 1), fingerprint, files)


def referenced_files(parameters: HaproxyParameters) -> Iterator[Path]:
    """Yield the operator's certificates, CA files and error pages that HAProxy reads, if they exist.

    A directory is expanded to the files in it. Performs blocking disk I/O.
    """
    pools = [pool.settings for pool in parameters.pool.with_others]
    pool_files = (file for pool in pools for file in (pool.tls_authority, *pool.each_error_page().values()))
    for path in (parameters.certificates, *pool_files):
        if path is not None and path.exists():
            yield from sorted(file for file in path.iterdir() if file.is_file()) if path.is_dir() else [path]
