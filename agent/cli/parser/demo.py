"""Parser of `kage demo`, which shows a failover on the local host."""

from pathlib import Path

from agent.cli.parser.builder import CommandGroup


def _demo(commands: CommandGroup) -> None:
    parser = commands.add(
        "demo",
        "demo.command:demo",
        "watch a failover on this host, also of your own file, without root or AWS",
    )
    parser.add_argument(
        "file",
        nargs="?",
        type=Path,
        metavar="FILE",
        help="a cluster.toml to fail over against a mock of AWS (default: a built-in HTTP counter)",
    )
    parser.add_argument(
        "--test",
        metavar="COMMAND",
        help="with FILE, run this shell command on a client of the mock VPC after each step",
    )
    parser.add_argument(
        "--policy",
        type=Path,
        metavar="POLICY",
        help="with FILE, enforce this IAM policy document instead of the output of `kage iam-policy`",
    )
    parser.add_argument(
        "--keep",
        action="store_true",
        help="after the failover, keep the cluster running until Ctrl-C, and show how to use it",
    )
    parser.add_argument("--console", action="store_true", help="like --keep, and also start the web console")


SUBCOMMANDS = (_demo,)
