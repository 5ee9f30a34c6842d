"""Parsers of the guided set-up subcommands, which show a plan and ask before they change anything."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Callable

from agent.cli.parser.builder import CommandGroup, add_dry_run


def add_plan_options(parser: ArgumentParser) -> None:
    """Add `--dry-run` and `--yes`, which `agent.cli.guided.steps.run_plan` reads."""
    add_dry_run(parser)
    parser.add_argument("--yes", action="store_true", help="apply the plan without asking for confirmation")


SUBCOMMANDS: tuple[Callable[[CommandGroup], None], ...] = ()
