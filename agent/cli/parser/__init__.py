"""The command line of `kage`: its verbs, their options and what runs them (`module:function`).

A verb is a function in the file of what it is about: see SUBJECTS.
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
from agent.cli.parser import admin, mirrors, operate, plan, setup, show
from agent.cli.parser.builder import CONFIG, EXITS, KEY_FILE, SOCKET, STATE_DIR, CommandGroup
from agent.cli.parser.values import Default

__all__ = ["CONFIG", "KEY_FILE", "SOCKET", "STATE_DIR", "Default", "build_parser"]

SUBJECTS = (show, plan, operate, mirrors, setup, admin)  # in the order of the help

# For each verb argparse looks on the disk for translations of the same three texts: half of a parser's time.
vars(argparse)["_"] = cache(gettext.gettext)

_ALSO_CALLED = {"restart": "roll"}  # what somebody types -> the verb that does it


class _ShowVersion(argparse.Action):
    """argparse's own asks for the version at each start."""

    def __call__(self, parser: ArgumentParser, *_: object) -> NoReturn:
        sys.stdout.write(f"kage {version()}\n")
        parser.exit()


class _Parser(ArgumentParser):
    """Its verbs' parsers are of this class as well."""

    def _check_value(self, action: argparse.Action, value: str) -> None:
        """Name the one that was probably meant: by itself argparse lists all of them."""
        known = action.choices
        if action.metavar in {"VERB", "ACTION"} and known is not None and value not in known:
            import difflib  # noqa: PLC0415 (only after a mistake)

            close = [each for each in known if each == _ALSO_CALLED.get(value)]
            close = close or difflib.get_close_matches(value, map(str, known), n=1)
            meant = f'; did you mean "{close[0]}"?' if close else f"; {self.prog} --help lists them"
            raise argparse.ArgumentError(None, f'there is no {action.metavar.lower()} "{value}"{meant}')
        super()._check_value(action, value)


def build_parser() -> ArgumentParser:
    """The whole command line; each verb's namespace names what runs it in `run`."""
    shared = _shared(argparse.SUPPRESS, argparse.SUPPRESS, argparse.SUPPRESS)
    defaults = _shared(
        Path(os.environ.get("KAGE_CONFIG") or CONFIG), Path(os.environ.get("KAGE_SOCKET") or SOCKET), False
    )
    parser: ArgumentParser = _Parser(
        prog="kage",
        description="Keeps services running on a cluster of EC2 instances.",
        epilog=EXITS,
        parents=[defaults],
    )
    parser.add_argument("--version", action=_ShowVersion, nargs=0, help="show the version and exit")
    menu = CommandGroup(parser.add_subparsers(title="verbs", metavar="VERB", required=True), shared)
    for subject in SUBJECTS:
        for add_verb in subject.VERBS:
            add_verb(menu)
    return parser


def _shared(config: object, socket: object, json: object) -> ArgumentParser:
    """Options that every verb takes, before or after its name."""
    parser = ArgumentParser(add_help=False)
    parser.add_argument(
        "--config",
        type=Path,
        default=config,
        metavar="FILE",
        help=f"the configuration (default: KAGE_CONFIG, or {CONFIG})",
    )
    parser.add_argument(
        "--socket",
        type=Path,
        default=socket,
        metavar="PATH",
        help=f"the agent's socket (default: KAGE_SOCKET, or {SOCKET})",
    )
    parser.add_argument("--json", action="store_true", default=json, help="print the report as JSON")
    return parser
