"""Helpers that define the subcommands of `kage`, their shared options, and the default paths."""

from __future__ import annotations

from argparse import ArgumentParser
from pathlib import Path
from typing import TYPE_CHECKING

from agent.cli.parser.values import duration_ms

if TYPE_CHECKING:
    from argparse import _SubParsersAction

CONFIG = "/etc/kagemusha/cluster.toml"
# Compared by identity to detect that the user did not specify a key file.
KEY_FILE = Path("/etc/kagemusha/cluster.key")
STATE_DIR, RUNTIME_DIR = "/var/lib/kagemusha", "/run/kagemusha"
SOCKET = f"{RUNTIME_DIR}/agent.sock"
CONSOLE_SOCKET = Path("/run/kagemusha-console/agent.sock")
EXITS = (
    "exit codes: 0 success; 1 refused, failed or problems found; 2 invalid usage or configuration; 3 "
    "the agent did not respond; 4 timed out"
)


class CommandGroup:
    """A set of argparse subparsers: the subcommands of `kage`, or the nested actions of one subcommand.

    Every parser in the group inherits the global options from the parent parser `shared`.
    """

    def __init__(self, entries: _SubParsersAction[ArgumentParser], shared: ArgumentParser) -> None:
        # This class is not a dataclass, because that would add 10 ms to every start of `kage`.
        self._entries, self._shared = entries, shared

    def add(self, name: str, run: str, summary: str) -> ArgumentParser:
        """Add a subcommand and return its parser.

        `run` names the handler as `module:function`, where the module is relative to `agent.cli`.
        """
        parser = self._entries.add_parser(
            name, help=summary, description=summary, epilog=EXITS, parents=[self._shared]
        )
        parser.set_defaults(run=run)
        return parser

    def of(self, verb: ArgumentParser, *, required: bool = True) -> CommandGroup:
        """Create the group of nested actions of a subcommand, such as `create` in `kage mirror create`."""
        return CommandGroup(
            verb.add_subparsers(title="actions", metavar="ACTION", required=required), self._shared
        )


def add_hierarchy(verb: ArgumentParser) -> None:
    """Add the positional argument NAME, which selects a hierarchy by its name or by one of its resources."""
    verb.add_argument(
        "name", metavar="NAME", help="the name of a hierarchy, or the tag of any resource in it"
    )


def add_hierarchy_or_all(verb: ArgumentParser, what: str) -> None:
    """Add the optional positional argument NAME, which selects a hierarchy, and its alternative `--all`."""
    verb.add_argument(
        "name", metavar="NAME", nargs="?", help="the name of a hierarchy, or the tag of any resource in it"
    )
    verb.add_argument("--all", action="store_true", help=what)


def add_timeout(verb: ArgumentParser, default: str) -> None:
    """Add `--timeout`, which limits how long the subcommand waits for its operation to complete."""
    verb.add_argument(
        "--timeout",
        type=duration_ms,
        default=default,
        metavar="TIME",
        help=f"how long to wait for the operation to complete (default: {default})",
    )


def add_waiting(verb: ArgumentParser) -> None:
    """Add `--timeout` and `--no-wait` to a subcommand that waits for its operation to complete by default."""
    verb.add_argument(
        "--timeout",
        type=duration_ms,
        metavar="TIME",
        help="how long to wait for the operation to complete (default: until no resource action has "
        "run for 60s)",
    )
    verb.add_argument(
        "--no-wait", action="store_true", help="return as soon as the agent has started the operation"
    )


def add_node(verb: ArgumentParser) -> None:
    """Add `--node` to a subcommand that runs without an agent and so cannot query the local node's name."""
    verb.add_argument(
        "--node", metavar="NODE", help="the name of this node in the configuration (default: the host name)"
    )


def add_file(verb: ArgumentParser) -> None:
    """Add the optional positional argument FILE, for a configuration file that is not installed yet."""
    verb.add_argument(
        "file",
        type=Path,
        nargs="?",
        metavar="FILE",
        help="the configuration file to use (default: the file given by --config)",
    )


def add_package(verb: ArgumentParser, name: str) -> None:
    """Add an optional positional argument for the package of an upgrade, stored under `name`.

    Only the file name is used; the file does not have to exist.
    """
    verb.add_argument(
        name,
        type=Path,
        nargs="?",
        default=Path("kagemusha_VERSION.deb"),
        metavar="FILE",
        help="the .deb or .rpm package to upgrade to (default: %(default)s)",
    )


def add_dry_run(verb: ArgumentParser) -> None:
    """Add `--dry-run` to a subcommand that changes the active configuration or a disk."""
    verb.add_argument(
        "--dry-run", action="store_true", help="show what would be done, without changing anything"
    )


def add_state_dir(verb: ArgumentParser) -> None:
    """Add `--state-dir` to a subcommand that reads or writes the agent's state files directly."""
    verb.add_argument(
        "--state-dir",
        type=Path,
        default=Path(STATE_DIR),
        metavar="DIR",
        help=f"the directory of the agent's persistent state (default: {STATE_DIR})",
    )
