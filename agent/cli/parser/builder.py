"""What verbs are made of: their place in the command line, and options that several of them take."""

from __future__ import annotations

from argparse import ArgumentParser
from pathlib import Path
from typing import TYPE_CHECKING

from agent.cli.parser.values import duration_ms

if TYPE_CHECKING:
    from argparse import _SubParsersAction

CONFIG = "/etc/kagemusha/cluster.toml"
KEY_FILE = Path("/etc/kagemusha/cluster.key")  # this very object: none was named
STATE_DIR, RUNTIME_DIR = "/var/lib/kagemusha", "/run/kagemusha"
SOCKET = f"{RUNTIME_DIR}/agent.sock"
CONSOLE_SOCKET = Path("/run/kagemusha-console/agent.sock")
EXITS = (
    "exit codes: 0 good, 1 refused, failed or findings, 2 usage or invalid configuration, "
    "3 no agent answers, 4 timed out"
)


class CommandGroup:
    """The verbs of `kage`, or the actions of one verb; each takes the `shared` options."""

    def __init__(self, entries: _SubParsersAction[ArgumentParser], shared: ArgumentParser) -> None:
        self._entries, self._shared = entries, shared  # no dataclass: it would take 10 ms of each start

    def add(self, name: str, run: str, summary: str) -> ArgumentParser:
        """One more; `run` is the function in agent.cli that runs it, as `module:function`."""
        added = self._entries.add_parser(
            name, help=summary, description=summary, epilog=EXITS, parents=[self._shared]
        )
        added.set_defaults(run=run)
        return added

    def of(self, verb: ArgumentParser, *, required: bool = True) -> CommandGroup:
        """The actions of a verb."""
        return CommandGroup(
            verb.add_subparsers(title="actions", metavar="ACTION", required=required), self._shared
        )


def add_hierarchy(verb: ArgumentParser) -> None:
    """For verbs about one hierarchy."""
    verb.add_argument("name", metavar="NAME", help="the hierarchy, or a resource in it")


def add_hierarchy_or_all(verb: ArgumentParser, what: str) -> None:
    """For verbs about one hierarchy, or everything."""
    verb.add_argument("name", metavar="NAME", nargs="?", help="the hierarchy, or a resource in it")
    verb.add_argument("--all", action="store_true", help=what)


def add_timeout(verb: ArgumentParser, default: str) -> None:
    """For verbs that wait for what becomes of them."""
    verb.add_argument(
        "--timeout",
        type=duration_ms,
        default=default,
        metavar="TIME",
        help=f"how long to wait (default {default})",
    )


def add_waiting(verb: ArgumentParser) -> None:
    """For verbs that wait for what becomes of them, and needn't."""
    verb.add_argument(
        "--timeout",
        type=duration_ms,
        metavar="TIME",
        help="how long to wait (default: until no action has run for 60s)",
    )
    verb.add_argument("--no-wait", action="store_true", help="return once the agent has begun")


def add_node(verb: ArgumentParser) -> None:
    """For verbs that work without an agent, which would know."""
    verb.add_argument("--node", metavar="NODE", help="this node's name (default: the host's name)")


def add_file(verb: ArgumentParser) -> None:
    """For verbs that take a configuration that isn't in its place yet."""
    verb.add_argument("file", type=Path, nargs="?", metavar="FILE", help="instead of --config")


def add_package(verb: ArgumentParser, name: str) -> None:
    """For verbs about an upgrade; its name alone counts."""
    verb.add_argument(
        name,
        type=Path,
        nargs="?",
        default=Path("kagemusha_VERSION.deb"),
        metavar="FILE",
        help="the new package, a .deb or .rpm (default: %(default)s)",
    )


def add_dry_run(verb: ArgumentParser) -> None:
    """For verbs that change the configuration in force."""
    verb.add_argument("--dry-run", action="store_true", help="only show what it would do")


def add_state_dir(verb: ArgumentParser) -> None:
    """For verbs that read or write the agent's files themselves."""
    verb.add_argument(
        "--state-dir",
        type=Path,
        default=Path(STATE_DIR),
        metavar="DIR",
        help=f"the agent's files that survive a reboot (default {STATE_DIR})",
    )
