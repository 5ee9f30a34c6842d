"""Parser of `kage protect`, which adds an application to the running cluster."""

from argparse import ArgumentParser, BooleanOptionalAction

from agent.cli.parser import values
from agent.cli.parser.builder import CommandGroup, add_state_dir, add_timeout
from agent.cli.parser.entry_points import add_entry_point_options
from agent.cli.parser.guided import add_plan_options
from agent.cli.parser.snapshots import add_schedule_options


def _protect(commands: CommandGroup) -> None:
    parser = commands.add(
        "protect",
        "procedures.protect:protect",
        "make an application on this node highly available",
    )
    parser.add_argument(
        "service",
        metavar="SERVICE",
        help="a systemd unit such as app.service, or postgresql, mariadb or mysql",
    )
    parser.add_argument(
        "more_services",
        nargs="*",
        default=[],
        metavar="SERVICE",
        help="further units of the same application, in any order",
    )
    parser.add_argument(
        "--check",
        type=values.url,
        metavar="URL",
        help="the first service's health check: http://:PORT/PATH, https://:PORT/PATH or tcp://:PORT",
    )
    parser.add_argument(
        "--name",
        "--hierarchy",
        dest="hierarchy",
        type=values.hierarchy_name,
        metavar="NAME",
        help=(
            "the hierarchy to create, or an existing one for a unit to "
            "join (default: named after the first service)"
        ),
    )
    _add_address_options(parser)
    add_entry_point_options(parser, "point")
    add_schedule_options(parser)
    parser.add_argument(
        "--data",
        type=values.directory,
        action="append",
        default=[],
        metavar="DIRECTORY",
        help="also move this directory to the mirror, even for protected units; may be repeated",
    )
    parser.add_argument(
        "--export",
        type=values.exports,
        action="extend",
        default=[],
        metavar="DIRECTORY=NETWORK,…",
        help="let these networks read and write a replicated directory by NFS; may be repeated",
    )
    parser.add_argument(
        "--mirror",
        type=values.disks,
        metavar="DISK",
        help="move the data to a new mirror on this blank disk of every node, or on NODE=DISK,NODE=DISK",
    )
    parser.add_argument(
        "--mirror-path",
        type=values.folded,
        metavar="PATH",
        help="the comm path on which a new mirror replicates, such as second (default: the first)",
    )
    parser.add_argument(
        "--erase-unrecognised",
        metavar="NODE,…",
        help=(
            "with --mirror, erase these nodes' disks if their content is "
            "unrecognised, as on new encrypted volumes"
        ),
    )
    parser.add_argument(
        "--use-instance-store",
        action="store_true",
        help="with --mirror, accept instance store volumes, which EC2 erases when an instance stops",
    )
    parser.add_argument(
        "--use-local-data",
        action="store_true",
        help="move this node's data to the mirror although a standby has far more",
    )
    parser.add_argument(
        "--accept",
        metavar="FILE[:SETTING]",
        type=values.absolute_path,
        action="append",
        default=[],
        help="let this file or directory, or one setting such as a server ID, differ between nodes",
    )
    parser.add_argument(
        "--follow",
        action=BooleanOptionalAction,
        help="whether the standbys copy changed settings and certificates once they work on the owner "
        "(default: ask on a terminal, otherwise no)",
    )
    parser.add_argument(
        "--test",
        action="store_true",
        help="end with a switchover to a standby and back, which interrupts the service twice",
    )
    add_plan_options(parser)
    add_timeout(parser, "10min")
    add_state_dir(parser)


def _add_address_options(parser: ArgumentParser) -> None:
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument(
        "--vip",
        type=values.virtual_address,
        metavar="ADDRESS",
        help="the virtual IP address (default: the one given to `kage init`)",
    )
    choice.add_argument("--no-vip", action="store_true", help="add no virtual IP address")
    parser.add_argument(
        "--force", action="store_true", help="add the virtual IP address even if it is in use"
    )
    parser.add_argument(
        "--route",
        action=BooleanOptionalAction,
        help=(
            "whether to add a VPC route to the virtual IP address (default: "
            "yes if the cluster is set up for AWS)"
        ),
    )


SUBCOMMANDS = (_protect,)
