"""Extracts the subcommands and options from the parser, for the reference, man page and shell completion."""

# ruff: noqa: SLF001 (argparse has no public API for introspection)

import argparse
from argparse import Action, ArgumentParser
from collections.abc import Iterator
from dataclasses import dataclass

from agent.cli.parser.builder import ALIAS_NOTE

GLOBAL_OPTIONS = ("help", "config", "socket", "json")  # The options that every subcommand accepts.


@dataclass(frozen=True)
class Subcommand:
    """The description of one subcommand of `kage`, or of a nested action such as `mirror create`."""

    name: str
    summary: str
    parser: ArgumentParser
    arguments: tuple[Action, ...]
    options: tuple[Action, ...]  # Excludes the global options.
    actions: tuple[str, ...]  # The names of the nested actions.

    @property
    def alias_of(self) -> str:
        """Return the commands that the help lists instead of this one, or "" if it is listed itself."""
        return self.summary.partition(ALIAS_NOTE)[2]

    @property
    def usage(self) -> str:
        """Return the one-line usage synopsis of the subcommand, without the global options."""
        parts = [
            *map(_format_for_usage, (*self.arguments, *self.options)),
            *(["ACTION …"] if self.actions else []),
        ]
        return " ".join(["kage", self.name, *parts])


def iter_subcommands(parser: ArgumentParser, prefix: str = "") -> Iterator[Subcommand]:
    """Yield every subcommand of `parser` with the unlisted aliases, each followed by its nested actions."""
    for name, (subparser, summary) in _subparsers(parser).items():
        own_arguments = [
            action
            for action in subparser._actions
            if action.dest not in GLOBAL_OPTIONS and not isinstance(action, argparse._SubParsersAction)
        ]
        yield Subcommand(
            name=f"{prefix}{name}",
            summary=summary,
            parser=subparser,
            arguments=tuple(action for action in own_arguments if not action.option_strings),
            options=tuple(action for action in own_arguments if action.option_strings),
            actions=tuple(_subparsers(subparser)),
        )
        yield from iter_subcommands(subparser, f"{prefix}{name} ")


def shared_options(parser: ArgumentParser) -> list[Action]:
    """Return the global options, which every subcommand accepts."""
    return [action for action in parser._actions if action.dest in GLOBAL_OPTIONS]


def format_argument(action: Action) -> str:
    """Return the name of a positional argument, or an option's flags followed by its value placeholder."""
    if not action.option_strings:
        return str(action.metavar or action.dest)
    return ", ".join(action.option_strings) + _value_placeholder(action)


def format_argument_help(action: Action) -> str:
    """Return the help text of an argument, with its default value substituted for `%(default)s`."""
    return str(action.help).replace("%(default)s", str(action.default))


def _subparsers(parser: ArgumentParser) -> dict[str, tuple[ArgumentParser, str]]:
    """Return the direct subcommands of `parser` as a mapping from name to (parser, summary)."""
    subparsers = {}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            subparsers.update(
                {name: (subparser, subparser.description or "") for name, subparser in action.choices.items()}
            )
    return subparsers


def _value_placeholder(action: Action) -> str:
    if action.nargs == 0:
        return ""
    # Without a metavar, the choices would be joined by |, which breaks a Markdown table.
    assert action.metavar, action.option_strings
    return f" {action.metavar}"


def _format_for_usage(action: Action) -> str:
    if action.option_strings:
        text = action.option_strings[0] + _value_placeholder(action)
        return text if action.required else f"[{text}]"
    text = "|".join(map(str, action.choices)) if action.choices else format_argument(action)
    return {"?": f"[{text}]", "*": f"[{text} …]"}.get(str(action.nargs), text)
