"""Parser of `kage demo`, which shows a failover on the local host."""

from __future__ import annotations

from agent.cli.parser.builder import CommandGroup


def _demo(commands: CommandGroup) -> None:
    parser = commands.add(
        "demo", "demo.command:demo", "watch a failover between three agents on this host, without root or AWS"
    )
    parser.add_argument(
        "--keep",
        action="store_true",
        help="after the failover, keep the cluster running until Ctrl-C, and show how to use it",
    )
    parser.add_argument("--console", action="store_true", help="like --keep, and also start the web console")


SUBCOMMANDS = (_demo,)
