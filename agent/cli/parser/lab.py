"""Parser of `kage lab`, which tests the Terraform lab from a workstation."""

from pathlib import Path

from agent.cli.parser.builder import CommandGroup
from agent.cli.parser.values import duration_ms


def _lab(commands: CommandGroup) -> None:
    group = commands.add("lab", "lab.check:check", "test the Terraform lab in your AWS account")
    parser = commands.add_actions(group).add(
        "check",
        "lab.check:check",
        "run a switchover, a forced stop and a partition in the lab, and report a client's outages",
    )
    parser.add_argument(
        "directory",
        type=Path,
        nargs="?",
        default=Path(),
        metavar="DIR",
        help="the directory in which the lab was applied (default: the current directory)",
    )
    parser.add_argument("--yes", action="store_true", help="start without asking for confirmation")
    parser.add_argument(
        "--dry-run", action="store_true", help="verify the lab and show the plan, without changing anything"
    )
    parser.add_argument(
        "--undo", action="store_true", help="only restore the lab after a check that was killed"
    )
    parser.add_argument(
        "--report",
        type=Path,
        metavar="PATH",
        help="write the report to PATH.txt and PATH.json (default: lab-check-TIME in DIR)",
    )
    parser.add_argument(
        "--timeout",
        type=duration_ms,
        default="5min",
        metavar="TIME",
        help="how long to wait for the service to return after each fault (default: 5min)",
    )
    parser.add_argument(
        "--rejoin-timeout",
        type=duration_ms,
        default="30min",
        metavar="TIME",
        help="how long to wait for a node to boot and resync its replica (default: 30min)",
    )


SUBCOMMANDS = (_lab,)
