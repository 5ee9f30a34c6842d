"""The table of checks, and the run that looks once and lets each of them decide.

A check that misses a fact is UNKNOWN and says why; it never ends the others, and nothing is changed.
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

WITHIN_S = 20.0  # each: looking at the host, asking AWS
_NO_AWS = Untold("nothing in this configuration uses AWS")


@dataclass(frozen=True, kw_only=True)
class DoctorFacts:
    """What the checks decide by."""

    config: Config
    node: NodeId  # this machine
    host: Host | Untold
    cloud: Cloud | Untold
    role_open_to_all: bool | Untold


Decide = Callable[[DoctorFacts], Iterable[DoctorVerdict]]


@dataclass(frozen=True)
class DoctorCheck:
    """One thing that must be so."""

    name: str
    group: str  # "host" | "time limits" | "account"
    summary: str  # what must be so, for the documentation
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
    DoctorCheck("clock", "host", "the clock is synchronised (chrony, NTP)", _on_host(host.clock)),
    DoctorCheck(
        "configuration-file",
        "host",
        "only root can change cluster.toml and the programs of fencing and notices, which run as root",
        _on_host(host.configuration_file),
    ),
    DoctorCheck(
        "last-means", "host", "this node can fence itself at once, and only itself", _on_host(host.last_means)
    ),
    DoctorCheck(
        "watchdog", "host", "the watchdog is there at every boot, and systemd doesn't use it", _watchdog
    ),
    DoctorCheck(
        "kept-addresses",
        "host",
        "systemd-networkd and NetworkManager leave virtual addresses alone",
        _kept_addresses,
    ),
    DoctorCheck(
        "metadata-users",
        "host",
        "root, and whom you name, can get the node's role from IMDS, and nobody else here",
        _metadata_users,
    ),
    DoctorCheck(
        "aws-limits",
        "time limits",
        "no action's limit is shorter than its calls to AWS and what it waits for",
        _on_limits(limits.aws_limits),
    ),
    DoctorCheck(
        "recovery-windows",
        "time limits",
        "repeated failures fit into recovery_window",
        _on_limits(limits.recovery_windows),
    ),
    DoctorCheck(
        "cold-starts",
        "time limits",
        'with quorum = "none", startup_grace isn\'t shorter than dead_after',
        _on_limits(limits.cold_starts),
    ),
    DoctorCheck(
        "addresses", ACCOUNT, "every comm path's address is an ENI's of the node's one instance", _addresses
    ),
    DoctorCheck(
        "zones", ACCOUNT, "a hierarchy's nodes are in several availability zones", _on_account(account.zones)
    ),
    DoctorCheck("metadata", ACCOUNT, "IMDS is on, its hop limit reaches the agent", _metadata),
    DoctorCheck("profiles", ACCOUNT, "every node has an instance profile", _on_account(account.profiles)),
    DoctorCheck(
        "security-groups",
        ACCOUNT,
        "heartbeats, messages and mirrors get through, out of each node and into each",
        _on_account(networks.security_groups),
    ),
    DoctorCheck(
        "source-checks",
        ACCOUNT,
        "the source/dest check is off where routes lead, on every node",
        _on_account(account.source_checks),
    ),
    DoctorCheck(
        "virtual-addresses",
        ACCOUNT,
        "what routes lead to is outside the VPC's ranges",
        _on_account(account.virtual_addresses),
    ),
    DoctorCheck(
        "client-routes",
        ACCOUNT,
        "every configured route table serves a subnet",
        _on_account(account.client_routes),
    ),
)


async def examine(config: Config, node: NodeId) -> list[tuple[DoctorCheck, DoctorVerdict]]:
    """Look, and decide: all verdicts in the order of the table. `node` is this machine."""
    wanted = [check for check in CHECKS if check.group != ACCOUNT or calls_aws(config)]
    host_facts, cloud_facts, open_to_all = await asyncio.gather(
        _host(config), _cloud(config), _role_open_to_all(config)
    )
    facts = DoctorFacts(
        config=config, node=node, host=host_facts, cloud=cloud_facts, role_open_to_all=open_to_all
    )
    return [(check, verdict) for check in wanted for verdict in decide(check, facts)]


def decide(check: DoctorCheck, facts: DoctorFacts) -> list[DoctorVerdict]:
    """What one check says; UNKNOWN with the reason where a fact is missing."""
    verdicts: list[DoctorVerdict] = []
    try:
        verdicts.extend(check.decide(facts))
    except Untold as gap:
        verdicts.append(unknown(gap.why, gap.step))
    return verdicts


def calls_aws(config: Config) -> bool:
    """Whether any kit, the arbiter or fencing does; else the account isn't asked about."""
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
        return Untold(f"this machine's files could not be read within {WITHIN_S:g} s", "find out what hangs")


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
            return Untold(f"AWS didn't answer within {WITHIN_S:g} s", "try again when it does")
