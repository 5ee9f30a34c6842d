"""The node-local default of `trusted_proxies`, which comes from the agent's environment."""

import os
from dataclasses import replace
from ipaddress import IPv4Network, IPv6Network, ip_network

from recovery_kits.contract import Finding
from recovery_kits.haproxy.parameters import HaproxyParameters

TRUSTED_PROXIES_VARIABLE = "KAGE_TRUSTED_PROXIES"


def with_node_defaults(parameters: HaproxyParameters) -> tuple[HaproxyParameters, list[Finding]]:
    """Return `parameters` with this node's default proxies, and a finding for each invalid entry.

    An invalid entry is skipped, because a typo must neither stop the load balancer nor widen its trust.
    """
    if parameters.trusted_proxies or parameters.pool.settings.protocol != "http":
        return parameters, []
    networks, findings = list[IPv4Network | IPv6Network](), list[Finding]()
    for entry in os.environ.get(TRUSTED_PROXIES_VARIABLE, "").replace(",", " ").split():
        try:
            networks.append(ip_network(entry))
        except ValueError as error:
            findings.append(
                Finding(
                    f"an entry of {TRUSTED_PROXIES_VARIABLE} is not trusted, because {error}",
                    "write networks such as 10.0.1.0/24 in /etc/kagemusha/environment, and restart the agent",
                    note=True,
                )
            )
    return replace(parameters, trusted_proxies=tuple(networks)) if networks else parameters, findings
