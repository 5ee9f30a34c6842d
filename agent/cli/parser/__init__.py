"""The argument parser of `kage`: its subcommands, their options and their handlers.

Each module in `COMMAND_MODULES` defines a group of related subcommands, with one function per subcommand. A
handler is named by a `module:function` string, so that it is imported only when its subcommand runs.
"""

from __future__ import annotations

import argparse
import gettext
import os
import sys
from argparse import ArgumentParser
from functools import cache
from pathlib import Path
from typing import NoReturn

from agent import version
from agent.cli.parser import admin, guided, lab, mirrors, operate, plan, setup, show
from agent.cli.parser.builder import CONFIG, EXIT_CODES_HELP, KEY_FILE, SOCKET, STATE_DIR, CommandGroup
from agent.cli.parser.values import Default

__all__ = ["CONFIG", "KEY_FILE", "SOCKET", "STATE_DIR", "Default", "build_parser"]

COMMAND_MODULES = (show, plan, operate, mirrors, guided, setup, admin, lab)  # In the order of the help.

# argparse searches the disk for translations of the same three texts for every subcommand. Caching the
# lookups halves the time needed to build the parser.
vars(argparse)["_"] = cache(gettext.gettext)

_SUGGESTIONS = {"restart": "roll"}  # Maps a commonly guessed name to the subcommand to suggest.


class _ShowVersion(argparse.Action):
    """A `--version` action that looks up the version only when the option is given.

    The built-in action of argparse would need the lookup at every start of `kage`.
    """

    def __call__(self, parser: ArgumentParser, *_: object) -> NoReturn:
        sys.stdout.write(f"kage {version()}\n")
        parser.exit()


class _Parser(ArgumentParser):
    """An argument parser that suggests corrections for mistyped subcommands. Its subparsers inherit this."""

    def _check_value(self, action: argparse.Action, value: str) -> None:
        """Reject an unknown subcommand or action with the closest match, instead of listing all choices."""
        choices = action.choices
        if action.metavar in {"SUBCOMMAND", "ACTION"} and choices is not None and value not in choices:
            import difflib  # noqa: PLC0415 (needed only to report an error)

            matches = [choice for choice in choices if choice == _SUGGESTIONS.get(value)]
            matches = matches or difflib.get_close_matches(value, map(str, choices), n=1)
            suggestion = (
                f'; did you mean "{matches[0]}"?' if matches else f"; `{self.prog} --help` lists the choices"
            )
            raise argparse.ArgumentError(None, f'unknown {action.metavar.lower()} "{value}"{suggestion}')
        super()._check_value(action, value)


def build_parser() -> ArgumentParser:
    """Build the parser of the `kage` command line.

    The attribute `run` of the parsed namespace names the subcommand's handler as `module:function`.
    """
    shared = _global_options_parser(argparse.SUPPRESS, argparse.SUPPRESS, argparse.SUPPRESS)
    defaults = _global_options_parser(
        Path(os.environ.get("KAGE_CONFIG") or CONFIG), Path(os.environ.get("KAGE_SOCKET") or SOCKET), False
    )
    parser: ArgumentParser = _Parser(
        prog="kage",
        description="Manage a Kagemusha high-availability cluster of EC2 instances.",
        epilog=EXIT_CODES_HELP,
        parents=[defaults],
    )
    parser.add_argument("--version", action=_ShowVersion, nargs=0, help="show the version and exit")
    commands = CommandGroup(
        parser.add_subparsers(title="subcommands", metavar="SUBCOMMAND", required=True), shared
    )
    for module in COMMAND_MODULES:
        for add_subcommand in module.SUBCOMMANDS:
            add_subcommand(commands)
    return parser


def _global_options_parser(config: object, socket: object, json: object) -> ArgumentParser:
    """Return a parent parser with the global options, using the given values as their defaults.

    The global options are accepted both before and after the name of the subcommand.
    """
    parser = ArgumentParser(add_help=False)
    parser.add_argument(
        "--config",
        type=Path,
        default=config,
        metavar="FILE",
        help=f"the cluster configuration file (default: the environment variable KAGE_CONFIG, or {CONFIG})",
    )
    parser.add_argument(
        "--socket",
        type=Path,
        default=socket,
        metavar="PATH",
        help="the Unix socket of the local agent (default: the environment variable KAGE_SOCKET, or "
        f"{SOCKET})",
    )
    parser.add_argument("--json", action="store_true", default=json, help="print the output as JSON")
    return parser
