"""Parser of `kage mirror restore`, which restores, mounts or tests a backup."""

from agent.cli.parser.builder import CommandGroup, add_state_dir
from agent.cli.parser.values import directory, duration_ms, folded, initialization_rate


def add_restore(actions: CommandGroup) -> None:
    """Add the action `restore` to the subcommand `kage mirror`."""
    action = actions.add(
        "restore",
        "procedures.restore:run_restore",
        "replace a hierarchy's data with a backup, or mount or test a backup",
    )
    action.add_argument("hierarchy", metavar="HIERARCHY", help="the name of the hierarchy")
    action.add_argument(
        "--backup",
        type=folded,
        metavar="ID",
        help="the backup, or the data that an earlier restore has kept (default: the newest complete backup)",
    )
    action.add_argument(
        "--from-cluster", metavar="NAME", help="use the backups of another cluster in this region"
    )
    modes = action.add_mutually_exclusive_group()
    modes.add_argument(
        "--to", type=directory, metavar="DIRECTORY", help="only mount the backup there, read-only"
    )
    modes.add_argument("--test", action="store_true", help="only check the backup; run this on a standby")
    modes.add_argument(
        "--release",
        action="store_true",
        help="unmount the backup of --to; with --backup, give up the data that a restore has kept",
    )
    action.add_argument(
        "--new-filesystem",
        action="store_true",
        help="erase a damaged filesystem and restore to a fresh one, after a snapshot of the present disk",
    )
    action.add_argument(
        "--added",
        choices=("keep", "set-aside"),
        metavar="keep|set-aside",
        help="keep or empty the directories and mirrors that were added after the backup",
    )
    action.add_argument(
        "--initialization-rate",
        type=initialization_rate,
        metavar="MIB_PER_S",
        help="have EBS load the backup at this rate, from 100 to 300, which AWS bills by the backup's size",
    )
    action.add_argument(
        "--dry-run",
        action="store_true",
        help="only read the backup through a temporary volume, and show the plan",
    )
    action.add_argument(
        "--command",
        dest="test_command",
        metavar="TEXT",
        help="with --test, a shell command that must succeed; it finds the backup at the data's usual paths "
        "(default: the schedule's test_command)",
    )
    action.add_argument(
        "--timeout",
        type=duration_ms,
        default="6h",
        metavar="TIME",
        help="the time after which a test or check of the backup is abandoned (default: %(default)s)",
    )
    action.add_argument("--yes", action="store_true", help="restore without asking for the hierarchy's name")
    add_state_dir(action)
