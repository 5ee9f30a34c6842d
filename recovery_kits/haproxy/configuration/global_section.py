"""Generates the sections of haproxy.cfg that apply to the whole process: `global`, `defaults` and `peers`."""

from collections.abc import Iterator

from agent.config.schema.balancer_pools import PoolTable
from agent.config.toml.host_port import HostPort
from recovery_kits.haproxy.configuration.instance import ProxyInstance
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.haproxy.quoting import quoted

USER = "haproxy"  # The user and group to which HAProxy drops privileges after it has bound its ports.
MAX_OLD_WORKERS = 20  # An old worker process is terminated once it has outlived this many reloads.
PEERS_SECTION = "kagemusha"  # The name of the `peers` section.


def global_directives(
    parameters: HaproxyParameters, instance: ProxyInstance, fingerprint: str
) -> Iterator[str]:
    """Yield the directives of the `global` section."""
    yield f"description {quoted(fingerprint)}"
    yield f"stats socket {quoted(instance.admin_socket)} mode 600 level admin expose-fd listeners"
    yield f"server-state-file {quoted(instance.state)}"
    yield f"user {USER}"
    yield f"group {USER}"
    yield f"hard-stop-after {parameters.reload_grace_ms}ms"
    yield f"mworker-max-reloads {MAX_OLD_WORKERS}"
    # Browsers then open WebSockets over HTTP/1.1, which every backend and every browser version supports.
    yield "h2-workaround-bogus-websocket-clients"
    yield "max-spread-checks 500ms"  # The longest delay until the first health check of a server.


def default_directives(pool: PoolTable) -> Iterator[str]:
    """Yield the directives of the `defaults` section."""
    yield f"mode {pool.proxy_mode}"
    yield "option redispatch 1"
    yield "load-server-state-from-file global"
    if pool.protocol == "http":
        yield "timeout http-request 10s"
        yield f"timeout http-keep-alive {pool.keep_alive_timeout_ms}ms"
        # Otherwise a reload closes idle keep-alive connections just as their clients reuse them.
        yield "option idle-close-on-response"


def peer_directives(parameters: HaproxyParameters, instance: ProxyInstance, *, tls: bool) -> Iterator[str]:
    """Yield the directives of the `peers` section, through which the nodes share their stick tables."""
    if tls:
        tls_options = (
            f"ssl crt {quoted(instance.peer_key)} ca-file {quoted(instance.trusted_peers)} verify required"
        )
        yield f"default-bind {tls_options}"
        yield f"default-server {tls_options}"
    for node, address in instance.peers.items():
        yield f"peer {quoted(node)} {HostPort(address, parameters.peer_port)}"
