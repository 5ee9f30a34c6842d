"""Parser of `kage aws`, which prepares an AWS account from an administrator's workstation."""

from __future__ import annotations

import re
from argparse import ArgumentTypeError
from typing import TYPE_CHECKING

from agent.cli.parser import values
from agent.cli.parser.builder import CommandGroup
from agent.cli.parser.guided import add_plan_options

if TYPE_CHECKING:
    from agent.config.model import Address


def _aws(commands: CommandGroup) -> None:
    group = commands.add("aws", "guided.aws.setup:set_up", "prepare an AWS account for a cluster")
    parser = commands.add_actions(group).add(
        "setup",
        "guided.aws.setup:set_up",
        "add a cluster's arbiter, IAM policy and network settings to an AWS account; run this with an "
        "administrator's credentials",
    )
    parser.add_argument("name", type=_name, metavar="NAME", help="the cluster's name, as in `kage init`")
    parser.add_argument(
        "--nodes",
        type=_addresses,
        action="extend",
        required=True,
        metavar="IP,IP",
        help="the private addresses of the nodes, by which their EC2 instances are found",
    )
    parser.add_argument(
        "--vip",
        type=_address,
        metavar="IP",
        help="the virtual IP, which must be outside the VPC's CIDR blocks",
    )
    parser.add_argument(
        "--witness",
        type=_addresses,
        action="extend",
        default=[],
        metavar="IP",
        help="the private address of a witness, if `kage init` was given one",
    )
    parser.add_argument(
        "--route-tables",
        type=lambda text: [table.strip() for table in text.split(",")],
        action="extend",
        default=[],
        metavar="ID,ID",
        help="the route tables of the clients' subnets (default: all that the VPC uses)",
    )
    parser.add_argument(
        "--port",
        type=int,
        default=7400,
        metavar="PORT",
        help="the port between the nodes, as in `kage init` (default: %(default)s)",
    )
    parser.add_argument("--vpc", metavar="ID", help="the nodes' VPC, if several VPCs have their addresses")
    parser.add_argument(
        "--region",
        type=values.region,
        metavar="REGION",
        help="the nodes' region (default: as for the AWS CLI)",
    )
    parser.add_argument("--profile", metavar="PROFILE", help="the AWS profile (default: as for the AWS CLI)")
    parser.add_argument(
        "--print-commands",
        action="store_true",
        help="print the equivalent AWS CLI commands, without changing anything",
    )
    add_plan_options(parser)


def _name(text: str) -> str:
    if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}", text):
        return text
    raise ArgumentTypeError(
        f'invalid cluster name "{text}": expected at most 63 letters, digits, "-", "_" or "."'
    )


def _address(text: str) -> Address:
    from ipaddress import ip_address  # noqa: PLC0415 (a lazy import keeps startup fast)

    try:
        return ip_address(text.strip())
    except ValueError:
        raise ArgumentTypeError(
            f'invalid address "{text}": expected an IP address, such as 10.0.3.4'
        ) from None


def _addresses(text: str) -> list[Address]:
    return [_address(part) for part in text.split(",")]


SUBCOMMANDS = (_aws,)
