"""Builds everything that HAProxy needs on a node: the configuration, its auxiliary files and a fingerprint.

Invariants:
- The fingerprint covers everything that only a reload can change. It omits what the Runtime API changes: the
  backends, the certificates and the on/off states of the rules.
- Load balancers on different nodes never communicate without TLS.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from recovery_kits.haproxy.certificates.authorities import convert_authorities
from recovery_kits.haproxy.certificates.selection import ListEntry, entry_files
from recovery_kits.haproxy.configuration import ProxyInstance, render_config
from recovery_kits.haproxy.configuration.backend import ServerList, list_servers
from recovery_kits.haproxy.configuration.cache import initial_generations
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.mirror.certificates import credentials

_PLACEHOLDER = "<description>"  # Stands in for the description, which contains the fingerprint.


@dataclass(frozen=True)
class ProxySetup:
    """A complete HAProxy configuration with its fingerprint and auxiliary files, ready to be loaded."""

    text: str  # The configuration, with a placeholder for its description.
    fingerprint: str  # The fingerprint that HAProxy reports while it runs this configuration.
    files: Mapping[Path, bytes] = field(
        default_factory=dict, repr=False
    )  # Auxiliary files: path -> contents.
    pools: Mapping[str, ServerList] = field(default_factory=dict)
    certificates: Sequence[ListEntry] = ()

    def render(self, description: str) -> bytes:
        """Return the contents of haproxy.cfg, with the description that HAProxy reports in `show info`."""
        return self.text.replace(_PLACEHOLDER, description, 1).encode()


def build_setup(
    parameters: HaproxyParameters,
    instance: ProxyInstance,
    secrets: tuple[bytes, ...],
    rules: Mapping[str, bool],
    *,
    certificates: Sequence[ListEntry] = (),
) -> ProxySetup:
    """Build the HAProxy setup for the current parameters. Performs blocking disk I/O and may raise OSError.

    `secrets` comes from `Tools.secrets` and yields the TLS credentials for HAProxy's peers on other nodes.
    `rules` maps each rule's name to whether it is enabled.
    """
    files = {instance.rules: "".join(f"{name} {'on' if on else 'off'}\n" for name, on in rules.items())}
    files[instance.rules] += initial_generations(parameters.pool)
    if parameters.has_peers:
        if not secrets:
            raise OSError(
                "the cluster key is unavailable, so the load balancers cannot synchronize session affinity"
            )
        peer_credentials = credentials(secrets)
        files |= {
            instance.peer_key: peer_credentials.certificate + peer_credentials.private_key,
            instance.trusted_peers: peer_credentials.trusted,
        }
    if certificates:
        lines = (f"{entry.line(instance.certificates)}\n" for entry in certificates)
        files[instance.certificate_list] = "".join(lines)
    converted, authorities = convert_authorities(parameters.pool, instance.certificates)
    text = render_config(replace(parameters, pool=converted), instance, fingerprint=_PLACEHOLDER)
    pools = {pool.name: list_servers(pool.settings) for pool in converted.with_others}
    hashed = (
        [line for line in text.splitlines() if not line.startswith("    server ")],
        [pool.common_options for pool in pools.values()],
        # HAProxy cannot turn a backup server into the primary one at run time.
        [
            pool.servers[0].name
            for pool in pools.values()
            if pool.servers and pool.settings.balance == "first-alive"
        ],
        [entry.digest for entry in certificates if not entry.is_replaceable],
        modification_times(parameters),
        files.get(instance.trusted_peers),
    )
    fingerprint = hashlib.sha256(repr(hashed).encode()).hexdigest()[:16]
    contents = dict(entry_files(certificates, instance.certificates)) | authorities
    contents |= {path: content.encode() for path, content in files.items()}
    return ProxySetup(text, fingerprint, contents, pools, certificates)


def write_trial_config(parameters: HaproxyParameters, instance: ProxyInstance, directory: Path) -> str:
    """Return a configuration for `haproxy -c`, and write the files to which it refers into `directory`.

    The configuration does not depend on the files of a running instance. Performs blocking disk I/O.
    """
    converted, authorities = convert_authorities(parameters.pool, directory)
    for path, content in authorities.items():
        path.write_bytes(content)
    return render_config(replace(parameters, pool=converted), instance, fingerprint="none", with_files=False)


def modification_times(parameters: HaproxyParameters) -> list[tuple[str, int]]:
    """Return the modification time of each CA file and error page. Performs blocking disk I/O."""
    return [(str(file), file.stat().st_mtime_ns) for file in _expand(_pool_files(parameters))]


def referenced_files(parameters: HaproxyParameters) -> Iterator[Path]:
    """Yield the operator's certificates, CA files and error pages, if they exist.

    A directory is expanded to the files in it. Performs blocking disk I/O.
    """
    return _expand([parameters.certificates, *_pool_files(parameters)])


def _pool_files(parameters: HaproxyParameters) -> list[Path | None]:
    pools = [pool.settings for pool in parameters.pool.with_others]
    return [file for pool in pools for file in (pool.tls_authority, *pool.each_error_page().values())]


def _expand(paths: Sequence[Path | None]) -> Iterator[Path]:
    for path in paths:
        if path is not None and path.exists():
            yield from sorted(file for file in path.iterdir() if file.is_file()) if path.is_dir() else [path]
