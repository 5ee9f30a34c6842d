"""Warns about load balancers that appear to be behind an HTTP proxy but trust none.

The active load balancer's traffic is the best evidence. Without it, as before an upgrade, the hierarchy's
other resources decide.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports.balancers import BALANCERS
from agent.config.model import Config, ResourceSetup
from recovery_kits.contract import Finding
from recovery_kits.haproxy.node_defaults import with_node_defaults

_ELB_KITS = ("target-group", "lb-health")
_EFFECT = (
    "An untrusted proxy's forwarding headers are removed, so backends see the proxy as the "
    "client, and HTTPS redirects can loop"
)
_REMEDY = "if an ALB, a CDN or another HTTP proxy of yours is in front, list its networks in trusted_proxies"


def find_proxy_warnings(config: Config, socket: Path) -> Iterator[Finding]:
    """Yield a warning for each affected load balancer. The agent at `socket` does not have to be running."""
    balancers = [
        (spec, setup)
        for spec in config.cluster.hierarchies
        for resource in spec.resources
        if _lacks_trusted_proxies(setup := config.resources[resource.tag])
    ]
    if not balancers:
        return
    observed = _query_agent(AgentClient(socket))
    for spec, setup in balancers:
        elb = [other.tag for other in spec.resources if config.resources[other.tag].kit in _ELB_KITS]
        if source := observed.get(setup.tag):
            evidence = f"appears to be behind a proxy: many requests have X-Forwarded-For, last from {source}"
        elif source is not None or _has_other_proxy_setting(setup):
            continue
        elif elb:
            evidence = f"appears to be behind another load balancer, because of the resource {elb[0]}"
        else:
            continue
        yield Finding(f"{setup.tag} {evidence}. {_EFFECT}", _REMEDY, note=True)


def _lacks_trusted_proxies(setup: ResourceSetup) -> bool:
    return setup.kit in BALANCERS and any(
        parameters.pool.settings.protocol == "http" and not parameters.trusted_proxies
        for parameters in setup.parameters.values()
    )


def _has_other_proxy_setting(setup: ResourceSetup) -> bool:
    """Return whether the PROXY protocol or this node's environment accounts for a proxy."""
    return all(
        parameters.proxy_protocol_from or with_node_defaults(parameters)[0].trusted_proxies
        for parameters in setup.parameters.values()
    )


def _query_agent(client: AgentClient) -> Mapping[str, str]:
    """Return each active load balancer's `untrusted_proxy` by tag, if known."""
    observed = dict[str, str]()
    with suppress(ApiError):
        for pool in client.pools():
            if pool.owner in pool.nodes and (source := pool.nodes[pool.owner].untrusted_proxy) is not None:
                observed[pool.tag] = source
    return observed
