"""`kage demo`: start a cluster, kill the node that runs its service, and report what a client experienced."""

import os
import shlex
import time
from argparse import Namespace
from collections.abc import Callable
from contextlib import suppress

import msgspec

from agent.cli.demo import service
from agent.cli.demo.access import CONSOLE_HINT, END_HINT, create_console_link, format_exports, format_kage
from agent.cli.demo.client import INTERVAL_S, Client
from agent.cli.demo.cluster import Cluster, running_cluster
from agent.cli.demo.file_command import demo_file
from agent.cli.demo.layout import HIERARCHY, NODES
from agent.mock.errors import MockError
from agent.system import syscalls
from agent.system.demo_files import POWER_SWITCH
from agent.terminal import exits
from agent.terminal.output import print_error, print_json_line, print_line

USUAL_OUTAGE_S = 3.5  # The default preset waits 2.1 s, and the service starts in well under a second.
_WARM_UP_WRITES = 50

Log = Callable[[str], None]


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the demo, which `--json` prints."""

    killed: str
    owner: str
    outage_s: float
    acknowledged_writes: int
    lost_writes: int


def demo(options: Namespace) -> int:
    """Run `kage demo`. With `--keep` or `--console`, the cluster then runs until it is interrupted."""
    if options.file is None and (options.test is not None or options.policy is not None):
        print_error("--test and --policy need a configuration file", "kage demo cluster.toml --test COMMAND")
        return exits.USAGE
    try:
        _require_pidfds()
        return _demo_counter(options) if options.file is None else demo_file(options)
    except MockError as error:
        print_error(error.problem, error.remedy)
        return exits.REFUSED


def _demo_counter(options: Namespace) -> int:
    log: Log = (lambda _: None) if options.json else print_line
    keep = options.keep or options.console
    log("Starting three agents on this host. They use only loopback and a temporary directory.")
    with running_cluster(console=options.console) as cluster:
        summary = _fail_over(cluster, log)
        log(format_summary(summary))
        if keep:
            _keep_running(cluster, summary, json=options.json)
    if keep:
        log("\nThe demo's processes and files have been removed.")
    elif options.json:
        print_json_line(summary)
    else:
        log("\nNext: `kage demo --keep` lets you try commands, and `--console` adds the web console.")
        log("`kage demo FILE` fails over your own configuration against a mock of AWS.")
        log("To protect a service of your own, start with `kage init`.")
    return exits.REFUSED if summary.lost_writes else exits.OK


def _require_pidfds() -> None:
    try:
        os.close(syscalls.pidfd_open(os.getpid()))
    except OSError as error:
        raise MockError(
            f"the agent needs the system call pidfd_open, which is unavailable here: {error.strerror}",
            "use Linux 5.3 or later (on Windows, WSL 2), and a container runtime that permits the call",
        ) from error


def _fail_over(cluster: Cluster, log: Log) -> Summary:
    """Start the service, kill its node, and wait until the client is served by another node."""
    cluster.wait_for("the agents have a quorum", lambda: _start_service(cluster))
    with Client(cluster.service_port) as client:
        cluster.wait_for("the service responds", lambda: client.observed.acknowledged >= _WARM_UP_WRITES)
        # On a slow host, the service may have moved since the client's last response.
        cluster.wait_for("all nodes are ready", lambda: client.observed.node == _protected_owner(cluster))
        killed = client.observed.node
        log(f"{killed} runs an HTTP counter at {_url(cluster)}, and the other nodes stand by.")
        log(f"A client increments the counter every {INTERVAL_S * 1_000:.0f} ms.")
        log(f"Killing {killed}: its agent and its service get SIGKILL, as in a power cut.")
        cluster.power(killed, "off")
        cluster.wait_for("another node takes over", lambda: client.observed.node != killed)
        enough = client.observed.acknowledged + _WARM_UP_WRITES
        cluster.wait_for("the new owner keeps responding", lambda: client.observed.acknowledged >= enough)
    observed = client.observed
    return Summary(
        killed=killed,
        owner=observed.node,
        outage_s=round(observed.outage_s, 3),
        acknowledged_writes=observed.acknowledged,
        lost_writes=observed.lost,
    )


def _start_service(cluster: Cluster) -> bool:
    """Request the start once all agents respond, and return whether the hierarchy has an owner."""
    if any(cluster.api(node).status().hierarchies[0].owner for node in reversed(NODES)):
        return True
    cluster.api(NODES[0]).bring_in_service(HIERARCHY, NODES[0])
    return False


def _protected_owner(cluster: Cluster) -> str | None:
    """Return the owner if it runs the service with every node's vote, and all nodes are eligible."""
    views = {node: cluster.api(node).status().hierarchies[0] for node in NODES}
    owner = views[NODES[0]].owner
    if owner is None or (authority := views[owner].authority) is None:
        return None
    has_all_votes = [vote.candidate for vote in authority.votes.values()] == [owner] * len(NODES)
    are_eligible = all(node.eligible for view in views.values() for node in view.nodes.values())
    is_running = all(view.nodes[owner].phase == "running" for view in views.values())
    return owner if has_all_votes and are_eligible and is_running else None


def format_summary(summary: Summary) -> str:
    """Return the five lines of the summary, and a note if the outage was unusually long."""
    lines = [
        "",
        f"  Cluster   {len(NODES)} agents with a majority quorum and the preset `balanced`",
        f"  Failure   {summary.killed} was killed while it ran the service",
        f"  Failover  {summary.owner} won the vote and started the service at the same address",
        f"  Outage    {summary.outage_s:.2f} s, as measured by the client",
        (
            f"  Writes    {summary.acknowledged_writes} acknowledged, {summary.lost_writes} lost "
            "(a shared file stands in for a replicated disk)"
        ),
    ]
    if summary.outage_s > USUAL_OUTAGE_S:
        lines.append("\nNote: this host is slow or busy. On an idle host, the outage is a little over 2 s.")
    return "\n".join(lines)


def _keep_running(cluster: Cluster, summary: Summary, *, json: bool) -> None:
    """Restart the killed node, explain how to use the cluster, and wait for an interrupt."""
    cluster.power(summary.killed, "on")
    owner = cluster.wait_for(f"{summary.killed} has rejoined", lambda: _protected_owner(cluster))
    standby = next(node for node in NODES if node != owner)  # It survives a power cut of the owner.
    link = None
    if cluster.console_port:
        port = cluster.console_port + NODES.index(standby)
        link = create_console_link(port, cluster.environment(standby), cluster.wait_for)
    with suppress(KeyboardInterrupt):
        if json:
            access = {"directory": str(cluster.directory), "url": _url(cluster), "console": link}
            print_json_line(
                msgspec.to_builtins(summary) | access | {"environment": cluster.variables(standby)}
            )
        else:
            print_line(_format_instructions(cluster, owner, standby, link))
        while True:
            cluster.require_hosts()
            time.sleep(0.5)


def _format_instructions(cluster: Cluster, owner: str, standby: str, link: str | None) -> str:
    switch, kage = shlex.quote(str(cluster.directory / owner / POWER_SWITCH)), format_kage()
    (third,) = set(NODES) - {owner, standby}
    lines = [
        "\nAll three nodes are running again. In another terminal, try:\n",
        *format_exports(cluster.variables(standby)),
        f"  {kage} status",
        f"  {kage} timeline",
        f"  curl {_url(cluster)}",
        f"  echo off > {switch}    # Cuts the power of {owner}; `echo on` restores it.",
        f"  {kage} switchover {HIERARCHY} --node {third}    # Moves the service.",
        "\nThe status warns that no watchdog is configured. The demo never uses one.",
    ]
    if link:
        lines.append(CONSOLE_HINT.format(kage=kage, link=link))
    lines.append(END_HINT.format(pid=os.getpid()))
    return "\n".join(lines)


def _url(cluster: Cluster) -> str:
    return f"http://{service.ADDRESS}:{cluster.service_port}/"
