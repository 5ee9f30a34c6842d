"""The overview that `kage` and `kage --help` print: the subcommands, grouped by task.

The module is imported only when the overview is needed.
"""

from argparse import ArgumentParser

from agent.cli.parser.introspection import iter_subcommands

# Each subcommand with a description that fits on one line. A test checks that no listed one is missing.
GROUPS: dict[str, dict[str, str]] = {
    "Daily use": {
        "status": "show what runs where, and what needs attention",
        "switchover": "move a hierarchy to a standby",
        "start": "start a hierarchy or a resource",
        "stop": "stop a hierarchy or a resource",
        "restart": "restart a hierarchy or a resource on the same node",
        "events": "show what happened in the cluster",
        "logs": "show this node's log, with the output of scripts",
        "maintenance": "suspend or resume automatic recovery and failover",
        "console": "sign in to the web console",
    },
    "Get started": {
        "demo": "watch a failover on this host, without root or AWS",
        "init": "create a cluster on its first node",
        "aws": "prepare the AWS account for a cluster, or undo that",
        "join": "join a cluster from another node",
        "protect": "make a service highly available",
    },
    "Diagnose and repair": {
        "explain": "explain why a hierarchy runs where it does",
        "doctor": "check this host and the AWS account",
        "recover": "retry a failed resource, and clear its failures",
        "confirm": "approve or reject a pending failover",
        "tasks": "list the actions that wait for approval",
        "accept": "approve a task",
        "deny": "reject a task",
        "quorum": "continue after a majority is permanently lost",
        "support": "collect a support bundle",
        "replay": "replay an agent's decision journal",
    },
    "Test and monitor": {
        "ready": "show whether the standbys can take over",
        "plan": "predict the effect of a failure or an operation",
        "drill": "cause a real failure, and measure the outage",
        "timeline": "show how long each step of a failover took",
        "report": "show a month's availability and outages",
        "metrics": "print Prometheus metrics",
        "notify": "test the delivery of notifications",
        "is-active": "exit with 0 if a hierarchy runs on this node",
        "lab": "test the Terraform lab",
    },
    "Configure": {
        "config": "show, edit, apply or roll back the configuration",
        "check": "validate a configuration file",
        "extend": "let another node run a hierarchy",
        "unextend": "remove a node from a hierarchy",
        "unprotect": "return a service to systemd, with its data",
        "cluster": "destroy the cluster, and keep its services",
        "kit": "list, create and test recovery kits",
        "iam-policy": "print the IAM policy that the cluster needs",
        "import-lifekeeper": "convert a LifeKeeper configuration",
    },
    "Nodes and data": {
        "node": "list, add, remove or replace nodes",
        "leave": "move everything off this node before a shutdown",
        "mirror": "control replicated disks; back up or restore data",
        "backup": "back up or restore the configuration, not the data",
        "keygen": "create or rotate the cluster key",
        "upgrade": "print the steps of a rolling upgrade",
    },
    "Load balancers and pools": {
        "pools": "show the pools and their backends",
        "pool": "start, stop or roll the instances of a pool",
        "drain": "stop sending new clients to a backend",
        "rule": "turn a load balancer rule on or off",
        "cache": "purge the cached responses of a pool",
        "classes": "show the response times of the request classes",
    },
    "Other": {
        "help": "show the help of a subcommand",
        "version": "print the version",
        "completion": "print a shell completion script",
        "agent": "run the agent (used by the systemd unit)",
    },
}


def grouped_subcommands(parser: ArgumentParser) -> dict[str, dict[str, str]]:
    """Return the listed subcommands of `parser` and their short descriptions, by the title of their group."""
    listed = {command.name for command in iter_subcommands(parser) if not command.alias_of}
    return {
        title: {name: text for name, text in group.items() if name in listed}
        for title, group in GROUPS.items()
    }


def format_overview(parser: ArgumentParser) -> str:
    """Return the description of `kage`, followed by its subcommands in groups."""
    groups = grouped_subcommands(parser)
    width = max(len(name) for group in groups.values() for name in group)
    lines = [
        "Manage a Kagemusha high-availability cluster of EC2 instances. A hierarchy is",
        "a service: a group of resources that fail over together.",
    ]
    for title, group in groups.items():
        lines += ["", f"{title}:", *(f"  {name:<{width}}  {text}" for name, text in group.items())]
    return "\n".join([*lines, "", "`kage help SUBCOMMAND` shows the arguments and options of a subcommand."])
