"""What the parser knows of each verb, for whatever is written about them: reference, man page, completion."""

# ruff: noqa: SLF001 (argparse can be asked in no other way)

from __future__ import annotations

import argparse
from argparse import Action, ArgumentParser
from collections.abc import Iterator
from dataclasses import dataclass

EVERYWHERE = ("help", "config", "socket", "json")  # options of every verb


@dataclass(frozen=True)
class Verb:
    """A verb, or an action of one: `mirror create`."""

    name: str
    summary: str
    parser: ArgumentParser
    arguments: tuple[Action, ...]
    options: tuple[Action, ...]  # its own
    actions: tuple[str, ...]  # the words that may follow it

    @property
    def usage(self) -> str:
        """How it is written."""
        own = [*map(_in_usage, (*self.arguments, *self.options)), *(["ACTION …"] if self.actions else [])]
        return " ".join(["kage", self.name, *own])


def verbs(parser: ArgumentParser, above: str = "") -> Iterator[Verb]:
    """Every verb in the order of its help, each followed by its actions."""
    for name, (inner, summary) in _below(parser).items():
        own = [
            each
            for each in inner._actions
            if each.dest not in EVERYWHERE and not isinstance(each, argparse._SubParsersAction)
        ]
        yield Verb(
            name=f"{above}{name}",
            summary=summary,
            parser=inner,
            arguments=tuple(each for each in own if not each.option_strings),
            options=tuple(each for each in own if each.option_strings),
            actions=tuple(_below(inner)),
        )
        yield from verbs(inner, f"{above}{name} ")


def shared_options(parser: ArgumentParser) -> list[Action]:
    """Those of every verb."""
    return [each for each in parser._actions if each.dest in EVERYWHERE]


def shown(action: Action) -> str:
    """An argument's name, or an option with its value."""
    if not action.option_strings:
        return str(action.metavar or action.dest)
    return ", ".join(action.option_strings) + _value(action)


def explained(action: Action) -> str:
    """Its help, with its default."""
    return str(action.help).replace("%(default)s", str(action.default))


def _below(parser: ArgumentParser) -> dict[str, tuple[ArgumentParser, str]]:
    """The verbs of a parser with their summaries; none for one that is a verb's last word."""
    found = {}
    for each in parser._actions:
        if isinstance(each, argparse._SubParsersAction):
            summaries = {choice.dest: choice.help or "" for choice in each._choices_actions}
            found.update({name: (verb, summaries[name]) for name, verb in each.choices.items()})
    return found


def _value(action: Action) -> str:
    if action.nargs == 0:
        return ""
    assert action.metavar, action.option_strings  # a choice would need a | in a table
    return f" {action.metavar}"


def _in_usage(action: Action) -> str:
    if action.option_strings:
        text = action.option_strings[0] + _value(action)
        return text if action.required else f"[{text}]"
    text = "|".join(map(str, action.choices)) if action.choices else shown(action)
    return {"?": f"[{text}]", "*": f"[{text} …]"}.get(str(action.nargs), text)
