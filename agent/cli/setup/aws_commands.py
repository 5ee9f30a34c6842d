"""The subcommands that add a host, and name the `kage aws setup` command that it needs."""

from argparse import Namespace

from agent.cli.setup import node
from agent.config.aws_setup import setup_command
from agent.guided import conventions


def add_node(options: Namespace) -> int:
    """Run `kage node add`, and name the set-up that the new host needs."""
    return node.add(options, describe_new_host_step)


def replace_node(options: Namespace) -> int:
    """Run `kage node replace`, and name the set-up that the new host needs."""
    return node.replace(options, describe_new_host_step)


def describe_new_host_step(config_text: str) -> str:
    """Return what the account needs before a new host can join, or "" if the cluster is not on AWS."""
    if not conventions.is_on_aws(config_text):
        return ""
    return (
        "On AWS, the new host first needs the nodes' IAM policy, security group rules and source/dest "
        "setting. If `kage aws setup` prepared the account, run it again with an administrator's credentials "
        f"and any other options that you gave it:\n  {setup_command(config_text)}"
    )
