"""Extracts the subcommands and options from the parser, for the reference, man page and shell completion."""

# ruff: noqa: SLF001 (argparse has no public API for introspection)

from __future__ import annotations

import argparse
from argparse import Action, ArgumentParser
from collections.abc import Iterator
from dataclasses import dataclass

EVERYWHERE = ("help", "config", "socket", "json")  # The options that every subcommand accepts.


@dataclass(frozen=True)
class Verb:
    """The description of one subcommand of `kage`, or of a nested action such as `mirror create`."""

    name: str
    summary: str
    parser: ArgumentParser
    arguments: tuple[Action, ...]
    options: tuple[Action, ...]  # Excludes the global options.
    actions: tuple[str, ...]  # The names of the nested actions.

    @property
    def usage(self) -> str:
        """Return the one-line usage synopsis of the subcommand, without the global options."""
        parts = [*map(_in_usage, (*self.arguments, *self.options)), *(["ACTION …"] if self.actions else [])]
        return " ".join(["kage", self.name, *parts])


def verbs(parser: ArgumentParser, above: str = "") -> Iterator[Verb]:
    """Yield every subcommand of `parser` in help order, each followed by its nested actions."""
    for name, (subparser, summary) in _below(parser).items():
        own_arguments = [
            action
            for action in subparser._actions
            if action.dest not in EVERYWHERE and not isinstance(action, argparse._SubParsersAction)
        ]
        yield Verb(
            name=f"{above}{name}",
            summary=summary,
            parser=subparser,
            arguments=tuple(action for action in own_arguments if not action.option_strings),
            options=tuple(action for action in own_arguments if action.option_strings),
            actions=tuple(_below(subparser)),
        )
        yield from verbs(subparser, f"{above}{name} ")


def shared_options(parser: ArgumentParser) -> list[Action]:
    """Return the global options, which every subcommand accepts."""
    return [action for action in parser._actions if action.dest in EVERYWHERE]


def shown(action: Action) -> str:
    """Return the name of a positional argument, or an option's flags followed by its value placeholder."""
    if not action.option_strings:
        return str(action.metavar or action.dest)
    return ", ".join(action.option_strings) + _value(action)


def explained(action: Action) -> str:
    """Return the help text of an argument, with its default value substituted for `%(default)s`."""
    return str(action.help).replace("%(default)s", str(action.default))


def _below(parser: ArgumentParser) -> dict[str, tuple[ArgumentParser, str]]:
    """Return the direct subcommands of `parser` as a mapping from name to (parser, summary)."""
    subparsers = {}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            summaries = {choice.dest: choice.help or "" for choice in action._choices_actions}
            subparsers.update(
                {name: (subparser, summaries[name]) for name, subparser in action.choices.items()}
            )
    return subparsers


def _value(action: Action) -> str:
    if action.nargs == 0:
        return ""
    # Without a metavar, the choices would be joined by |, which breaks a Markdown table.
    assert action.metavar, action.option_strings
    return f" {action.metavar}"


def _in_usage(action: Action) -> str:
    if action.option_strings:
        text = action.option_strings[0] + _value(action)
        return text if action.required else f"[{text}]"
    text = "|".join(map(str, action.choices)) if action.choices else shown(action)
    return {"?": f"[{text}]", "*": f"[{text} …]"}.get(str(action.nargs), text)
