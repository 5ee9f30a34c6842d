"""Completes the arguments of `kage init` with facts about this host. It needs no AWS permission."""

import socket
from collections import Counter
from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from agent.aws import AwsError
from agent.aws.metadata import read_account, read_machine, read_metadata
from agent.aws.session import METADATA_TIMEOUT_S
from agent.config.model import Address
from agent.doctor.contract import FactUnavailableError
from agent.doctor.host_network import look_up_route
from agent.guided.conventions import (
    DEFAULT_PRESET,
    WATCHDOG_DEVICE,
    NewCluster,
    default_node_name,
    is_usable_host_name,
    notice_topic,
)
from agent.guided.steps import StepError
from agent.provision.init_options import InitOptions
from agent.system.addresses import is_local
from agent.system.manual import page
from agent.system.package_hints import install_hint
from agent.terminal import exits


def describe_cluster(options: InitOptions) -> NewCluster:
    """Return the cluster that the arguments describe. Raise StepError if they contradict each other."""
    if options.preset == "fast" and options.watchdog:
        raise StepError(
            "the preset fast is too fast for a watchdog, which counts whole seconds",
            "choose another preset, or add --no-watchdog and configure peer fencing afterwards",
            exits.USAGE,
        )
    others: list[tuple[str, Address]] = [*options.peers, *options.witnesses]
    for _, address in others:
        if is_local(address):
            raise StepError(
                f"{address} is an address of this host",
                "give the other hosts' addresses to --peer and --witness, and run `kage join` on those hosts",
                exits.USAGE,
            )
    host = socket.gethostname().partition(".")[0]
    own = (options.node or (host if is_usable_host_name(host) else ""), _own_address(options, others[0][1]))
    members = [(name or default_node_name(address), address) for name, address in (own, *others)]
    if options.second_path and len(options.second_path) != len(members):
        hint = (
            f"list the second addresses of {', '.join(str(address) for _, address in members)}, in this order"
        )
        raise StepError("--second-path needs one address for each host", hint, exits.USAGE)
    _require_distinct([*members, options.second_path], options.vip)
    node_count = 1 + len(options.peers)
    return NewCluster(
        name=options.name,
        nodes=dict(members[:node_count]),
        witnesses=dict(members[node_count:]),
        vip=options.vip,
        on_aws=_is_on_aws(options.vip, needs_arbiter=len(members) == 2),
        preset=options.preset or DEFAULT_PRESET,
        key_file=options.config.absolute().with_name("cluster.key"),
        watchdog=WATCHDOG_DEVICE if options.watchdog else None,
        port=options.port,
        second_path=tuple(options.second_path),
        notify=tuple(options.notify),
        topic=_find_topic(options.name) if options.notify else "",
    )


def _find_topic(cluster: str) -> str:
    try:
        return notice_topic(cluster, *read_account(METADATA_TIMEOUT_S))
    except AwsError as error:
        raise StepError(
            f"--notify uses Amazon SNS, but this host does not appear to be an EC2 instance ({error.text})",
            f"omit --notify, and add a destination afterwards; see {page('docs/how-to/notifications.md')}",
            exits.USAGE,
        ) from error


def _own_address(options: InitOptions, peer: Address) -> Address:
    """Return `--address`, or else the address from which this host reaches `peer`."""
    given = options.address
    if given is not None:
        if not is_local(given):
            raise StepError(
                f"--address {given} is not an address of this host", "`ip address` lists them", exits.USAGE
            )
        return given
    try:
        source = look_up_route(peer).get("prefsrc")
    except FactUnavailableError as error:
        hint = f"{install_hint('ip')}, or give this host's address with --address"
        raise StepError(str(error), hint) from error
    if source is None:
        raise StepError(f"this host has no route to {peer}", "check the address and this host's network")
    return ip_address(source)


def _require_distinct(members: Sequence[Sequence[str | Address]], vip: Address | None) -> None:
    values = Counter([*(value for member in members for value in member), vip])
    if repeated := [str(value) for value, count in values.items() if count > 1]:
        raise StepError(
            f"{repeated[-1]} is used twice",
            "each node needs its own name and address, and the virtual IP must be the address of no node",
            exits.USAGE,
        )


def _is_on_aws(vip: Address | None, *, needs_arbiter: bool) -> bool:
    """Return whether this host is an EC2 instance. Raise StepError if the cluster cannot work here."""
    try:
        networks = _read_vpc_networks()
    except AwsError as error:
        if needs_arbiter:
            raise StepError(
                "two nodes need a third vote, and the arbiter in DynamoDB is unavailable because this host "
                f"does not appear to be an EC2 instance ({error.text})",
                "add --witness ADDRESS with a third host, which only votes. On EC2, enable IMDSv2",
                exits.USAGE,
            ) from error
        return False
    for network in networks:
        if vip is not None and vip in network:
            raise StepError(
                f"the virtual IP {vip} is inside the VPC's range {network}, so it cannot move between zones",
                "choose an unused private address outside that range",
                exits.USAGE,
            )
    return True


def _read_vpc_networks() -> list[IPv4Network | IPv6Network]:
    """Read the VPC's address ranges from the instance metadata service, or raise AwsError."""
    macs = read_machine(METADATA_TIMEOUT_S).interfaces
    names = [
        f"network/interfaces/macs/{mac}/vpc-ipv{version}-cidr-blocks" for mac in macs for version in (4, 6)
    ]
    blocks = read_metadata(names, METADATA_TIMEOUT_S).values()
    return [ip_network(line) for lines in blocks for line in lines.split()]
