"""The table of `kage doctor` checks, and the runner that collects the facts once and evaluates each check.

Invariants:
- A check that lacks a fact reports UNKNOWN with the reason, and does not prevent the other checks from
  running.
- Nothing on the host or in the AWS account is modified.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import dataclass

from agent.aws import AwsSession
from agent.aws.session import METADATA_TIMEOUT_S
from agent.config.model import Config
from agent.config.schema.fencing import Ec2Level
from agent.core.ids import NodeId
from agent.doctor import account, host, limits, networks, role
from agent.doctor.cloud import Cloud
from agent.doctor.collect import describe
from agent.doctor.contract import DoctorVerdict, Untold, told, unknown
from agent.doctor.host import Host, read_host
from recovery_kits.registry import kits

WITHIN_S = 20.0  # Applies separately to inspecting the host and to querying AWS.
_NO_AWS = Untold("this configuration does not use AWS")


@dataclass(frozen=True, kw_only=True)
class DoctorFacts:
    """The inputs of all `kage doctor` checks. A fact that could not be collected holds the error instead."""

    config: Config
    node: NodeId  # The local node.
    host: Host | Untold
    cloud: Cloud | Untold
    role_open_to_all: bool | Untold  # Whether unprivileged users can reach IMDS.


Decide = Callable[[DoctorFacts], Iterable[DoctorVerdict]]


@dataclass(frozen=True)
class DoctorCheck:
    """One requirement that `kage doctor` verifies, with the function that evaluates it."""

    name: str
    group: str  # "host" | "time limits" | "account"
    summary: str  # A statement of the requirement, for the reference manual.
    decide: Decide


def _on_host(decide: Callable[[Host], Iterable[DoctorVerdict]]) -> Decide:
    return lambda facts: decide(told(facts.host))


def _on_limits(decide: Callable[[Config], Iterable[DoctorVerdict]]) -> Decide:
    return lambda facts: decide(facts.config)


def _on_account(decide: Callable[[Config, Cloud], Iterable[DoctorVerdict]]) -> Decide:
    return lambda facts: decide(facts.config, told(facts.cloud))


def _addresses(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    return account.addresses(facts.config, told(facts.cloud), facts.node)


def _metadata(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    in_container = told(facts.host).in_container
    return account.metadata(facts.config, told(facts.cloud), in_container=in_container)


def _watchdog(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    return host.watchdog(facts.config, told(facts.host))


def _kept_addresses(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    return host.kept_addresses(facts.config, facts.node, told(facts.host))


def _metadata_users(facts: DoctorFacts) -> Iterable[DoctorVerdict]:
    return role.metadata_users(facts.role_open_to_all) if calls_aws(facts.config) else ()


ACCOUNT = "account"
CHECKS = (
    DoctorCheck("clock", "host", "the system clock is synchronised (chrony, NTP)", _on_host(host.clock)),
    DoctorCheck(
        "configuration-file",
        "host",
        "only root can modify cluster.toml and the fencing and notification programs, which run as root",
        _on_host(host.configuration_file),
    ),
    DoctorCheck(
        "last-means",
        "host",
        "this node can self-fence immediately, without resetting anything but itself",
        _on_host(host.last_means),
    ),
    DoctorCheck(
        "watchdog",
        "host",
        "the watchdog device is available after every boot, and systemd does not use it",
        _watchdog,
    ),
    DoctorCheck(
        "kept-addresses",
        "host",
        "systemd-networkd and NetworkManager do not remove virtual IP addresses",
        _kept_addresses,
    ),
    DoctorCheck(
        "metadata-users",
        "host",
        "only root and explicitly allowed users can get the node's IAM role credentials from IMDS",
        _metadata_users,
    ),
    DoctorCheck(
        "aws-limits",
        "time limits",
        "each action's timeout is longer than its AWS calls and configured waits can take",
        _on_limits(limits.aws_limits),
    ),
    DoctorCheck(
        "recovery-windows",
        "time limits",
        "recovery_window is long enough for repeated failures to cause a failover",
        _on_limits(limits.recovery_windows),
    ),
    DoctorCheck(
        "cold-starts",
        "time limits",
        'with quorum = "none", startup_grace is at least as long as dead_after',
        _on_limits(limits.cold_starts),
    ),
    DoctorCheck(
        "addresses",
        ACCOUNT,
        "all comm path addresses of a node belong to ENIs of one running EC2 instance",
        _addresses,
    ),
    DoctorCheck(
        "zones",
        ACCOUNT,
        "the nodes of each hierarchy span more than one availability zone",
        _on_account(account.zones),
    ),
    DoctorCheck(
        "metadata", ACCOUNT, "IMDS is enabled, and its hop limit is high enough for the agent", _metadata
    ),
    DoctorCheck("profiles", ACCOUNT, "every node has an IAM instance profile", _on_account(account.profiles)),
    DoctorCheck(
        "security-groups",
        ACCOUNT,
        "the security groups allow heartbeat, peer message and mirror traffic between all nodes, in both "
        "directions",
        _on_account(networks.security_groups),
    ),
    DoctorCheck(
        "source-checks",
        ACCOUNT,
        "the source/destination check is disabled on every ENI that a route resource can point to",
        _on_account(account.source_checks),
    ),
    DoctorCheck(
        "virtual-addresses",
        ACCOUNT,
        "the destination of each route resource is outside the VPC's CIDR blocks",
        _on_account(account.virtual_addresses),
    ),
    DoctorCheck(
        "client-routes",
        ACCOUNT,
        "every configured route table is associated with a subnet",
        _on_account(account.client_routes),
    ),
)


async def examine(config: Config, node: NodeId) -> list[tuple[DoctorCheck, DoctorVerdict]]:
    """Collect the facts, run the checks, and return all verdicts in the order of `CHECKS`.

    `node` is the local node. The AWS account checks are skipped if the configuration does not use AWS.
    """
    applicable = [check for check in CHECKS if check.group != ACCOUNT or calls_aws(config)]
    host_facts, cloud_facts, open_to_all = await asyncio.gather(
        _host(config), _cloud(config), _role_open_to_all(config)
    )
    facts = DoctorFacts(
        config=config, node=node, host=host_facts, cloud=cloud_facts, role_open_to_all=open_to_all
    )
    return [(check, verdict) for check in applicable for verdict in decide(check, facts)]


def decide(check: DoctorCheck, facts: DoctorFacts) -> list[DoctorVerdict]:
    """Run one check and return its verdicts. An unavailable fact ends the check with an UNKNOWN verdict."""
    verdicts: list[DoctorVerdict] = []
    try:
        verdicts.extend(check.decide(facts))
    except Untold as error:
        verdicts.append(unknown(error.why, error.step))
    return verdicts


def calls_aws(config: Config) -> bool:
    """Return whether the configuration uses AWS, through an arbiter, EC2 fencing or a recovery kit."""
    return (
        config.arbiter is not None
        or any(isinstance(level, Ec2Level) for level in config.fencing_levels)
        or any(kits()[setup.kit].aws_services for setup in config.resources.values())
    )


async def _host(config: Config) -> Host | Untold:
    try:
        async with asyncio.timeout(WITHIN_S):
            return await asyncio.to_thread(read_host, config)
    except TimeoutError:
        return Untold(
            f"timed out after {WITHIN_S:g} s while reading this host's system files",
            "check for a hung disk or filesystem",
        )


async def _role_open_to_all(config: Config) -> bool | Untold:
    return await asyncio.to_thread(role.others_reach_it, METADATA_TIMEOUT_S) if calls_aws(config) else _NO_AWS


async def _cloud(config: Config) -> Cloud | Untold:
    if not calls_aws(config):
        return _NO_AWS
    aws = config.aws
    session = AwsSession(
        aws.region, connect_timeout_ms=aws.connect_timeout_ms, read_timeout_ms=aws.read_timeout_ms
    )
    addresses = [address for path in config.paths for address in path.addresses.values()]
    with closing(session):
        try:
            async with asyncio.timeout(WITHIN_S):
                return await describe(session, addresses, account.devices(config))
        except TimeoutError:
            return Untold(
                f"AWS did not respond within {WITHIN_S:g} s", "run `kage doctor` again when AWS is reachable"
            )
