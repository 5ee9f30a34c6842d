"""`kage aws setup`: add what a cluster needs to an AWS account, without reading `cluster.toml`."""

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace

from agent.config.errors import ConfigError
from agent.config.model import Address
from agent.guided.conventions import NewCluster, default_node_name, notice_topic
from agent.guided.steps import Outcome, StepError, run_plan
from agent.provision.aws import access, alerts, execution, identity, network, outside_clients, terraform
from agent.provision.aws.account import Account
from agent.provision.aws.change import Change
from agent.provision.aws.discovery import Site, discover, discover_second_path
from agent.provision.aws.items.vpc import Member
from agent.provision.aws.options import SetupOptions
from agent.provision.aws.record import UNRECORDED, Record, read_records
from agent.system.manual import page
from agent.terminal import exits
from agent.terminal.output import print_error, print_line, print_text


def set_up(options: SetupOptions) -> int:
    """Plan the changes to the account, and then apply them or print them as commands or code."""
    try:
        cluster = _new_cluster(options)
        with closing(Account(options.region, options.profile, dict(options.tags))) as account:
            new_role = access.role_name(cluster.name) if options.create_role else ""
            site = discover(account, options.nodes, options.witness, options.vpc, new_role=new_role)
            identity.require_own(account, site, cluster)
            cluster = _complete(account, site, cluster, options)
            changes = list(_plan(account, site, cluster, options))
            for text, hint in _warnings(site, cluster.vip):
                print_error(f"warning: {text}", hint)
            alerts.warn_of_subscriptions(account, (item for change in changes for item in change.existing))
            subject = f"{cluster.name} in {site.vpc} ({account.region}, account {site.account})"
            notes = [*alerts.notes(cluster), _client_note(site, cluster.vip)]
            if options.format == "terraform":
                notes += [network.ENDPOINT_EFFECT] if options.create_endpoint else []
                return print_text(terraform.render(account, subject, changes, notes), json=options.json)
            changes = _resolve(account, site, cluster.name, changes)
            if options.print_commands or options.format == "commands":
                return print_text(execution.script(account, changes, notes), json=options.json)
            outcome = run_plan(f"Plan for {subject}:", execution.steps(account, changes), options)
    except StepError as error:
        return error.report()
    except ConfigError as error:
        print_error(f"these arguments do not describe a valid cluster: {error}")
        return exits.USAGE
    if not options.json:
        print_line("\n" + "\n\n".join(notes))
        if outcome is not Outcome.DRY_RUN:
            print_line("Next: run `sudo kage join` on each node that has not joined the cluster yet.")
    return exits.OK


def _new_cluster(options: SetupOptions) -> NewCluster:
    """Return the cluster that `kage init` creates from the same arguments."""
    hosts: list[Address] = [*options.nodes, *options.witness]
    addresses = [*hosts, *([options.vip] if options.vip else [])]
    if len(options.nodes) < 2:
        hint = "list the private addresses of all nodes, as in --nodes 10.0.3.4,10.0.6.4"
        raise StepError("a cluster needs at least two nodes", hint, exits.USAGE)
    if repeated := [address for address in addresses if addresses.count(address) > 1]:
        hint = "the nodes, the witnesses and the virtual IP each need their own address"
        raise StepError(f"the address {repeated[0]} is given twice", hint, exits.USAGE)
    if len({address.version for address in hosts}) > 1:
        raise StepError("the nodes mix IPv4 and IPv6 addresses", "use one IP version", exits.USAGE)
    if options.route_tables and not options.vip:
        raise StepError("--route-tables has no effect without a virtual IP", "add --vip", exits.USAGE)
    return NewCluster(
        name=options.name,
        nodes={default_node_name(address): address for address in options.nodes},
        witnesses={default_node_name(address): address for address in options.witness},
        vip=options.vip,
        port=options.port,
    )


def _complete(account: Account, site: Site, cluster: NewCluster, options: SetupOptions) -> NewCluster:
    """Return the cluster with the settings that depend on the account."""
    if options.notify:
        topic = notice_topic(cluster.name, site.account, account.region)
        cluster = replace(cluster, notify=tuple(options.notify), topic=topic)
    # A cluster that has grown to an odd size keeps its arbiter until the operator removes that.
    if not cluster.has_arbiter and access.has_own_table(account, site, cluster.name):
        cluster = replace(cluster, keeps_arbiter=True)
    permissions = outside_clients.plan_permissions(account, site, cluster, options)
    return replace(
        cluster, permissions=permissions + access.plan_backups(account, site, cluster.name, options)
    )


def _plan(account: Account, site: Site, cluster: NewCluster, options: SetupOptions) -> Iterator[Change]:
    if cluster.has_arbiter:
        yield access.plan_table(account, cluster.name)
    if options.create_endpoint:
        if not cluster.has_arbiter:
            text = (
                "--create-endpoint has no use, because a cluster with an odd number of hosts has no arbiter"
            )
            raise StepError(text, "omit the option", exits.USAGE)
        yield from network.plan_endpoints(account, site, cluster.name)
    yield from alerts.plan(account, cluster)
    # IAM changes take several seconds to propagate, so they precede the network's.
    if options.create_role or options.format == "terraform":
        yield from access.plan_role(account, site, cluster.name)
    yield from access.plan_policies(account, site, cluster)
    if cluster.vip:
        yield network.plan_route_tables(site, cluster.name, cluster.vip, options.route_tables)
        yield from network.plan_source_dest_checks(site)
    if options.second_path:
        second = discover_second_path(account, site, options.second_path, access.role_name(cluster.name))
        for change in network.plan_rules(second, cluster.name, cluster.port):
            yield replace(change, summary=f"{change.summary}, for the second comm path")
    # The rules come last, because they let a waiting invitation through, after which the agents start.
    yield from network.plan_rules(site, cluster.name, cluster.port)


def _resolve(account: Account, site: Site, cluster: str, changes: Sequence[Change]) -> list[Change]:
    """Return the changes with all their requests, each preceded by those that record its items."""
    changes = [replace(change, requests=tuple(change.plan_requests(account))) for change in changes]
    try:
        records = read_records(account)
    except StepError as error:  # The set-up also repairs a cluster, so it must not depend on the record.
        print_error(f"warning: {UNRECORDED}", error.text)
        return changes
    record = Record(site.vpc, cluster)
    alerts.require_own_alarm(changes, record, records)
    if record in records:
        record = records[records.index(record)]
        existing = [item for change in changes for item in change.existing]
        alerts.warn_of_subscriptions(account, (item for item in record.items if item not in existing))
        if lost := access.find_lost_actions(account, changes, record.items):
            print_error(
                f"warning: the policy has lost {', '.join(lost)}, which this command does not restore",
                "add the options of the earlier set-ups, such as --vip, --notify or --target-group",
            )
    elif not any(change.requests for change in changes):
        return changes  # Terraform or an earlier release has made all of this set-up.
    members = tuple(
        Member(host.instance, host.interface.id, str(host.address), host.role or "")
        for host in (*site.nodes, *site.witnesses)
    )
    neighbours = sorted(other.cluster for other in records if not set(members).isdisjoint(other.items))
    if neighbours and record not in records:
        text = f"warning: these hosts are already set up for {', '.join(neighbours)}"
        print_error(text, f"check the name, unless {cluster} is another cluster")
    first = Change(f"record for `kage aws teardown` in Parameter Store, {record.path}", pending=members)
    return [
        replace(
            change,
            requests=(*record.add(account, record.claim(change, records), UNRECORDED), *change.requests),
        )
        for change in (first, *changes)
    ]


def _warnings(site: Site, vip: Address | None) -> Iterator[tuple[str, str]]:
    if len({node.zone for node in site.nodes}) == 1:
        yield (
            f"all nodes are in {site.nodes[0].zone}, so an outage of that zone stops the service",
            "launch one of the nodes in another availability zone",
        )
    if site.role_sharers:
        count = len(site.role_sharers)
        others = site.role_sharers[0] + (f" and {count - 1} more" if count > 1 else "")
        guide = page("docs/tutorials/aws.md")
        yield (
            f"the nodes share their IAM role with other instances ({others}), which could vote and route too",
            f"terminate a replaced host, or give the nodes a role of their own; see {guide}",
        )
    if vip and (routes := network.shadowed_routes(site, vip)):
        yield (
            f"the virtual IP {vip} is inside a network that the VPC routes elsewhere: {', '.join(routes)}",
            "make sure that no host in that network has this address, because the VPC will not reach it",
        )


def _client_note(site: Site, vip: Address | None) -> str:
    groups = sorted({group for node in site.nodes for group in node.interface.groups})
    return (
        f"This command does not give clients access{f' to {vip}' if vip else ''}. Allow your service's "
        f"port from the clients in the nodes' security groups ({', '.join(groups)}) yourself."
    )
