"""The table of `kage doctor` checks, and the runner that collects the facts once and evaluates each check.

Invariants:
- A check that lacks a fact reports UNKNOWN with the reason, and does not prevent the other checks from
  running.
- Nothing on the host or in the AWS account is modified.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, field

from agent.aws import AwsSession
from agent.aws.session import METADATA_TIMEOUT_S
from agent.config.model import Config
from agent.config.resolve.workers import is_worker
from agent.config.schema.fencing import Ec2Level
from agent.core.ids import NodeId
from agent.doctor import (
    account,
    firewall,
    forwarding,
    host,
    leftovers,
    limits,
    networks,
    role,
    subscriptions,
    zone_outages,
)
from agent.doctor.cloud import Cloud
from agent.doctor.collect import describe_cloud
from agent.doctor.contract import DoctorVerdict, FactUnavailableError, ok, require_fact, unknown
from agent.doctor.host import Host, read_host
from agent.doctor.host_network import HostNetwork, read_host_network
from agent.doctor.leftovers import Leftovers
from agent.doctor.zone_outages import ZoneOutages
from recovery_kits.registry import kits

COLLECT_TIMEOUT_S = 20.0  # Applies separately to inspecting the host and to querying AWS.
_NO_AWS = FactUnavailableError("this configuration does not use AWS")


@dataclass(frozen=True, kw_only=True)
class DoctorFacts:
    """The inputs of all `kage doctor` checks. A fact that could not be collected holds the error instead."""

    config: Config
    node: NodeId  # The local node.
    host: Host | FactUnavailableError
    cloud: Cloud | FactUnavailableError
    role_open_to_all: bool | FactUnavailableError  # Whether unprivileged users can reach IMDS.
    network: HostNetwork | FactUnavailableError = _NO_AWS
    credential_source: str | FactUnavailableError = _NO_AWS
    backends: forwarding.BackendFacts = field(default_factory=dict)
    leftovers: Leftovers | FactUnavailableError = field(default_factory=Leftovers)
    topics: subscriptions.SubscriptionFacts = field(default_factory=dict)
    firewalls: Sequence[DoctorVerdict] | FactUnavailableError = ()


CheckFunction = Callable[[DoctorFacts], Iterable[DoctorVerdict]]


@dataclass(frozen=True)
class DoctorCheck:
    """One requirement that `kage doctor` verifies, with the function that evaluates it."""

    name: str
    group: str  # "host" | "time limits" | "notifications" | "account" | "zone outages"
    summary: str  # A statement of the requirement, for the reference manual.
    evaluate: CheckFunction


def _host_check(evaluate: Callable[[Host], Iterable[DoctorVerdict]]) -> CheckFunction:
    return lambda facts: evaluate(require_fact(facts.host))


def _config_check(evaluate: Callable[[Config], Iterable[DoctorVerdict]]) -> CheckFunction:
    return lambda facts: evaluate(facts.config)


def _account_check(evaluate: Callable[[Config, Cloud], Iterable[DoctorVerdict]]) -> CheckFunction:
    return lambda facts: evaluate(facts.config, require_fact(facts.cloud))


def _forwarding_check(
    evaluate: Callable[[Config, Cloud, forwarding.BackendFacts], Iterable[DoctorVerdict]],
) -> CheckFunction:
    return lambda facts: (
        evaluate(facts.config, require_fact(facts.cloud), facts.backends)
        if forwarding.is_used(facts.config)
        else ()
    )


def _check_addresses(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    return account.check_addresses(facts.config, require_fact(facts.cloud), facts.node)


def _check_metadata_options(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    in_container = require_fact(facts.host).in_container
    return account.check_metadata_options(facts.config, require_fact(facts.cloud), in_container=in_container)


def _check_watchdog(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    return host.check_watchdog(facts.config, require_fact(facts.host))


def _check_address_retention(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    return host.check_address_retention(facts.config, facts.node, require_fact(facts.host))


def _check_metadata_access(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    if not uses_aws(facts.config):
        return ()
    is_required = isinstance(facts.host, Host) and facts.host.restricts_metadata
    return role.check_metadata_access(facts.role_open_to_all, is_required=is_required)


def _check_credential_source(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    return role.check_credential_source(facts.credential_source) if uses_aws(facts.config) else ()


def _check_outage_tolerance(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    on_ec2 = uses_aws(facts.config) or (isinstance(facts.host, Host) and facts.host.is_ec2)
    return limits.check_outage_tolerance(facts.config, on_ec2=on_ec2)


def _zone_check(evaluate: Callable[[ZoneOutages], Iterable[DoctorVerdict]]) -> CheckFunction:
    return lambda facts: evaluate(
        ZoneOutages(facts.config, facts.node, require_fact(facts.cloud), require_fact(facts.network))
    )


def _check_source_routing(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    return zone_outages.check_source_routing(require_fact(facts.network))


ACCOUNT, ZONE_OUTAGES = "account", "zone outages"
FIREWALL = "firewall"
# These checks concern ownership and quorum, in which a worker has no part.
VOTER_CHECKS = frozenset({"last-means", "watchdog", "cold-starts", "outage-tolerance", "zones", "zone-votes"})
AWS_GROUPS = (ACCOUNT, ZONE_OUTAGES)  # These groups apply only to a configuration that uses AWS.
CHECKS = (
    DoctorCheck(
        "clock", "host", "the system clock is synchronised (chrony, NTP)", _host_check(host.check_clock)
    ),
    DoctorCheck(
        "configuration-file",
        "host",
        "only root can modify cluster.toml and the fencing, notification and policy programs",
        _host_check(host.check_file_permissions),
    ),
    DoctorCheck(
        "last-means",
        "host",
        "this node can self-fence immediately and, if it runs in a container, "
        "without resetting the container's host",
        _host_check(host.check_self_fence),
    ),
    DoctorCheck(
        "watchdog",
        "host",
        "the watchdog device is available after every boot, and systemd does not use it",
        _check_watchdog,
    ),
    DoctorCheck(
        "kept-addresses",
        "host",
        "systemd-networkd and NetworkManager do not remove virtual IP addresses",
        _check_address_retention,
    ),
    DoctorCheck(
        FIREWALL,
        "host",
        "the current rules of firewalld and ufw allow the ports of the nodes and of the web console",
        lambda facts: require_fact(facts.firewalls) or [ok("neither firewalld nor ufw is active")],
    ),
    DoctorCheck(
        "metadata-users",
        "host",
        "only root and explicitly allowed users can get the node's IAM role credentials from IMDS",
        _check_metadata_access,
    ),
    DoctorCheck(
        "credentials", "host", "the AWS credentials come from the instance role", _check_credential_source
    ),
    DoctorCheck(
        "environment-file",
        "host",
        "systemd can read every line of the agent's environment file",
        _host_check(host.check_environment_file),
    ),
    DoctorCheck(
        "leftovers",
        "host",
        "only root can reach the copies of data that `kage protect` and `kage unprotect` have left, and no "
        "start guard has outlived its resource",
        lambda facts: leftovers.check_leftovers(facts.leftovers),
    ),
    DoctorCheck(
        "aws-limits",
        "time limits",
        "each action's timeout is longer than its AWS calls and configured waits can take",
        _config_check(limits.check_aws_timeouts),
    ),
    DoctorCheck(
        "recovery-windows",
        "time limits",
        "recovery_window is long enough for repeated failures to cause a failover",
        _config_check(limits.check_recovery_windows),
    ),
    DoctorCheck(
        "cold-starts",
        "time limits",
        'with quorum = "none", startup_grace is at least as long as dead_after',
        _config_check(limits.check_startup_grace),
    ),
    DoctorCheck(
        "outage-tolerance",
        "time limits",
        "states how long an owner tolerates losing its peers and the arbiter together",
        _check_outage_tolerance,
    ),
    DoctorCheck(
        "subscriptions",
        "notifications",
        "each SNS topic has a subscription, and none is pending confirmation or gone",
        lambda facts: subscriptions.check_subscriptions(facts.config, facts.topics),
    ),
    DoctorCheck(
        "addresses",
        ACCOUNT,
        "all comm path addresses of a node belong to ENIs of one running EC2 instance",
        _check_addresses,
    ),
    DoctorCheck(
        "zones",
        ACCOUNT,
        "the nodes of each hierarchy span more than one availability zone",
        _account_check(account.check_zones),
    ),
    DoctorCheck(
        "metadata",
        ACCOUNT,
        "IMDS is enabled, and its hop limit is high enough for the agent",
        _check_metadata_options,
    ),
    DoctorCheck(
        "profiles",
        ACCOUNT,
        "every node has an IAM instance profile",
        _account_check(account.check_instance_profiles),
    ),
    DoctorCheck(
        "security-groups",
        ACCOUNT,
        "the security groups allow heartbeat, peer message, mirror and tunnel traffic between all nodes, in "
        "both directions",
        _account_check(networks.check_security_groups),
    ),
    DoctorCheck(
        "source-checks",
        ACCOUNT,
        "the source/destination check is disabled on every ENI that a route resource can point to",
        _account_check(account.check_source_dest_checks),
    ),
    DoctorCheck(
        "virtual-addresses",
        ACCOUNT,
        "the destination of each route resource is outside the VPC's CIDR blocks",
        _account_check(account.check_virtual_addresses),
    ),
    DoctorCheck(
        "client-routes",
        ACCOUNT,
        "every configured route table is associated with a subnet",
        _account_check(account.check_client_routes),
    ),
    DoctorCheck(
        "forwarding-routes",
        ACCOUNT,
        "a route resource moves the address of each forwarding or self-balancing load balancer, also in the "
        "route tables of NAT backends",
        _forwarding_check(forwarding.check_routes),
    ),
    DoctorCheck(
        "forwarding-groups",
        ACCOUNT,
        "the security groups allow the connections of such a load balancer in both directions, and NAT "
        "backends admit its virtual address",
        _forwarding_check(forwarding.check_groups),
    ),
    DoctorCheck(
        "zone-votes",
        ZONE_OUTAGES,
        "quorum survives the outage of any one availability zone",
        _zone_check(ZoneOutages.check_votes),
    ),
    DoctorCheck(
        "zone-aws-access",
        ZONE_OUTAGES,
        "no node needs a NAT gateway, NAT instance, endpoint or proxy in another zone to reach AWS",
        _zone_check(ZoneOutages.check_aws_access),
    ),
    DoctorCheck(
        "zone-dhcp-resolvers",
        ZONE_OUTAGES,
        "the DNS resolvers in the VPC's DHCP options do not depend on another zone",
        _zone_check(ZoneOutages.check_resolvers),
    ),
    DoctorCheck(
        "zone-host-resolvers",
        ZONE_OUTAGES,
        "the DNS resolvers in this host's resolv.conf do not depend on another zone",
        _zone_check(ZoneOutages.check_local_resolvers),
    ),
    DoctorCheck(
        "path-route-tables",
        ZONE_OUTAGES,
        "the route table of each comm path's subnet reaches the peers without a third zone",
        _zone_check(ZoneOutages.check_path_tables),
    ),
    DoctorCheck(
        "source-routing",
        ZONE_OUTAGES,
        "each comm path's packets leave this host through the interface that has their source address",
        _check_source_routing,
    ),
)


async def run_checks(config: Config, node: NodeId) -> list[tuple[DoctorCheck, DoctorVerdict]]:
    """Collect the facts, run the checks, and return all verdicts in the order of `CHECKS`.

    `node` is the local node. The AWS account checks are skipped if the configuration does not use AWS.
    """
    applicable = [check for check in CHECKS if check.group not in AWS_GROUPS or uses_aws(config)]
    if is_worker(node, config):
        applicable = [check for check in applicable if check.name not in VOTER_CHECKS]
    host_facts, (cloud_facts, backends), open_to_all, network, credential_source = await asyncio.gather(
        _collect_host(config),
        _collect_cloud(config),
        _probe_metadata_access(config),
        _collect_network(config, node),
        _collect_credential_source(config),
    )
    facts = DoctorFacts(
        config=config,
        node=node,
        host=host_facts,
        cloud=cloud_facts,
        role_open_to_all=open_to_all,
        network=network,
        credential_source=credential_source,
        backends=backends,
        topics=await subscriptions.describe_subscriptions(config),
        leftovers=await _collect_leftovers(config, node),
        firewalls=await _collect_firewalls(config, node),
    )
    return [(check, verdict) for check in applicable for verdict in run_check(check, facts)]


def run_check(check: DoctorCheck, facts: DoctorFacts) -> list[DoctorVerdict]:
    """Run one check and return its verdicts. An unavailable fact ends the check with an UNKNOWN verdict."""
    verdicts: list[DoctorVerdict] = []
    try:
        verdicts.extend(check.evaluate(facts))
    except FactUnavailableError as error:
        verdicts.append(unknown(error.reason, error.remedy))
    return verdicts


def uses_aws(config: Config) -> bool:
    """Return whether the configuration uses AWS, through an arbiter, EC2 fencing or a recovery kit."""
    return (
        config.arbiter is not None
        or any(isinstance(level, Ec2Level) for level in config.fencing_levels)
        or any(kits()[setup.kit].aws_services for setup in config.resources.values())
    )


async def _collect_host(config: Config) -> Host | FactUnavailableError:
    try:
        async with asyncio.timeout(COLLECT_TIMEOUT_S):
            return await asyncio.to_thread(read_host, config)
    except TimeoutError:
        return FactUnavailableError(
            f"timed out after {COLLECT_TIMEOUT_S:g} s while reading this host's system files",
            "check for a hung disk or filesystem",
        )


async def _collect_leftovers(config: Config, node: NodeId) -> Leftovers | FactUnavailableError:
    try:
        async with asyncio.timeout(COLLECT_TIMEOUT_S):
            return await asyncio.to_thread(leftovers.find_leftovers, config, node)
    except TimeoutError:
        return FactUnavailableError(
            f"timed out after {COLLECT_TIMEOUT_S:g} s while searching for copies of application data",
            "check for a hung disk or filesystem",
        )


async def _collect_firewalls(config: Config, node: NodeId) -> list[DoctorVerdict] | FactUnavailableError:
    try:
        async with asyncio.timeout(COLLECT_TIMEOUT_S):
            return await asyncio.to_thread(firewall.check_firewalls, firewall.list_needs(config, node))
    except TimeoutError:
        return FactUnavailableError(
            f"timed out after {COLLECT_TIMEOUT_S:g} s while reading the firewall's rules"
        )


async def _collect_network(config: Config, node: NodeId) -> HostNetwork | FactUnavailableError:
    if not uses_aws(config):
        return _NO_AWS
    try:
        async with asyncio.timeout(COLLECT_TIMEOUT_S):
            return await asyncio.to_thread(read_host_network, config, node)
    except TimeoutError:
        return FactUnavailableError(
            f"timed out after {COLLECT_TIMEOUT_S:g} s while reading this host's network settings",
            "check that the DNS resolvers in /etc/resolv.conf respond",
        )


async def _probe_metadata_access(config: Config) -> bool | FactUnavailableError:
    return (
        await asyncio.to_thread(role.unprivileged_user_reaches_imds, METADATA_TIMEOUT_S)
        if uses_aws(config)
        else _NO_AWS
    )


async def _collect_credential_source(config: Config) -> str | FactUnavailableError:
    if not uses_aws(config):
        return _NO_AWS
    try:
        async with asyncio.timeout(COLLECT_TIMEOUT_S):
            return await asyncio.to_thread(role.find_credential_source)
    except TimeoutError:
        return FactUnavailableError(f"the AWS credentials did not load within {COLLECT_TIMEOUT_S:g} s")


async def _collect_cloud(config: Config) -> tuple[Cloud | FactUnavailableError, forwarding.BackendFacts]:
    if not uses_aws(config):
        return _NO_AWS, {}
    aws = config.aws
    session = AwsSession(
        aws.region, connect_timeout_ms=aws.connect_timeout_ms, read_timeout_ms=aws.read_timeout_ms
    )
    addresses = [address for path in config.paths for address in path.addresses.values()]
    with closing(session):
        try:
            async with asyncio.timeout(COLLECT_TIMEOUT_S):
                cloud = await describe_cloud(session, addresses, account.route_devices(config))
                return cloud, await forwarding.describe_backends(session, config, cloud)
        except TimeoutError:
            return FactUnavailableError(
                f"AWS did not respond within {COLLECT_TIMEOUT_S:g} s",
                "run `kage doctor` again when AWS is reachable",
            ), {}
